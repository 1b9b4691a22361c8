"""Two applications equal a plain DuckDB over all events, while these expire and the clock moves."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from support.application_events import generate_fleet, generate_wikipedia, read_application
from support.dataflows import assert_same_rows
from support.moving import Resizable
from support.plain_applications import PlainApplication
from support.view_runs import naming

pytestmark = pytest.mark.extended

START = datetime(2026, 3, 1, 9, tzinfo=UTC)
# Epochs end a few milliseconds after a test's clock. All events have whole seconds.
DELAY = timedelta(milliseconds=300)


@pytest.mark.trial
@pytest.mark.parametrize(
    ("name", "generate", "events"), [("fleet", generate_fleet, "telemetry"), ("wikipedia", generate_wikipedia, "edits")]
)
def test_application_equals_duckdb_through_expiry(name, generate, events):
    def advance(time, tables):
        cluster.now_ms = int(1000 * (time + DELAY).timestamp())
        plain.set_clock(time + DELAY)
        for table, rows in tables.items():
            cluster.send(table, rows)
            plain.insert(table, rows)
        cluster.expire(events, cluster.now_ms - retention_ms)
        cluster.settler.drain()
        assert not cluster.failures
        for view in catalog.views:
            with naming(view):
                assert cluster.rows[view.name]
                assert_same_rows(list(cluster.rows[view.name].values()), plain.read(view.name))

    sql = read_application(name)
    catalog = Catalog([Declaration.from_sql(sql)])
    retention_ms = catalog.tables[events].retention_ms
    cluster = Resizable(catalog, 2)
    with closing(PlainApplication(sql)) as plain:
        advance(START, generate(0, START))
        # The first horizon divides a day of events.
        for seed, hours in enumerate((-5, 48), 1):
            time = START + timedelta(milliseconds=retention_ms, hours=hours)
            advance(time, {events: generate(seed, time)[events]})
    tables = [one.table for one in cluster.list_operators(TableOperator) if one.table.declared.name == events]
    assert sum(table.count_rows() for table in tables) < 0.7 * len(cluster.records[events])
