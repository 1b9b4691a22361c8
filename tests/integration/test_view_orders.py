"""In every layout, readers return the rows of a view in its order or by its time, and fill its gaps. DuckDB is the reference."""

import json
import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.quoting import part_text
from fluvial.base.query import QueryError, TimeRange, describe_table, plan, read, read_latest, read_pages, series
from fluvial.base.query.views import partitions
from fluvial.base.results.layout import NULL_KEY
from fluvial.deployment.provision.tables import TableDefinitions, ensure_table
from fluvial.serving.sql import Database, StatementError, TooMuchToReadError
from fluvial.settings import Settings
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from support.stored_views import CountingStore, keyspace_with_catalogue, store_view

pytestmark = [pytest.mark.integration, pytest.mark.extended]

TABLE = """CREATE TABLE posts (n INTEGER PRIMARY KEY, shop VARCHAR, author UUID, price DECIMAL(6, 2), batch TIMESTAMPTZ,
    mark BLOB, score DOUBLE, seen TIMESTAMPTZ);"""
POSTS = r"""
SELECT n::INT AS n, ['a', 'b,', NULL][n % 3 + 1] AS shop, md5((n % 2)::TEXT)::UUID AS author,
       [1.5, NULL][n // 2 % 2 + 1]::DECIMAL(6, 2) AS price, TIMESTAMPTZ '2024-01-01 10:00:00.5' AS batch, 'a\xFF'::BLOB AS mark,
       [NULL, 'nan'::DOUBLE, 0, 2.5, -1, 7, 8][n % 7 + 1]::DOUBLE AS score,
       CASE WHEN n % 23 > 0 THEN TIMESTAMPTZ '2023-12-29' + to_hours((n // 3) * 37 % 140) + to_microseconds(n % 2) END AS seen
FROM range(240) AS numbers(n)"""
HOURS = "SELECT shop, time_bucket('1 hour', seen) AS hour, avg(n) AS mean, sum(price) AS paid FROM posts GROUP BY ALL"
# The options and the query of each view, and the order that it must have.
VIEWS = {
    "top": ("", "SELECT n, score FROM posts ORDER BY score DESC NULLS FIRST, n LIMIT 30", "score DESC NULLS FIRST, n"),
    "feed": ("key = 'shop'", "SELECT shop, n, seen FROM posts", ""),
    "hours": ("", HOURS, ""),
    "best_hours": ("", "FROM hours ORDER BY mean DESC, hour, shop LIMIT 50", "mean DESC, hour, shop"),
    "shops": ("", "PIVOT hours ON shop IN ('a') USING avg(mean) GROUP BY hour", ""),
    "timeline": ("key = 'author, price', order = 'seen DESC, n'", "FROM posts", "seen DESC, n"),
    "history": ("key = 'batch, mark', order = 'seen, n', bucket = 'year'", "FROM posts", "seen, n"),
    "scores": ("order = 'score DESC, n', time = 'seen'", "FROM posts", "score DESC, n"),
    "daily": (
        "key = 'author', order = 'score, n', time = 'seen', bucket = 'day'",
        "SELECT *, seen::DATE AS day FROM posts",
        "score, n",
    ),
    "days": (
        "key = 'shop', bucket = 'day'",
        "SELECT shop, seen::DATE AS day, count(*) AS n FROM posts GROUP BY ALL",
        "",
    ),
    "leaders": ("order = 'n DESC'", "SELECT n, seen FROM posts ORDER BY n DESC LIMIT 20", "n DESC"),
    "cheap": ("key = 'author, batch', order = 'price, n DESC'", "SELECT * EXCLUDE seen FROM posts", "price, n DESC"),
}
FIRST_DAY = datetime(2023, 12, 29, tzinfo=UTC)


@pytest.fixture(scope="module")
def reference():
    database = open_database(1 << 28)
    database.execute(f"CREATE TABLE posts AS {POSTS}").fetchall()
    for name, (_, select, _) in VIEWS.items():
        database.execute(f"CREATE TABLE {name} AS {select}").fetchall()
    return database


@pytest.fixture(scope="module")
def catalog():
    views = (
        f"CREATE MATERIALIZED VIEW {name} WITH ({options}) AS {select};" for name, (options, select, _) in VIEWS.items()
    )
    return Catalog([Declaration.from_sql(TABLE + "".join(views))])


@pytest.fixture(scope="module")
def session(cassandra, reference, catalog):
    with keyspace_with_catalogue(cassandra) as session:
        for view in catalog.views:
            spec = catalog.results[view.name].spec
            # As after an upgrade, some tables get their hints from `fluvial init`.
            is_upgraded = view.name in ("top", "hours")
            store_view(session, reference, view.layout, "" if is_upgraded else spec.hints)
            tables = TableDefinitions(session, session.keyspace)
            assert ensure_table(session, tables, spec).state == ("altered" if is_upgraded else "verified")
        list(rebuild_series(cassandra.model_copy(update={"keyspace": session.keyspace})))
        yield session


@pytest.fixture(scope="module")
def database(session):
    with Database(session, Settings(), Catalog([]), store=CountingStore(session, session.keyspace)) as database:
        yield database


