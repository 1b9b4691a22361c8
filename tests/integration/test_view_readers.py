"""Queries and SQL return exactly the rows that were stored, in every layout of a view's table."""

import io
import json
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from fluvial.base.formats.quoting import quote_name
from fluvial.base.output.tabular import write
from fluvial.base.query import QueryError, TimeRange, describe_table, plan, read, read_latest, read_pages, series
from fluvial.base.results.layout import ROW, ViewLayout
from fluvial.serving.api import formats
from fluvial.serving.sql import Database, Options, Permissions, StatementError, TooMuchToReadError
from fluvial.settings import Settings
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from support.stored_views import CountingStore, keyspace_with_catalogue, store_view
from support.view_values import VALUES

pytestmark = [pytest.mark.integration, pytest.mark.extended]

EVENTS = """
SELECT n, ['a', 'b,%', '', NULL, repeat('b', 2000)][n % 5 + 1] AS shop, [true, false, NULL][n % 3 + 1] AS paid,
       TIMESTAMPTZ '2024-02-28' + to_hours(n // 4) + to_microseconds(n % 2) AS seen FROM range(300) AS numbers(n)
UNION ALL VALUES (-1, 'a', true, NULL), (-2, 'never', true, 'infinity'::TIMESTAMPTZ), (-3, 'a', true, '-infinity')
"""
ALL_TYPES = ", ".join(
    f"[{', '.join(f'({value})::{kind}' for value in values)}][n] AS {quote_name(kind)}"
    for kind, values in VALUES.items()
)
# The SELECT, key, time, bucket and shards.
VIEWS = {
    "timed": ("SELECT n, shop, seen FROM events", ("shop",), "seen", "day", 0),
    "daily": ("SELECT paid, seen::DATE AS month, n AS final FROM events", ("paid",), "month", "month", 0),
    "sharded": ("SELECT seen::TIMESTAMP AS seen, paid FROM events", (), "seen", "day", 3),
    "total": ("SELECT seen, count(*) FROM events GROUP BY ALL", (), "seen", "month", 0),
    "keyed": ("SELECT shop, paid FROM events", ("shop",), None, None, 0),
    "typed": ("SELECT md5(n::TEXT)::UUID AS id, seen::DATE AS day FROM events", ("id", "day"), None, None, 0),
    "bag": (f"SELECT {ALL_TYPES} FROM range(1, 7) AS numbers(n)", (), None, None, 4096),
}


@pytest.fixture(scope="module")
def reference():
    database = open_database(1 << 28)
    database.execute(f"CREATE TABLE events AS {EVENTS}").fetchall()
    for name, (select, *_) in VIEWS.items():
        database.execute(f"CREATE TABLE {name} AS {select}").fetchall()
    return database


@pytest.fixture(scope="module")
def session(cassandra, reference):
    with keyspace_with_catalogue(cassandra) as session:
        for name, (_, *arguments) in VIEWS.items():
            relation = reference.table(name)
            columns = tuple(zip(relation.columns, map(str, relation.types), strict=True))
            store_view(session, reference, ViewLayout(name, columns, *arguments))
        list(rebuild_series(cassandra.model_copy(update={"keyspace": session.keyspace})))
        yield session


@pytest.fixture(scope="module")
def store(session):
    return CountingStore(session, session.keyspace)


@pytest.fixture(scope="module")
def database(session, store):
    with Database(session, Settings(), Catalog([]), store=store) as database:
        yield database


def texts(relation):
    return sorted(map(repr, relation.select("COLUMNS(*)::VARCHAR").fetchall()))


