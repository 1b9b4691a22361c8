"""Nodes that store only their input or only their output stay exact, also in small portions and after erasures."""

import math
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from support.dataflows import (
    START,
    Partitions,
    assert_same_rows,
    find_stateful_runners,
    plan,
    random_records,
    rows_by_sql,
    run_view,
    use_tiny_thresholds,
)

CASE_FILES = [Path(__file__).parent / "cases" / name for name in ("incremental.sql", "history.sql")]
SELECTS = [line.split("; --")[0] for path in CASE_FILES for line in path.read_text().splitlines()]


def count_stored_rows(partitions):
    nodes = [node for flow in partitions.flows.values() for node in find_stateful_runners(flow).values()]
    return sum(len(rows) for node in nodes for store in node.stores for rows in store.scan())


@pytest.mark.trial
@pytest.mark.parametrize("number", range(len(SELECTS)))
def test_erasure_amid_unfinished_work(number, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    view = plan(SELECTS[number])
    records = random_records(random.Random(number), 45)
    for order in records["orders"]:
        order["meter"] = "ab"[order["id"] % 2]
    partitions = Partitions(view)
    for name, rows in records.items():
        partitions.send(name, rows[:40])
    partitions.refresh(is_backlog=False)
    partitions.erase("meter", "a")
    partitions.refresh(is_backlog=True)
    for name, rows in records.items():
        partitions.send(name, rows[40:])
        rows[:40] = [row for row in rows[:40] if row["meter"] != "a"]
    while any(flow.is_dirty for flow in partitions.flows.values()):
        partitions.restart()
        partitions.refresh(is_backlog=False)
    assert_same_rows(partitions.rows.values(), rows_by_sql(view, records))


@pytest.mark.slow
@pytest.mark.parametrize(
    "select",
    [
        "SELECT site, max(n), count(DISTINCT n) FROM readings GROUP BY ALL",
        "SELECT t FROM readings QUALIFY rank() OVER (PARTITION BY site ORDER BY t) <= 2",
        "SELECT window_end, count(*) FROM hop(readings, t, INTERVAL 2 HOUR, INTERVAL 1 HOUR) GROUP BY ALL",
        "SELECT window_end, count(*) FROM session(readings, site, t, INTERVAL 1 HOUR) GROUP BY ALL",
    ],
    ids=["distinct", "top", "hop", "session"],
)
def test_nodes_keep_no_copy_of_the_events(select):
    partitions = Partitions(plan(select))
    partitions.send("readings", [{"meter": "a", "t": START + timedelta(seconds=n), "n": n % 2} for n in range(100)])
    partitions.settle()
    assert 0 < count_stored_rows(partitions) < 20


@pytest.mark.extended
def test_panes_keep_sessions_apart_around_1970():
    view = plan("SELECT window_start, count(*) FROM session(readings, meter, t, INTERVAL 10 SECOND) GROUP BY ALL")
    records = {"readings": [{"meter": "a", "t": datetime.fromtimestamp(n, UTC)} for n in (-30, -19, -9, 9, 19, 30)]}
    assert_same_rows(run_view(view, records).rows.values(), rows_by_sql(view, records))


@pytest.mark.slow
@pytest.mark.parametrize("join", ["JOIN", "LEFT JOIN"])
def test_changed_sign_of_zero_is_an_update(join):
    partitions = Partitions(plan(f"SELECT a.weight FROM orders a {join} orders b USING (id)"))
    for version, sign in enumerate((1, -1, 1)):
        partitions.send("orders", [{"id": 1, "version": version, "weight": sign * 0.0}])
        partitions.settle()
        assert [math.copysign(1, weight) for (weight,) in partitions.rows.values()] == [sign]
