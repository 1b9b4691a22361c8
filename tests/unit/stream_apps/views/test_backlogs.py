"""In a backlog, views compute and publish each row about once, and give the same output in two threads as in one."""

import random
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest

from fluvial import Declaration
from fluvial.base.transport.messages import columns_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.graph import number_groups
from fluvial.stream_apps.plan.views.nodes import Recompute
from fluvial.stream_apps.views.nodes.isolation import FailureIsolator
from fluvial.stream_apps.views.runtime import graph
from fluvial.stream_apps.worker.spare_thread import offer_threads
from fluvial.testing.memory import Deployment, MemoryWorker
from support.dataflows import (
    START,
    Partitions,
    assert_same_rows,
    declare,
    plan,
    random_records,
    rows_by_sql,
    use_tiny_thresholds,
)
from support.released_plans import in_version

pytestmark = pytest.mark.slow
APPLICATION = Path(__file__).parents[3] / "bench" / "buildings.sql"
READINGS = [{"meter": "a", "t": START + timedelta(minutes=minute), "power": minute / 4} for minute in range(180)]


@pytest.fixture(autouse=True)
def tiny_thresholds(monkeypatch):
    use_tiny_thresholds(monkeypatch)


def fill_logs(declaration, records):
    deployment = Deployment(Catalog([declaration]))
    worker = MemoryWorker(deployment)
    for topic, events in deployment.read_inputs(records)[0].items():
        worker.publish_records(topic, events)
    worker.run()
    return worker


def replay(worker):
    """Return what each view publishes and sends for the logs."""
    published = defaultdict(list)
    sent = defaultdict(list)
    for place, log in worker._logs.items():
        output = worker._new_stage(*place).process(columns_of(*place, log, len(log)))
        for changes in output.changes:
            published[changes.view.name].append((changes.offset, changes.rows.to_pylist()))
        for sending, piece in (record for records in output.plain for record in records._records):
            sent[sending.part].append((sending, piece))
    return published, sent


def test_group_is_computed_when_the_backlog_has_passed_it(monkeypatch):
    view = plan("SELECT meter, date_trunc('hour', t) AS hour, median(power) AS typical FROM readings GROUP BY ALL")
    reads = Counter()
    run = FailureIsolator.run
    monkeypatch.setattr("fluvial.stream_apps.views.nodes.recomputing.READS_PER_CHANGE", 4)
    monkeypatch.setattr(
        FailureIsolator,
        "run",
        lambda self, inputs, *rest, **options: reads.update(rows=len(inputs[0])) or run(self, inputs, *rest, **options),
    )
    partitions = Partitions(view)
    for first in range(0, len(READINGS), 10):
        partitions.send("readings", READINGS[first : first + 10])
        partitions.refresh(is_backlog=True)
        partitions.restart()
    assert len(partitions.rows) == 2
    partitions.settle()
    assert reads["rows"] == len(READINGS)
    assert_same_rows(partitions.rows.values(), rows_by_sql(view, {"readings": READINGS}))


def test_updates_wait_for_the_end_of_a_backlog_but_additions_do_not():
    steps = "SELECT meter, t, lag(power) OVER (PARTITION BY meter ORDER BY t) AS before FROM readings"
    declaration = declare("SELECT meter, count(*) AS n FROM readings GROUP BY ALL", steps=steps)
    published, _ = replay(fill_logs(declaration, {"readings": READINGS}))
    [_, (_, last_rows)] = published["v"]
    assert last_rows[-1]["n"] == len(READINGS)
    assert len(published["steps"]) > 5


def test_narrow_changes_are_collected_until_they_make_a_portion():
    partitions = Partitions(plan("SELECT meter, count(*) AS n FROM readings GROUP BY ALL"))
    counts = []
    for first in range(0, 12, 3):
        partitions.send("readings", READINGS[first : first + 3])
        partitions.refresh(is_backlog=True)
        counts.append(sum(count for _, count in partitions.rows.values()))
    assert counts == [0, 0, 9, 9]


@pytest.mark.extended
def test_application_has_the_same_output_in_two_threads():
    rng = random.Random(1)
    readings = [
        {
            "device": rng.choice("abc"),
            "event_time": row["t"],
            "power": 999 * rng.random() + 200,
            "celsius": rng.random(),
        }
        | {"state": rng.choice(["on", "off"])}
        for row in READINGS[::2]
    ]
    devices = [{"device": name, "building": "x", "max_celsius": 0.0} for name in "abc"]
    worker = fill_logs(Declaration.from_sql(APPLICATION.read_text()), {"readings": readings, "devices": devices})
    expected = replay(worker)
    assert len(expected[0]) == 12
    with (
        ThreadPoolExecutor(1) as pool,
        offer_threads(pool),
        mock.patch.object(graph, "run_jobs", wraps=graph.run_jobs) as run_jobs,
    ):
        assert replay(worker) == expected
    side_by_side = [
        {job.args[0].view.name for job in call.args[0] if job.func.__name__ == "run_vertex"}
        for call in run_jobs.call_args_list
    ]
    assert {"too_warm", "states"} in side_by_side
    groups = defaultdict(list)
    for name, number in number_groups(worker._deployment.plans["readings"].views, "readings").items():
        groups[number].append(name)
    assert sorted(names for names in groups.values() if len(names) > 1) == [
        ["device_hour", "device_day", "building_day", "top_devices"],
        ["device_latest", "too_warm", "states"],
    ]


def test_backfill_of_totals_reads_ahead_in_a_second_thread():
    view = plan("SELECT site, sum(power) AS total FROM readings GROUP BY ALL")
    records = random_records(random.Random(1), count=200)
    refreshes = Counter()
    for version in (in_version(view, 4), view):
        partitions = Partitions(version)
        for first in range(0, 240, 30):
            partitions.send("readings", records["readings"][first : first + 30])
        partitions.begin_with_tables()
        with ThreadPoolExecutor(1) as pool, offer_threads(pool):
            while partitions.is_dirty:
                partitions.refresh(is_backlog=False)
                partitions.restart()
                refreshes[version] += 1
        assert_same_rows(partitions.rows.values(), rows_by_sql(view, records))
    assert refreshes[view] < refreshes[in_version(view, 4)]


@pytest.mark.parametrize(
    ("select", "expected"),
    [
        ("SELECT a.id, b.amount FROM orders a JOIN orders b ON a.id = b.version", {"id", "version"}),
        ("SELECT n, t::DATE AS day, max(power) AS peak FROM readings GROUP BY ALL", {"n"}),
        ("SELECT n, site, max(power) AS peak FROM readings GROUP BY ALL", set()),
    ],
)
def test_integer_leads_a_scope_if_it_tells_most_scopes_apart(select, expected):
    view = plan(select)
    accesses = [access for node in view.nodes if isinstance(node, Recompute) for access in node.accesses]
    assert {view.describe_column(access.leading) for access in accesses if access.leading} == expected