def print_rows(reference, rows):
    relation = reference.from_arrow(rows) if isinstance(rows, pa.Table) else reference.sql(rows)
    return relation.select("COLUMNS(*)::VARCHAR").fetchall()


def read_page_by_page(session, query, limit):
    pages = []
    after = None
    while following := list(read_pages(session, replace(query, limit=limit, after=after))):
        pages += following
        if sum(len(page.batch) for page in following) < limit:
            break
        after = replace(pages[-1].last, row=tuple(json.loads(json.dumps(pages[-1].last.row))))
    return [page.batch for page in pages]


@pytest.mark.trial
@pytest.mark.parametrize("name", VIEWS)
def test_queries_and_their_pages_have_the_order_and_the_rows_of_sql(session, reference, monkeypatch, name):
    monkeypatch.setattr("fluvial.base.query.views.queries.PAGE_ROWS", 45)
    rng = random.Random(name)
    table = describe_table(session, session.keyspace, name)
    key_names = [column for column, _ in table.key]
    keys = (
        print_rows(reference, f"SELECT DISTINCT {', '.join(key_names)} FROM {name} ORDER BY ALL") if key_names else [()]
    )
    for order in (None, "newest", "oldest") if table.time else (None,):
        for has_key, has_range in ((True, False), (table.needs_key, bool(table.time)), (table.needs_key, False)):
            key = dict(zip(key_names, rng.choice(keys), strict=True)) if has_key else {}
            conditions = [f"{column}::TEXT = '{part}'" if part else f"{column} IS NULL" for column, part in key.items()]
            span = None
            if has_range:
                begin = FIRST_DAY + timedelta(hours=rng.randrange(70))
                span = TimeRange(begin, begin + timedelta(hours=rng.randrange(30, 70)))
                conditions.append(
                    f"{table.time}::TIMESTAMPTZ >= '{span.begin}' AND {table.time}::TIMESTAMPTZ < '{span.end}'"
                )
            query = plan(table, [[part or NULL_KEY for part in key.values()]], span, order=order)
            rows = read(session, query)
            selected = f"FROM {name} WHERE {' AND '.join(conditions) or 'true'}"
            assert sorted(print_rows(reference, rows), key=repr) == sorted(print_rows(reference, selected), key=repr)
            assert len(rows)

            order_by = VIEWS[name][2]
            if order or not order_by:
                order_by = f"{table.time} {'NULLS FIRST' if order == 'oldest' else 'DESC'}"
            columns = [item.split()[0] for item in order_by.split(", ")]
            expected = f"SELECT {', '.join(columns)} {selected} ORDER BY {order_by}"
            if order or VIEWS[name][2] or key or not key_names:  # otherwise, one key follows the other
                assert print_rows(reference, rows.select(columns)) == print_rows(reference, expected), (
                    key,
                    order,
                    span,
                )
            paged = pa.Table.from_batches(read_page_by_page(session, query, len(rows) // 3 + 1))
            assert print_rows(reference, paged) == print_rows(reference, rows), (key, order, span)


def test_latest_rows_of_a_view_whose_table_is_not_sorted_by_time(session, reference):
    rows = read_latest(session, plan(describe_table(session, session.keyspace, "feed"), [], columns=["seen"]), 4)
    assert print_rows(reference, rows) == print_rows(reference, "SELECT seen FROM feed ORDER BY seen DESC LIMIT 4")


def test_rows_that_exceed_the_memory_are_sorted_in_files(session, reference, monkeypatch):
    monkeypatch.setattr("fluvial.base.query.views.queries.PAGE_ROWS", 25)
    monkeypatch.setattr("fluvial.base.query.views.queries.BATCH_ROWS", 25)
    monkeypatch.setattr("fluvial.base.query.views.sorting.MAX_HELD_BYTES", 10_000)
    rows = read(session, plan(describe_table(session, session.keyspace, "daily"), []))
    assert print_rows(reference, rows) == print_rows(reference, "FROM daily ORDER BY score, n")


@pytest.mark.parametrize("name", ["timeline", "history", "scores", "cheap"])
def test_the_first_rows_of_a_sorted_table_are_read_without_the_others(session, reference, monkeypatch, name):
    def count_and_decode(table, page, columns):
        decoded_rows.append(page.rows)
        return decode(table, page, columns)

    decoded_rows = []
    decode = partitions._decode
    monkeypatch.setattr(partitions, "_decode", count_and_decode)
    monkeypatch.setattr("fluvial.base.query.views.queries.PAGE_ROWS", 10)
    table = describe_table(session, session.keyspace, name)
    [first_row] = reference.sql(f"FROM {name} LIMIT 1").to_arrow_table().to_pylist()
    query = plan(table, [[part_text(first_row[column]) for column, _ in table.key]], limit=3)
    assert len(read(session, query)) == 3
    assert sum(decoded_rows) <= 30


@pytest.mark.parametrize(
    ("statement", "order"),
    [
        *(
            (f"FROM {name}{limit}", order)
            for name, (_, _, order) in VIEWS.items()
            if order
            for limit in ("", " LIMIT 7")
        ),
        ("SELECT n FROM top WHERE n % 2 = 0 LIMIT 3 OFFSET 2", "score DESC NULLS FIRST, n"),
        ("SELECT list(n) FROM top", "score DESC NULLS FIRST, n"),
        ("SELECT n, row_number() OVER () FROM top", "score DESC NULLS FIRST, n"),
        ("FROM top ORDER BY n DESC LIMIT 3", "n"),
        ("FROM timeline WHERE author = md5('1')::UUID AND seen >= '2024-01-01' LIMIT 5", "seen DESC, n"),
        ("FROM history WHERE seen BETWEEN '2023-12-31 12:00' AND '2024-01-01 12:00'", "seen, n"),
        ("FROM scores WHERE seen < '2024-01-01' AND n > 100 LIMIT 9", "score DESC, n"),
        ("FROM daily WHERE author = md5('1')::UUID AND seen > '2024-01-01 05:00'", "score, n"),
        ("FROM leaders WHERE seen > '2024-01-01'", "n DESC"),
        ("FROM days WHERE day = '2024-01-01' ORDER BY ALL", "n"),
    ],
)
def test_sql_has_the_order_of_the_view(database, reference, monkeypatch, statement, order):
    monkeypatch.setattr("fluvial.serving.sql.views.sql._FIRST_ROWS", 4)
    name = statement.partition("FROM ")[2].split()[0]
    expected = statement.replace(f"FROM {name}", f"FROM (FROM {name} ORDER BY {order})")
    assert print_rows(reference, database.query(statement)) == print_rows(reference, expected)


def test_sql_sorts_only_within_its_limit_of_reads(database):
    with pytest.raises(TooMuchToReadError, match=r"has read .* rows of top"):
        database.query("FROM top LIMIT 1", max_read=10)


@pytest.mark.parametrize("name", ["timeline", "history", "cheap", "leaders"])
def test_listed_keys_can_be_queried_and_continued(session, reference, name):
    table = describe_table(session, session.keyspace, name)
    keys = series(session, session.keyspace, table=name)["key"].to_pylist()
    assert len(read(session, plan(table, keys))) == len(reference.table(name))
    following = series(session, session.keyspace, table=name, after=",".join(keys[0]))
    assert following["key"].to_pylist() == keys[1:]


FILLED_VALUES = {
    "null": "{0}",
    "zero": "if(filled, 0, {0})",
    "previous": "last_value(if(filled, NULL, [{0}]) IGNORE NULLS) OVER (PARTITION BY {key} ORDER BY {time})[1]",
}


@pytest.mark.parametrize("method", FILLED_VALUES)
@pytest.mark.parametrize(
    ("name", "key", "time", "value", "step", "argument"),
    [
        ("hours", "shop", "hour", "paid", "1 hour", ""),
        ("hours", "shop", "hour", "mean", "30 minutes", ", step := '30m'"),
        ("shops", "1", "hour", "a", "1 hour", ""),
        ("days", "shop", "day", "n", "1 day", ""),
    ],
)
def test_fill_gaps_equals_a_join_with_all_times(database, reference, method, name, key, time, value, step, argument):
    in_range = f"{time} >= '2023-12-31' AND {time} < '2024-01-06'"
    call = f"fill_gaps('{name}', '{method}'{argument})"
    rows = database.query(f"SELECT {key}, epoch({time}), {value}, filled FROM {call} WHERE {in_range} ORDER BY ALL")
    filled_value = FILLED_VALUES[method].format(value, key="part", time=time)
    expected = f"""
        WITH stored AS (SELECT {key} AS part, {time} AS moment, {value} FROM {name}),
        grid AS (FROM (SELECT DISTINCT part FROM stored), range(TIMESTAMPTZ '2023-12-28', '2024-01-07', '{step}') r({time})),
        joined AS (
            SELECT grid.*, {value}, moment IS NULL AS filled
            FROM grid LEFT JOIN stored ON grid.part IS NOT DISTINCT FROM stored.part AND {time} = moment)
        SELECT part, epoch({time}), value, filled FROM (SELECT *, {filled_value} AS value FROM joined)
        WHERE {in_range} ORDER BY ALL"""
    assert print_rows(reference, rows) == print_rows(reference, expected)


@pytest.mark.parametrize(
    ("call", "time", "problem"),
    [
        ("'top', 'null'", "n", "top has no time column"),
        ("'feed', 'null'", "seen", "the step between its values of seen is unknown"),
        ("'hours', 'null', step := '2h'", "hour", "has a row at .*, between two steps"),
        ("'scores', 'null', step := '1h'", "seen", "between two steps"),
        ("'days', 'null', step := '1h'", "day", "its step must be whole days"),
    ],
)
def test_gaps_without_a_regular_step_are_refused(database, call, time, problem):
    with pytest.raises((StatementError, QueryError), match=problem):
        database.query(f"FROM fill_gaps({call}) WHERE {time} BETWEEN '2024-01-01' AND '2024-01-02'")
