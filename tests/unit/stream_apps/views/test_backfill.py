"""A view that begins with the stored rows of its tables equals one that has read all their records."""

import random
from datetime import timedelta

import pytest

from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.stream_apps.views.tables import events
from support.dataflows import (
    START,
    Partitions,
    assert_same_rows,
    plan,
    random_records,
    rows_by_sql,
    use_tiny_thresholds,
)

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
    monkeypatch.setattr("fluvial.stream_apps.views.dataflow.dataflow.PASSES_PER_REFRESH", 1)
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
    assert any(flow.is_backfilling for flow in partitions.flows.values())
    for column, value in (("site", "north"), ("n", "3")):
        partitions.erase(column, value)
        partitions.refresh(is_backlog=False)
        partitions.restart()
    partitions.settle()

    records["readings"] = [row for row in records["readings"] if row["site"] != "north" and row["n"] != 3]
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, records))


def test_portions_of_later_changes_do_not_depend_on_how_the_log_was_fetched(monkeypatch):
    monkeypatch.setattr(portions, "ROWS_PER_REFRESH", 1)
    monkeypatch.setattr(portions, "BYTES_PER_REFRESH", 1_000)
    monkeypatch.setattr(events, "SEALED_BYTES", 1)
    view = plan(VIEWS["fold"])
    readings = [{"meter": "a", "t": START + timedelta(milliseconds=number), "power": 1.0} for number in range(70)]

    def list_results(fetched_records):
        partitions = Partitions(view)
        for reading in readings[:6]:
            partitions.send("readings", [reading])
        partitions.begin_with_tables()
        results = []
        for mark in range(6, 70, 8):
            for begin in range(mark, mark + 8, fetched_records):
                partitions.send("readings", readings[begin : begin + fetched_records])
            partitions.refresh(is_backlog=False)
            results.append(dict(partitions.rows))
        return results

    assert list_results(1) == list_results(8)


@pytest.mark.parametrize(("name", "fields"), [("fold", "meter power t"), ("maximum", "meter power site")])
def test_backfill_reads_only_its_columns_and_leaves_the_cache_to_other_views(name, fields, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    view = plan(VIEWS[name])
    records = random_records(random.Random(1), count=120)
    partitions = Partitions(view)
    partitions.send("readings", records["readings"])
    partitions.begin_with_tables()
    # Every page of the table is closed, as after a restart.
    partitions.restart()
    opened_columns = []
    open_page = Page.open

    def record_columns(page, columns=None):
        if "t" in page.format.names:
            opened_columns.append(columns)
        return open_page(page, columns)

    monkeypatch.setattr(Page, "open", record_columns)
    partitions.settle()

    assert opened_columns
    assert all(columns == [ID, SIGN, *fields.split()] for columns in opened_columns)
    assert_same_rows(list(partitions.rows.values()), rows_by_sql(view, records))
