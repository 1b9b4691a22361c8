"""A lookup returns exactly the rows of its key through every interface, and reads only the buckets that have rows."""

import asyncio
import json
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import md5
from itertools import pairwise, takewhile

import numpy as np
import pytest
from cassandra.query import ValueSequence

from fluvial import Fluvial
from fluvial.base.query import describe_table, key_text
from fluvial.base.query.tables import SHARDS
from fluvial.base.query.views.bucket_index import name_index
from fluvial.base.results.key_names import name_value
from fluvial.sinks.bucket_entries import format_entries, scan_entries
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
LONG_TEXT = "x" * 2_000
# The cell of that text.
SHORTENED_TEXT = LONG_TEXT[:200] + md5(LONG_TEXT.encode(), usedforsecurity=False).hexdigest()
TEXTS = [
    None,
    "",
    "(null)",
    "(empty)",
    r"\(null)",
    r"\\(null)",
    LONG_TEXT,
    SHORTENED_TEXT,
    SHORTENED_TEXT + "(long)",
    "a",
]
NUMBERS = [None, -(2**31), 0]
FLAGS = [None, False, True]
MOMENTS = [None, NOON, NOON + timedelta(milliseconds=5), NOON + timedelta(microseconds=5_001)]
# The column and its values, by view.
KEYS = {
    "by_text": ("word", TEXTS),
    "by_number": ("number", NUMBERS),
    "by_flag": ("flag", FLAGS),
    "by_moment": ("moment", MOMENTS),
}
EVENTS = [
    {"id": n, "t": NOON + timedelta(minutes=n)} | {column: values[n % len(values)] for column, values in KEYS.values()}
    for n in range(2 * len(TEXTS))
]
# An unset clock, a row in every few months, and the present.
SPARSE_TIMES = [datetime(1980, 1, 6, tzinfo=UTC), *(NOON - timedelta(days=100 * n) for n in range(12, -1, -1))]
SQL = """
CREATE TABLE events (id INTEGER NOT NULL, t TIMESTAMPTZ NOT NULL, word VARCHAR, number INTEGER, flag BOOLEAN, moment TIMESTAMPTZ)
WITH (time = 't');
CREATE MATERIALIZED VIEW by_text WITH (key = 'word', order = 'id') AS SELECT word, id FROM events;
CREATE MATERIALIZED VIEW by_number WITH (key = 'number', time = 't', bucket = 'day') AS SELECT number, t, id FROM events;
CREATE MATERIALIZED VIEW by_flag WITH (key = 'flag') AS SELECT flag, id FROM events;
CREATE MATERIALIZED VIEW by_moment WITH (key = 'moment', order = 'id') AS SELECT moment, id FROM events;
CREATE MATERIALIZED VIEW word_minutes WITH (bucket = 'day') AS
SELECT word, date_trunc('minute', t) AS minute, count(*) AS n FROM events GROUP BY ALL;

CREATE TABLE readings (pump VARCHAR NOT NULL, size DECIMAL(9, 8) NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (time = 't');
CREATE MATERIALIZED VIEW history WITH (key = 'pump', time = 't', bucket = 'day') AS FROM readings;
CREATE MATERIALIZED VIEW sized_history WITH (key = 'pump, size', time = 't', bucket = 'day') AS FROM readings;
"""


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    settings = configured(cluster_settings, api={"url": f"http://127.0.0.1:{PORTS.pick()}"})
    with deployed_views(settings, tmp_path_factory.mktemp("views"), SQL, partitions=DEFAULT_PARTITIONS) as views:
        views.publish("events", EVENTS)
        daily_times = [NOON - timedelta(days=n) for n in range(400)]
        readings = [("rare", time) for time in SPARSE_TIMES] + [("daily", time) for time in daily_times]
        views.publish("readings", [{"pump": pump, "size": "0.00000010", "t": time} for pump, time in readings])
        views.catch_up()
        yield views


@pytest.fixture(scope="module")
def api(views):
    with views.serving_api() as client:
        yield client


def list_ids(column, value):
    return [event["id"] for event in EVENTS if event[column] == value]


def read_json(views, *arguments):
    return list(map(json.loads, views.commands.run(*arguments, "--format", "json").out.splitlines()))


def read_snapshot(api, view, key):
    with api.stream("GET", "/v1/live", params={"table": view, "key": key, "snapshot": True}) as response:
        lines = list(takewhile(lambda line: line != "event: ready", response.iter_lines()))
    return [json.loads(data.removeprefix("data: "))["id"] for event, data in pairwise(lines) if event == "event: row"]


