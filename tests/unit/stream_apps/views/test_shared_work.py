"""A view that others read runs once, and each of them still has its own right rows."""

import random

import pytest

from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.shuffle_schemas import SHARED_SHUFFLE_TOPIC
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from support.dataflows import assert_same_rows, declare, plan, random_records, rows_by_sql
from support.epoch_cluster import Cluster

VIEWS = {
    "hours": "SELECT meter, site, date_trunc('hour', t) AS hour, count(*) AS readings FROM readings GROUP BY ALL",
    "meters": "SELECT meter, max(readings) AS busiest FROM hours GROUP BY meter",
    "sites": "SELECT site, sum(readings)::BIGINT AS readings FROM hours GROUP BY site",
    "large_sites": "SELECT site FROM sites WHERE readings > 8",
}
RANKS = "SELECT site, rank() OVER (ORDER BY readings) AS place FROM sites"
RECORDS = random_records(random.Random(1))

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(request, monkeypatch):
    monkeypatch.setattr(PlannedView, "sends_bundles", getattr(request, "param", "") == "bundles")
    cluster = Cluster(declare(RANKS, **VIEWS))
    cluster.publish_events("readings", RECORDS["readings"][:30])
    cluster.run()
    return cluster


def finish_and_check(cluster, records=RECORDS):
    cluster.publish_events("readings", [row for row in RECORDS["readings"][30:] if row in records["readings"]])
    cluster.run()
    check_views(cluster, records)


def check_views(cluster, records=RECORDS):
    for view in cluster.deployment.catalog.views:
        rows = [tuple(row.values()) for row in cluster._views[view.name].list_rows()]
        assert_same_rows(rows, rows_by_sql(view, records))


def count_copies(cluster, name, topic):
    operators = cluster._stages[topic, 0].operators_of(ViewOperator)
    return len({part for operator in operators for part in operator.runners if part.view.name == name})


def test_plan_grows_with_its_text():
    layers = {"v0": "SELECT site, count(*) AS readings FROM readings GROUP BY site"}
    for number in range(1, 5):
        layers[f"v{number}"] = f"SELECT site, a.readings FROM v{number - 1} a JOIN v{number - 1} b USING (site)"
    view = plan("FROM v4", **layers)
    assert [part.name for part in view.parts] == [*layers, "v"]
    assert len({len(part.nodes) for part in view.parts[2:-1]}) == 1


def test_join_of_events_is_included_so_that_its_reader_can_aggregate_first():
    joined = "SELECT readings.*, amount FROM readings JOIN orders USING (meter)"
    assert len(plan("SELECT amount, count(*) AS c FROM joined GROUP BY ALL", joined=joined).parts) == 1


def test_each_view_runs_once_also_after_a_restart(cluster):
    for place in cluster._stages:
        cluster.restart(place)
    finish_and_check(cluster)
    assert [topic for topic in cluster.deployment.plans if "shuffle" in topic] == [SHARED_SHUFFLE_TOPIC]
    assert [count_copies(cluster, name, "readings") for name in VIEWS] == [1] * len(VIEWS)
    assert count_copies(cluster, "sites", SHARED_SHUFFLE_TOPIC) == 1


@pytest.mark.parametrize("cluster", ["records", "bundles"], indirect=True)
def test_reader_that_gets_other_records_continues_with_its_own_copy(cluster):
    place = ("readings", 1)
    snapshot = cluster._stages[place].state()
    for component in snapshot["components"].values():  # as 0.4 has stored them
        component["arrays"] = {name: array for name, array in component["arrays"].items() if "recipients" not in name}
    snapshot["components"]["v"]["arrays"]["scanned1.part"][1] += 1  # the lineage of sites
    cluster._stages[place] = cluster._new_stage(*place)
    cluster._stages[place].restore(snapshot)
    finish_and_check(cluster)
    assert count_copies(cluster, "sites", SHARED_SHUFFLE_TOPIC) == 2


def test_erasure_purges_the_readers(cluster):
    plan = cluster.deployment.plans["readings"]
    marks = [ErasureMark.of("site", ["north"]).as_record(plan, partition) for partition in range(3)]
    cluster._append_copies([EncodedRecords("readings", marks)])
    finish_and_check(cluster, {"readings": [row for row in RECORDS["readings"] if row["site"] != "north"]})
    for stage in cluster._stages.values():
        for name, component in stage.state()["components"].items():
            assert not [key for key, array in component["arrays"].items() if b"north" in array.tobytes()], name


def test_epoch_of_one_reader_starts_none_in_another(cluster):
    assert not cluster.ask_pacer(0.0)
    cluster._append_copies(cluster.prepare_barrier("large_sites"))
    while places := cluster.list_unread():
        cluster._process(places[0])
        assert not cluster.ask_pacer(1.0)
    assert not cluster.ask_pacer(100.0)


def test_changes_wait_in_one_segment_for_all_views_also_when_a_barrier_cuts_it(cluster, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.runtime.table_updates.SHARED_ROWS", 1)
    cluster.publish_events("readings", RECORDS["readings"][30:40])
    barrier = cluster.prepare_barrier("v")
    cluster.publish_events("readings", RECORDS["readings"][40:])
    cluster._append_copies(barrier)
    cluster.read_logs()
    busiest = max((stage for stage in cluster._stages.values() if stage.plan.tables), key=lambda one: one.next_offset)
    operators = busiest.operators_of(ViewOperator)
    assert any(operator.runners[-1].input._recent._taken_before for operator in operators)
    waiting = [segment for operator in operators for segment in operator.runners[-1].input._recent._batches]
    assert len(waiting) == len(operators)
    assert len(set(waiting)) == 1
    for place in cluster._stages:
        cluster.restart(place)
    cluster.run()
    check_views(cluster)


def test_large_batches_reach_the_nodes_without_a_copy(cluster, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.runtime.table_updates.SHARED_ROWS", 1)
    monkeypatch.setattr("fluvial.stream_apps.views.storage.segments.MOST_BYTES_IN_MEMORY", 0)
    monkeypatch.setattr("fluvial.stream_apps.views.epochs.input.serialize_rows", lambda _: pytest.fail("copied"))
    cluster.publish_events("readings", RECORDS["readings"][30:])
    cluster.run()
    check_views(cluster)
