"""Sparse and queue-like views stay readable with Cassandra's default limit of 100,000 tombstones."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import httpx
import numpy as np
import pytest
from cassandra import ReadFailure, WriteTimeout

from fluvial.base.query import describe_table, known_keys, plan, read, read_latest, read_pages, series
from fluvial.serving.api.reader import SelectSession
from fluvial.sinks.tables import prepare_insert
from fluvial.stream_apps.declare.tables import Table
from support import mysql
from support.bulk_loads import stream_row_deletions
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration]

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
MEASURES = [f"m{number}" for number in range(25)]
SPARSE = f"""
CREATE TABLE readings (id BIGINT PRIMARY KEY, device VARCHAR, measure INTEGER);
CREATE MATERIALIZED VIEW sparse WITH (key = 'device') AS
SELECT device, id, {", ".join(f"if(measure = {name[1:]}, id, NULL) AS {name}" for name in MEASURES)} FROM readings;
"""
QUEUES = """
CREATE TABLE jobs (id BIGINT PRIMARY KEY, queue VARCHAR NOT NULL, due TIMESTAMPTZ NOT NULL, status VARCHAR);
CREATE MATERIALIZED VIEW by_id AS SELECT id, queue FROM jobs WHERE status = 'open';
CREATE MATERIALIZED VIEW by_queue WITH (key = 'queue') AS SELECT id, queue FROM jobs WHERE status = 'open';
CREATE MATERIALIZED VIEW by_time WITH (key = 'queue') AS
SELECT id, queue, date_trunc('hour', due) AS due FROM jobs WHERE status = 'open' GROUP BY ALL;
"""
UNDER_ONE_KEY = {
    "by_queue": "queue = 'mail' AND fluvial_partition = 0 AND fluvial_id IN ?",
    "by_time": f"queue = 'mail' AND day = '2026-03-01' AND due = '{NOON.isoformat()}' "
    "AND fluvial_partition = 1 AND fluvial_id IN ?",
}


def select_ids(views, source):
    result = views.commands.run("sql", f"SELECT id FROM {source} ORDER BY id", "--format", "csv")
    assert "tombstone" not in result.err
    return [int(line) for line in result.out.splitlines()[1:]]


def write_patiently(session, statement, values):
    for _ in range(10):
        with suppress(WriteTimeout):
            session.execute(statement, values, timeout=60)
            return
    pytest.fail("Cassandra accepts no writes")


def assert_plain_read_fails(session, name):
    with pytest.raises(ReadFailure):
        list(session.execute(f"SELECT * FROM {name}", timeout=60))


@pytest.mark.extended
def test_nulls_leave_no_tombstones_and_those_of_earlier_releases_are_read(cluster_settings, tmp_path):
    ids = list(range(6_000))
    with deployed_views(cluster_settings, tmp_path, SPARSE) as views:
        session = views.session
        for shift in range(2):  # in the second round, each value becomes null
            views.publish("readings", [{"id": n, "device": "d", "measure": (n + shift) % 25} for n in ids])
            views.catch_up()
            assert views.differences() == {}
            assert not session.execute("SELECT * FROM sparse").response_future.warnings

        # Release 0.3 wrote a tombstone for each null.
        delete = session.prepare(
            f"DELETE {', '.join(MEASURES[1:])} FROM sparse WHERE device = 'd' AND fluvial_partition = ? AND fluvial_id IN ?"
        )
        keys = list(session.execute("SELECT fluvial_partition, fluvial_id FROM sparse"))
        for partition in range(2):
            write_patiently(session, delete, (partition, [key[1] for key in keys if key[0] == partition]))
        assert_plain_read_fails(session, "sparse")
        assert select_ids(views, "sparse") == ids
        assert select_ids(views, "sparse WHERE device = 'd'") == ids
        table = describe_table(session, session.keyspace, "sparse")
        assert sorted(read(session, plan(table, [["d"]]))["id"].to_pylist()) == ids


def write_departures(session, count):
    """Write the tombstones that the sink writes for rows that leave, without the time for their events."""
    layout = describe_table(session, session.keyspace, "by_id").layout
    insert = prepare_insert(session, session.keyspace, Table(layout.name, layout.partition_key, layout.clustering))
    asyncio.run(stream_row_deletions(session, insert, [number.to_bytes(8) for number in range(count)], bytes(12)))
    hashes = np.random.default_rng(0).integers(-(2**63), 2**63, count)
    offsets = np.arange(count) << 16
    for (name, where), row_ids in zip(UNDER_ONE_KEY.items(), (hashes, offsets), strict=True):
        delete = session.prepare(f"DELETE FROM {name} USING TIMESTAMP 1 WHERE {where}")
        for batch in np.sort(row_ids).reshape(-1, 5_000):
            write_patiently(session, delete, [batch.tolist()])


def follow_positions(session, table, keys, order):
    ids = []
    after = None
    while pages := list(read_pages(session, plan(table, keys, order=order, limit=23, after=after))):
        ids += [number for page in pages for number in page.batch["id"].to_pylist()]
        after = pages[-1].last
    return ids


def assert_api_reads(views, names, ids):
    api = views.settings.api
    with views.serving_api() as client:
        rows = client.get("/v1/query", params={"table": "by_queue", "key": "mail"}).json()["rows"]
        assert sorted(row["id"] for row in rows) == ids[:30]
        with mysql.connect(httpx.URL(api.mysql_url).port) as connection:
            for name in names:
                assert [row[0] for row in mysql.fetch(connection, f"SELECT id FROM {name} ORDER BY id")] == ids


@pytest.mark.trial
@pytest.mark.parametrize("departures", [105_000, 1_000_000])
def test_queues_are_read_after_many_departures(cluster_settings, tmp_path, departures):
    ids = list(range(40))
    jobs = [
        {"id": n, "queue": "mail" if n < 30 else "print", "due": NOON + timedelta(hours=n % 3 - 1), "status": "open"}
        for n in ids
    ]
    api = {"url": f"http://127.0.0.1:{PORTS.pick()}", "mysql_url": f"mysql://127.0.0.1:{PORTS.pick()}"}
    with deployed_views(configured(cluster_settings, api=api), tmp_path, QUEUES) as views:
        views.publish("jobs", jobs)
        views.catch_up()
        session = SelectSession(views.session)
        tables = {name: describe_table(session, session.keyspace, name) for name in ("by_id", *UNDER_ONE_KEY)}
        queries = [
            (tables["by_id"], [], "newest"),
            (tables["by_queue"], [], "newest"),
            (tables["by_queue"], [["mail"], ["print"]], "newest"),
            (tables["by_time"], [["mail"]], "newest"),
            (tables["by_time"], [["mail"]], "oldest"),
        ]
        expected = [read(session, plan(table, keys, order=order))["id"].to_pylist() for table, keys, order in queries]
        listed = series(session, session.keyspace, table="by_id")["key"].to_pylist()

        write_departures(views.session, departures)
        for name in tables:
            assert_plain_read_fails(session, name)

        assert [follow_positions(session, *query) for query in queries] == expected
        assert read_latest(session, plan(tables["by_time"], [["mail"]]), 25)["id"].to_pylist() == expected[3][:25]
        assert series(session, session.keyspace, table="by_id", after=listed[0][0])["key"].to_pylist() == listed[1:]
        assert sorted(known_keys(session, tables["by_queue"])) == [("mail",), ("print",)]
        for source in (*tables, "by_queue WHERE queue IN ('mail', 'print')", "by_time WHERE due > '2026-01-01'"):
            assert select_ids(views, source) == ids
        assert_api_reads(views, tables, ids)

        assert "No problems found" in views.commands.run("audit", "--recompute").out
        assert "a plain CQL scan of by_queue fails" in views.commands.run("doctor").out
        views.commands.run("apply", "--rebuild", "by_queue", "--yes")
        assert select_ids(views, "by_queue") == ids
