"""Views stay readable after a million rows have left them, by the clock or by their retention."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.results.rows import store_rows
from fluvial.sinks.deletions import deletion_batches
from fluvial.sinks.rows import row_batches
from fluvial.sinks.tables import declared_target, prepare_insert
from fluvial.sinks.writer import CassandraWriter
from fluvial.stream_apps.views.messages.result_records import cells_to_records
from support.bulk_loads import stream_row_deletions
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.trial]

DECLARATIONS = """
CREATE TABLE beats (site VARCHAR NOT NULL, device BIGINT NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
CREATE MATERIALIZED VIEW by_device AS SELECT device FROM beats GROUP BY ALL HAVING max(t) < now() - INTERVAL 1 MINUTE;
CREATE MATERIALIZED VIEW by_site WITH (key = 'site') AS FROM by_device SELECT 'north' AS site, device;
CREATE MATERIALIZED VIEW expiring WITH (key = 'site', time = 't', retention = '1 hour') AS FROM beats;
"""
DEPARTURES = 1_000_000
ROWS_PER_WRITE = 20_000


def make_rows(catalog, name, first):
    """Return the columns and stamps of rows of one site, whose retention ends in a few seconds."""
    [view] = catalog.select_views(name)
    ids = np.random.default_rng(first).integers(-(2**63), 2**63, ROWS_PER_WRITE)
    times = pa.array(1000 * (int(1000 * time.time()) - HOUR_MS + 3_000 + ids % 1_000), pa.timestamp("us", "UTC"))
    values = pa.table({"site": pa.repeat("north", len(ids)), "device": ids, "t": times})
    records = cells_to_records(view, store_rows(view.layout, values, ids, 0), 0, 1)
    return declared_target(catalog.results[name]).rows(records.columns)


async def write_departures(session, catalog):
    """Write what the sink writes, without the time for the events."""
    plans = {name: prepare_insert(session, session.keyspace, result.table) for name, result in catalog.results.items()}
    await stream_row_deletions(session, plans["by_device"], [key.to_bytes(8) for key in range(DEPARTURES)], bytes(12))
    writer = CassandraWriter(session)
    rows = np.arange(ROWS_PER_WRITE)
    for first in range(0, DEPARTURES, ROWS_PER_WRITE):
        columns, stamps = make_rows(catalog, "by_site", first)
        await writer.write(deletion_batches(plans["by_site"].delete, columns, rows, stamps.written, rows_per_batch=500))
        now_ms = int(1000 * time.time())
        columns, stamps = make_rows(catalog, "expiring", first)
        await writer.write(row_batches(plans["expiring"], columns, rows, stamps, now_ms=now_ms, rows_per_batch=500))


def test_views_are_read_after_a_million_departures(cluster_settings, tmp_path):
    def count_rows(source):
        return int(views.commands.run("sql", f"SELECT count(device) FROM {source}", "--format", "csv").out.split()[1])

    with deployed_views(cluster_settings, tmp_path, DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views:
        seen = datetime.now(UTC) - timedelta(minutes=5)
        views.publish("beats", [{"site": "north", "device": number, "t": seen} for number in range(10)])
        views.catch_up()
        cassandra = views.settings.cassandra
        with connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
            asyncio.run(write_departures(session, views.catalog))

        for source in ("by_device", "by_site", "by_site WHERE site = 'north'"):
            assert count_rows(source) == 10
        until(lambda: count_rows("expiring WHERE site = 'north'") == 10, 60)
        assert count_rows("expiring") == 10