@pytest.mark.parametrize(
    ("statement", "most_read"),
    [
        *((f"SELECT COLUMNS(*)::VARCHAR, typeof(COLUMNS(*)) FROM {name}", 303) for name in VIEWS),
        ("SELECT column_name, column_type FROM (DESCRIBE bag)", 0),
        ("SELECT count(*) FROM bag", 6),
        ('SELECT count(*) FROM bag WHERE "DOUBLE" > 1 AND "HUGEINT" = 0', 6),
        ("FROM timed WHERE shop = 'a'", 62),
        ("FROM timed WHERE shop IN ('', repeat('b', 2000))", 120),
        ("FROM timed WHERE shop LIKE 'b%' AND seen < '2024-02-29'", 39),
        ("FROM timed WHERE shop LIKE '%b'", 303),
        ("FROM timed WHERE seen > '2024-03-02'", 13),
        ("FROM timed WHERE seen = 'infinity'", 1),
        ("FROM timed WHERE seen IS NULL OR shop IS NULL", 303),
        ("FROM daily WHERE month = '2024-02-29'", 96),
        ("FROM daily WHERE month > '2024-02-29'", 205),
        ("FROM daily WHERE paid = false AND month < TIMESTAMP '2024-02-29 00:01'", 303),
        ("FROM sharded WHERE seen BETWEEN '2024-02-29 23:00' AND '2024-03-01 01:00'", 12),
        ("FROM sharded WHERE seen < '2024-02-29'", 98),
        ("FROM total WHERE seen >= '2024-03-02'", 7),
        ("FROM keyed WHERE shop = ''", 60),
        ("FROM keyed WHERE shop < '('", 303),
        ("FROM typed WHERE id IN (md5('1')::UUID, md5('6')::UUID) AND day = '2024-02-28'", 2),
        ("SELECT shop, paid, count(*) FROM timed JOIN daily ON n = final GROUP BY ALL", 606),
        ("WITH a AS (FROM timed WHERE n >= 0) FROM hop(a, seen, INTERVAL 2 DAY, INTERVAL 1 DAY)", 606),
        ("FROM tumble(timed, seen, INTERVAL 1 DAY) WHERE shop = ''", 60),
        ("FROM session('timed', shop, seen, INTERVAL 1 HOUR) WHERE shop = ''", 60),
    ],
)
def test_sql_equals_duckdb_and_reads_only_what_its_conditions_allow(database, store, reference, statement, most_read):
    store.rows_read = 0
    rows = database.query(statement)
    expected = reference.sql(statement).to_arrow_table().rename_columns(rows.column_names)
    assert texts(reference.from_arrow(rows)) == texts(reference.from_arrow(expected))
    assert store.rows_read <= most_read


def test_sql_keeps_to_its_limits_and_permissions(database):
    with pytest.raises(TooMuchToReadError, match="rows of keyed"):
        database.query("SELECT count(*) FROM keyed", max_read=100)
    assert len(database.query("FROM keyed LIMIT 3", max_read=100)) == 3
    for name in ("keyed", "timed"):
        rows, _ = database.collect(f"SELECT count(*) FROM {name}", Options(permissions=Permissions(prefix="b")))
        assert rows[0].to_pylist() == [120]
    only_keyed = Options(permissions=Permissions(lambda name: name == "keyed"))
    for table, problem in (("timed", "no read access"), ("'a.csv'", "must name"), ("'ti' || 'med'", "must name")):
        with pytest.raises(StatementError, match=problem):
            database.collect(f"FROM hop({table}, seen, INTERVAL 2 DAY, INTERVAL 1 DAY)", only_keyed)


LEAP_DAY = TimeRange(datetime(2024, 2, 28, 22, tzinfo=UTC), datetime(2024, 3, 1, tzinfo=UTC))


