"""No statement or join of a refresh has many more rows than a portion, and the result still equals SQL."""

from datetime import timedelta

import pytest

from fluvial.stream_apps.views.nodes.joining import DeltaJoinRunner
from fluvial.stream_apps.views.nodes.outer_joining import OuterJoinRunner
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.workspace import Workspace
from support.dataflows import START, Partitions, assert_same_rows, plan, rows_by_sql

pytestmark = pytest.mark.extended
PORTION = 40
READINGS = [{"meter": "a", "t": START + timedelta(minutes=n), "n": n, "site": "x" * 1_000} for n in range(300)]
ORDERS = [{"id": n, "version": 0, "meter": "a", "weight": float(n)} for n in range(400)]
JOIN = "SELECT n, weight FROM readings LEFT JOIN orders USING (meter)"
RECOMPUTED_JOIN = "SELECT n, weight FROM readings r LEFT JOIN orders o ON r.meter = o.meter AND n + weight >= 0"


def measure_change(monkeypatch, select, history, change):
    """Return the most rows that a statement or a join reads or yields after the change."""
    sizes = []
    run = Workspace.run
    joins = {kind: kind._join for kind in (DeltaJoinRunner, OuterJoinRunner)}

    def run_and_measure(workspace, query, inputs, *arguments):
        result = run(workspace, query, inputs, *arguments)
        sizes.extend(map(len, [result, *inputs]))
        return result

    def join_and_measure(joiner, progress, changes, partners, *arguments):
        result = joins[type(joiner)](joiner, progress, changes, partners, *arguments)
        sizes.extend(map(len, [result, changes, partners]))
        return result

    view = plan(select)
    partitions = Partitions(view)
    records = {"readings": [], "orders": []}
    for table, rows in (history, change):
        records[table] += rows
        partitions.send(table, rows)
        partitions.refresh(is_backlog=False)
        partitions.restart()
        partitions.settle()
        monkeypatch.setattr(Workspace, "run", run_and_measure)
        for kind in joins:
            monkeypatch.setattr(kind, "_join", join_and_measure)
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, records))
    return max(sizes)


@pytest.mark.parametrize(
    ("select", "history", "change"),
    [
        (JOIN, ("readings", READINGS), ("orders", ORDERS[:1])),
        (JOIN, ("readings", READINGS[:15]), ("orders", ORDERS[:15])),
        (JOIN.replace("LEFT", "INNER"), ("readings", READINGS), ("orders", ORDERS[:1])),
        (JOIN.replace("LEFT", "INNER"), ("readings", READINGS[:15]), ("orders", ORDERS[:15])),
        (RECOMPUTED_JOIN, ("readings", READINGS), ("orders", ORDERS[:1])),
        (RECOMPUTED_JOIN, ("readings", READINGS[:15]), ("orders", ORDERS[:15])),
        (
            "SELECT meter, max(weight) AS most, sum(weight) AS total FROM orders GROUP BY ALL",
            ("orders", ORDERS),
            ("orders", [ORDERS[-1] | {"version": 1, "gone": True}]),
        ),
        ("SELECT id, unnest(range(15)) AS copy FROM orders", ("orders", ORDERS[:1]), ("orders", ORDERS[:20])),
    ],
    ids=[
        "many matches",
        "many to many",
        "inner, many matches",
        "inner, many to many",
        "recomputed, many matches",
        "recomputed, many to many",
        "stale total",
        "unnest",
    ],
)
def test_large_work_is_divided(monkeypatch, select, history, change):
    monkeypatch.setattr(portions, "ROWS_PER_REFRESH", PORTION)
    assert measure_change(monkeypatch, select, history, change) <= 2 * PORTION


def test_wide_rows_make_smaller_portions(monkeypatch):
    monkeypatch.setattr(portions, "BYTES_PER_REFRESH", PORTION * 1_000)
    select = JOIN.replace("n,", "n, site,")
    assert measure_change(monkeypatch, select, ("readings", READINGS), ("orders", ORDERS[:1])) <= 2 * PORTION
