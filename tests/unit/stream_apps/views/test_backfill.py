"""A view that begins with the stored rows of its tables equals one that has read all their records."""

import random

import pytest

from support.dataflows import Partitions, assert_same_rows, plan, random_records, rows_by_sql, use_tiny_thresholds

VIEWS = {
    "fold": "SELECT meter, date_trunc('hour', t) AS hour, max(power) AS peak, count(*) AS n FROM readings GROUP BY ALL",
    "maximum": "SELECT site, max(power) AS peak FROM readings GROUP BY site",
    "changing": "SELECT meter, sum(amount) AS total FROM orders GROUP BY meter",
    "join": "SELECT id, count(*) AS pairs FROM orders JOIN readings USING (meter) GROUP BY id",
    "window": "SELECT meter, t, lag(power) OVER (PARTITION BY meter ORDER BY t) AS before FROM readings",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VIEWS)
def test_updates_erasures_and_restarts_during_a_backfill(name, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    view = plan(VIEWS[name])
    records = random_records(random.Random(1), count=120)
    partitions = Partitions(view)
    for begin in range(0, 120, 20):
        for table, rows in records.items():
            partitions.send(table, rows[begin : begin + 20])

    partitions.begin_with_tables()
    for table, rows in records.items():
        partitions.send(table, rows[120:])
    partitions.refresh(is_backlog=False)
    assert any(flow.backfill for flow in partitions.flows.values())
    for column, value in (("site", "north"), ("n", "3")):
        partitions.erase(column, value)
        partitions.refresh(is_backlog=False)
        partitions.restart()
    partitions.settle()

    records["readings"] = [row for row in records["readings"] if row["site"] != "north" and row["n"] != 3]
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, records))