@pytest.mark.parametrize("order", ["newest", "oldest"])
@pytest.mark.parametrize(
    ("name", "keys", "span", "where"),
    [
        ("timed", [["a"], ["never"], ["(null)"]], None, "shop IN ('a', 'never') OR shop IS NULL"),
        ("daily", [["false"]], LEAP_DAY, "NOT paid AND month = '2024-02-29'"),
        ("daily", [["(null)"]], None, "paid IS NULL"),
        ("daily", [["true"]], None, "paid"),
        ("sharded", [], None, "true"),
        ("keyed", [[""], ["b" * 2000]], None, "length(shop) IN (0, 2000)"),
        ("total", [], None, "true"),
        ("keyed", [], None, "true"),
        ("bag", [], None, "true"),
    ],
)
def test_pages_of_a_query_have_each_row_once(session, reference, monkeypatch, name, keys, span, where, order):
    monkeypatch.setattr("fluvial.base.query.views.queries.PAGE_ROWS", 20)
    table = describe_table(session, session.keyspace, name)
    order = order if table.time else None
    rows = read(session, plan(table, keys, span, columns=[*dict(table.columns), ROW], order=order))
    values = reference.from_arrow(rows.select(list(dict(table.columns))))
    assert texts(values) == texts(reference.sql(f"FROM {name} WHERE {where}"))
    if name == "sharded":
        times = (rows["seen"].drop_null().cast(pa.int64()).to_numpy() // 1000).tolist()
        assert times == sorted(times, reverse=order == "newest")

    paged = []
    after = None
    while pages := list(
        read_pages(session, plan(table, keys, span, columns=[ROW], order=order, limit=37, after=after))
    ):
        paged += [row for page in pages for row in page.batch[ROW].to_pylist()]
        after = pages[-1].last
    assert paged == rows[ROW].to_pylist()
    assert len(set(paged)) == len(paged)


def test_only_views_with_a_time_have_ranges_and_latest_rows(session):
    timed, keyed = (describe_table(session, session.keyspace, name) for name in ("timed", "keyed"))
    assert read_latest(session, plan(timed, [["a"], [""]]), 2)["n"].to_pylist() == [295, 290, 297, 292]
    with pytest.raises(QueryError, match="no time column"):
        plan(keyed, [], LEAP_DAY)
    with pytest.raises(QueryError, match="no time column"):
        read_latest(session, plan(keyed, []), 1)
    assert plan(keyed, [], order="oldest", limit=4) == plan(keyed, [], limit=4)
    with pytest.raises(QueryError, match="it could be DATE or TIMESTAMP or"):
        plan(describe_table(session, session.keyspace, "bag"), [], order="oldest")


def test_series_are_listed_with_and_without_times(session, database):
    never = series(session, session.keyspace, table="timed", prefix="n").to_pylist()
    assert never == [{"key": ["never"], "first_seen": None, "last_seen": None}]
    keys = series(session, session.keyspace, table="keyed")["key"].to_pylist()
    following = series(session, session.keyspace, table="keyed", after="a")["key"].to_pylist()
    assert following == keys[keys.index(["a"]) + 1 :]
    counts = database.query(
        "SELECT count(*), count(last_seen) FROM series WHERE table_name IN ('timed', 'keyed', 'bag')"
    )
    assert list(counts.to_pylist()[0].values()) == [13, 5]


def test_all_types_can_be_written_in_all_formats(session):
    rows = read(session, plan(describe_table(session, session.keyspace, "bag"), []))
    outputs = {}
    for name in ("table", "csv", "spreadsheet", "json", "arrow", "parquet"):
        outputs[name] = io.BytesIO()
        write(rows, name, outputs[name])
    for name in ("ndjson", "csv", "spreadsheet"):
        outputs[f"api {name}"] = io.BytesIO(b"".join(formats.encode_stream(iter(rows.to_batches()), rows.schema, name)))
    for name in outputs.keys() - {"arrow", "parquet"}:
        for text in (b"1234567890123456789012345678.0123456789", b"23:59:59.999999Z", b"infinity", b"1 month", b"ff00"):
            assert text in outputs[name].getvalue(), name
    for name in ("json", "api ndjson"):
        assert 10**38 - 1 in [json.loads(line)["HUGEINT"] for line in outputs[name].getvalue().splitlines()]