@pytest.mark.parametrize("view", KEYS)
def test_each_key_has_its_own_rows_in_every_interface(views, api, view):
    column, values = KEYS[view]

    async def ask_library():
        async with Fluvial(settings=views.settings) as app:
            return [(await app.query(view, value))["id"].to_pylist() for value in values]

    for value, library_ids in zip(values, asyncio.run(ask_library()), strict=True):
        key = key_text([name_value(value)])
        ids_by_interface = {
            "library": library_ids,
            "command": [row["id"] for row in read_json(views, "query", view, f"--key={key}")],
            "HTTP": [row["id"] for row in api.get("/v1/query", params={"table": view, "key": key}).json()["rows"]],
            "live": read_snapshot(api, view, key),
        }
        for interface, ids in ids_by_interface.items():
            assert sorted(ids) == list_ids(column, value), (interface, key[:40])


@pytest.mark.parametrize("view", KEYS)
def test_listed_keys_lead_to_all_rows(views, api, view):
    keys = []
    cursor = {}
    while cursor is not None:
        page = api.get("/v1/series", params={"table": view, "limit": 2, **cursor}).json()
        keys += [key_text(series["key"]) for series in page["series"]]
        cursor = page["next"] and {"cursor": page["next"]}

    answers = [api.get("/v1/query", params={"table": view, "key": key}).json()["rows"] for key in keys]
    column, values = KEYS[view]
    assert sorted(sorted(row["id"] for row in rows) for rows in answers) == sorted(
        list_ids(column, one) for one in values
    )
    assert sorted(row["key"] for row in read_json(views, "series", view)) == sorted(keys)


def test_sql_tells_the_keys_apart(api):
    def select(statement):
        return api.post("/v1/sql", json={"sql": statement}).raise_for_status().json()["rows"]

    for text in TEXTS[1:]:
        for limit in ("", "LIMIT 5"):
            assert select(f"SELECT id FROM by_text WHERE word = '{text}' {limit}") == [
                [n] for n in list_ids("word", text)
            ]
    filled = select(
        "SELECT word, count(*), sum(n)::INTEGER FROM fill_gaps('word_minutes', 'zero') "
        "WHERE minute >= '2026-03-01 12:00:00Z' AND minute < '2026-03-01 12:20:00Z' GROUP BY ALL"
    )
    assert sorted(filled, key=str) == sorted(([text, 20, 2] for text in TEXTS), key=str)


@contextmanager
def reading_at_most(views, view, partitions):
    def count_reads():
        statement = "SELECT count FROM system_views.local_read_latency WHERE keyspace_name = %s AND table_name = %s"
        return views.session.execute(statement, [views.settings.cassandra.keyspace, view]).one()[0]

    before = count_reads()
    yield
    assert 0 < count_reads() - before <= partitions


@pytest.mark.parametrize(("view", "key"), [("history", ["rare"]), ("sized_history", ["rare", "0.00000010"])])
def test_lookup_reads_only_the_buckets_that_have_rows(views, api, view, key):
    most = len(SPARSE_TIMES) + 25  # a prepared lookup tries the nearest buckets first
    for options in ((), ("--latest", "100"), ("--order", "oldest"), ("--from", "2000-01-01", "--to", "2026-04-01")):
        with reading_at_most(views, view, most):
            assert len(read_json(views, "query", view, *key, *options)) == len(SPARSE_TIMES) - ("--from" in options)
    with reading_at_most(views, view, most):
        assert len(api.get("/v1/query", params={"table": view, "key": key_text(key)}).json()["rows"]) == len(
            SPARSE_TIMES
        )
    with reading_at_most(views, view, 2 * most):  # its estimate reads them too
        statement = f"SELECT count(*) FROM {view} WHERE pump = 'rare'"
        assert api.post("/v1/sql", json={"sql": statement}).json()["rows"] == [[len(SPARSE_TIMES)]]
    assert len(read_json(views, "query", view, "daily", *key[1:])) == 400


def test_scan_of_a_view_gives_the_entries_that_the_sink_has_written(views):
    keyspace = views.settings.cassandra.keyspace
    for view in ("sized_history", "by_number", "word_minutes"):
        scanned = np.concatenate(list(scan_entries(views.session, describe_table(views.session, keyspace, view))))
        select = "SELECT series FROM series_catalogue WHERE table_name = %s AND shard IN %s"
        written = views.session.execute(select, (name_index(view), ValueSequence(range(SHARDS))))
        assert {row.series.encode() for row in written} == {b"#complete", *format_entries(scanned)}
