"""Checkpoints of any moments settle to the rows of SQL, and continue on a new shuffle topic."""

import random
from dataclasses import replace

import pytest

from fluvial.base.transport.messages import columns_of
from fluvial.operations.apply.moving.cuts import cut_in_flight
from fluvial.operations.apply.moving.later_tables import follow_tables
from fluvial.operations.apply.moving.restarting import copy_views, restart_stage
from fluvial.operations.apply.moving.settling import Settler
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import START, assert_same_rows, declare, random_records, use_tiny_thresholds
from support.expiring import MINUTE_MS, RETENTION_MS, START_MS, ExpiringCluster, declare_expiring
from support.seeds import split_seeds

METERS = {"meters": "SELECT meter, count(*) AS readings FROM readings GROUP BY meter"}
SITES = {"sites": "SELECT site, count(*) AS readings FROM readings GROUP BY site"}
VIEWS = [
    ("SELECT site, rank() OVER (ORDER BY readings) AS place, readings FROM sites", SITES),
    ("SELECT site, t, count(*) OVER (PARTITION BY site ORDER BY t) AS so_far FROM readings", {}),
    ("SELECT amount, sum(readings) AS readings FROM meters JOIN orders USING (meter) GROUP BY amount", METERS),
    (METERS["meters"], {}),
]


def settle(cluster, checkpoints):
    """Return the settled stages. The cluster gets the rows that it has not published itself."""

    def publish(stage, output):
        published_before = cluster._stages[stage.plan.topic, stage.partition].next_offset
        cluster._write_rows(replace(output, changes=[one for one in output.changes if one.offset >= published_before]))

    settler = Settler({place: cluster._new_stage(*place) for place in checkpoints}, cluster.deployment.writers, publish)
    for place, stage in settler.stages.items():
        stage.restore(checkpoints[place])
        log = cluster._logs[place]
        settler.replay(columns_of(*place, log[stage.next_offset :], len(log)))
    settler.drain()
    return settler.stages


def restart(cluster, settled):
    for place, former in settled.items():
        stage = cluster._stages[place] = cluster._new_stage(*place)
        for operator in stage.operators_of(TableOperator):
            operator.table = former.operators_of(TableOperator)[0].table
        if not stage.plan.tables:
            cluster._logs[place] = []
        for branch in stage.branches:
            branch.next_offset = len(cluster._logs[place])
        copy_views(stage, former)
        restart_stage(stage, [other for other in settled.values() if other.plan is former.plan])
        cluster.restart(place)


@pytest.mark.parametrize("seed", split_seeds(range(8), default=1, unit=0, ci=2))
def test_views_settle_and_continue_after_expiry(seed, monkeypatch):
    if seed >= len(VIEWS):
        use_tiny_thresholds(monkeypatch)
    rng = random.Random(seed)
    cluster = ExpiringCluster(declare_expiring(*VIEWS[seed % len(VIEWS)]))
    records = random_records(rng, 45)
    cluster.now_ms = START_MS - RETENTION_MS
    cluster.publish_events("readings", [{"meter": "a", "t": cluster.now_ms}])
    cluster.run_at(1)
    checkpoints = {place: stage.state() for place, stage in cluster._stages.items()}

    def send(step):
        cluster.now_ms = START_MS + 40 * (step + 1) * MINUTE_MS
        cluster.publish_events(
            "readings", [one for one in records["readings"] if (one["t"] - START).seconds // 2400 == step]
        )
        cluster.publish_events("orders", records["orders"][step::6])
        cluster._mark_views()

    for step in range(4):
        send(step)
        for _ in range(6):
            place = rng.choice(cluster.list_unread() or [("readings", 0)])
            cluster._process(place)
            if rng.random() < 0.4:
                checkpoints[place] = cluster._stages[place].state()

    restart(cluster, settle(cluster, checkpoints))

    views = [view for stage in cluster._stages.values() for view in stage.operators_of(ViewOperator)]
    assert not any(view.progress.is_dirty for view in views)
    assert all(len(view.paid_runners) <= 1 for view in views)
    assert len({table.history.horizon_ms for table in cluster.list_tables()} - {0}) == 1
    cluster.check_rows()
    for step in (4, 5):
        send(step)
        cluster.check_rows()


def load_stages(cluster):
    stages = {place: cluster._new_stage(*place) for place in cluster._stages}
    for place, stage in stages.items():
        stage.restore(cluster._stages[place].state())
    return stages


def test_tails_lose_what_follows_from_a_record_beyond_their_ends():
    cluster = ExpiringCluster(declare(VIEWS[0][0], **SITES))
    cluster.publish_events("readings", [{"meter": "a", "site": "1", "t": START}])
    cluster.run()
    stages = load_stages(cluster)
    cluster.publish_events("readings", [{"meter": "b", "site": "2", "t": START}])
    cluster.run()
    in_flight = [columns_of(*place, log[stages[place].next_offset :], len(log)) for place, log in cluster._logs.items()]
    shuffled = [records for records in in_flight if records.topic == cluster.deployment.catalog.shuffle_topic]

    assert list(map(len, cut_in_flight(stages, in_flight))) == list(map(len, in_flight))
    assert all(map(len, shuffled))
    assert not any(map(len, cut_in_flight(stages, shuffled)))


def test_no_change_has_the_version_of_the_first_rows():
    cluster = ExpiringCluster(declare(METERS["meters"]))
    cluster.publish_events("readings", [{"meter": "a", "t": START}])
    cluster.run()
    settled = load_stages(cluster)
    cluster._logs = {place: [] for place in cluster._logs}
    restart(cluster, settled)
    outputs = []
    cluster._write_rows = outputs.append

    cluster.erase("meter", "a")
    cluster.run()

    assert [changes.offset for output in outputs for changes in output.changes] == [1]


FOLLOWING_VIEWS = [
    ("SELECT site, max(power) AS peak, sum(amount) AS total FROM readings JOIN orders USING (meter) GROUP BY site", {}),
    ("SELECT meter, date_trunc('hour', t) AS hour, min(power) AS low, count(*) AS n FROM readings GROUP BY ALL", {}),
    *VIEWS[:3],
]


@pytest.mark.parametrize("seed", split_seeds(range(5), default=1, unit=0, ci=2))
def test_views_follow_the_difference_of_their_tables(seed, monkeypatch):
    """The later tables have more rows, other versions and fewer events. With odd seeds, their logs have diverged too."""
    use_tiny_thresholds(monkeypatch)
    select, earlier = FOLLOWING_VIEWS[seed]
    former, later = (ExpiringCluster(declare(select, **earlier)) for _ in range(2))
    for table, rows in random_records(random.Random(seed), 45).items():
        former.publish_events(table, rows[:25])
        later.publish_events(table, rows[:15] + rows[15 + 5 * (seed % 2) :])
    later.erase("meter", "a")
    former.run()
    expected = later.run().tables["v"]
    settler = Settler(load_stages(former), former.deployment.writers, lambda _, output: former._write_rows(output))
    tables = {place: one.table for place, stage in later._stages.items() for one in stage.operators_of(TableOperator)}

    follow_tables(settler, tables)

    assert expected
    assert_same_rows(*([tuple(row.values()) for row in rows] for rows in (former._views["v"].list_rows(), expected)))
