"""Lookups return what the general paths return: in each layout, for each type, through /v1/query and in SQL."""

import asyncio
import json
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

from fluvial import Declaration, Fluvial
from fluvial.base.formats.quoting import part_text, quote_name, quote_text
from fluvial.base.query import describe_table, key_text, plan, read
from fluvial.base.query.key_lookups.views import ViewLookup
from fluvial.base.results.layout import NULL_KEY, ViewLayout
from fluvial.base.results.plain_keys import find_plain_cells
from fluvial.base.results.rows import store_keys
from fluvial.deployment.provision import alterations
from fluvial.deployment.provision.tables import change_schema
from fluvial.services.api import build_api
from fluvial.serving.api.app import api_app
from fluvial.serving.api.reader import CassandraReader
from fluvial.serving.api.statements import StatementRunner
from fluvial.serving.sql import Database, Options, Permissions
from fluvial.serving.sql.views.lookup_text import _RESERVED_WORDS
from fluvial.settings import ApiSettings, Settings
from fluvial.sinks.series_catalogue import rebuild_series
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from support.api import api_client
from support.mysql import connect, fetch, serving_api
from support.seeds import split_seeds
from support.stored_views import create_spec, keyspace_with_catalogue, store_view
from support.view_values import VALUES

pytestmark = pytest.mark.integration

TABLE = """CREATE TABLE posts (n INTEGER PRIMARY KEY, shop VARCHAR, author UUID, price DECIMAL(6, 2), is_paid BOOLEAN,
    thread UBIGINT, score DOUBLE, seen TIMESTAMPTZ, due DATE);"""
# Most keys have only usual values, so that lookups answer. Those of the shop 'odd' are mixed with all the others.
POSTS = r"""
SELECT n::INT AS n, shop, md5(shop)::UUID AS author, CASE WHEN n % 11 > 0 THEN (n % 13 - 5) / 4 END::DECIMAL(6, 2) AS price,
       CASE WHEN shop = 'odd' THEN [NULL, false][n % 2 + 1] ELSE true END AS is_paid, hash(shop) AS thread,
       CASE WHEN shop = 'odd' THEN [NULL, 'nan', '-0.0', '0'][n % 4 + 1]::DOUBLE WHEN n % 17 > 0 THEN n * 7 % 30 / 3 END AS score,
       CASE WHEN shop = 'odd' AND n % 5 = 0 THEN [NULL, 'infinity', '-infinity'][n // 5 % 3 + 1]::TIMESTAMPTZ
            ELSE TIMESTAMPTZ '2023-12-29' + to_hours((n // 14) * 37 % 140)
                + to_microseconds(CASE shop WHEN 'b,%' THEN n % 3 ELSE 0 END)
       END AS seen,
       CASE WHEN n % 19 > 0 THEN DATE '2023-12-30' + (n % 4)::INT END AS due
FROM (SELECT n, ['a', 'b,%', 'it''s', 'odd', 'odd', '', NULL][n % 7 + 1] AS shop FROM range(280) AS numbers(n))"""
VIEWS = {
    "totals": (
        "",
        "SELECT shop, count(*) AS n, sum(n) AS total, sum(price) AS paid, max(seen) AS seen FROM posts GROUP BY ALL",
    ),
    "total": ("", "SELECT count(*) AS n, avg(n) AS mean FROM posts"),
    "dates": ("", "SELECT n, due FROM posts WHERE shop = 'a' ORDER BY due DESC, n LIMIT 9"),
    "threads": ("", "SELECT thread, is_paid, min(price) AS price FROM posts GROUP BY ALL"),
    "hours": ("", "SELECT shop, time_bucket('1 hour', seen) AS hour, avg(n) AS mean FROM posts GROUP BY ALL"),
    "feed": ("key = 'shop'", "SELECT shop, n, seen::TIMESTAMP AS seen FROM posts"),
    "timeline": ("key = 'author', order = 'seen DESC, n'", "FROM posts"),
    "history": ("key = 'thread', order = 'seen, n', bucket = 'month'", "FROM posts"),
    "scores": ("key = 'shop', order = 'score DESC, price', time = 'seen'", "FROM posts"),
    "daily": ("key = 'shop, due', order = 'price, n', time = 'seen', bucket = 'day'", "FROM posts"),
    "days": ("key = 'shop', bucket = 'year'", "SELECT shop, seen::DATE AS day, count(*) AS n FROM posts GROUP BY ALL"),
    "dues": ("key = 'shop', order = 'price DESC'", "SELECT shop, price, due FROM posts"),
    "leaders": ("order = 'n DESC'", "SELECT n, seen FROM posts WHERE shop = 'a' ORDER BY n DESC LIMIT 20"),
    "best": (
        "",
        "SELECT shop, n, price FROM posts QUALIFY row_number() OVER (PARTITION BY shop ORDER BY price DESC, n) <= 5",
    ),
}
USUAL_VALUES = {
    "VARCHAR": "'\"ä\\' || chr(10) || chr(0) || '%s'",
    "DATE": "'0002-03-04'",
    "DOUBLE": "1e22",
    "DECIMAL(38,10)": "-12.5",
    "TIMESTAMP": "'2024-01-01 00:00:00.25'",
}
FIRST_DAY = datetime(2023, 12, 29, tzinfo=UTC)


@pytest.fixture(scope="module")
def reference():
    database = open_database(1 << 28)
    database.execute(f"CREATE TABLE posts AS {POSTS}").fetchall()
    for name, (_, select) in VIEWS.items():
        database.execute(f"CREATE TABLE {name} AS {select}").fetchall()
    # Each key has one value of one type, and nulls.
    values = [(kind, value) for kind in VALUES for value in (*VALUES[kind], USUAL_VALUES.get(kind, "NULL"))]
    database.execute(f"CREATE TABLE bag (k INTEGER, {', '.join(f'{quote_name(kind)} {kind}' for kind in VALUES)})")
    for number, (kind, value) in enumerate(values):
        database.execute(f"INSERT INTO bag (k, {quote_name(kind)}) VALUES ({number}, {value})").fetchall()
    return database


@pytest.fixture(scope="module")
def layouts():
    texts = (
        f"CREATE MATERIALIZED VIEW {name} WITH ({options}) AS {select};" for name, (options, select) in VIEWS.items()
    )
    catalog = Catalog([Declaration.from_sql(TABLE + "".join(texts))])
    return {view.name: (view.layout, catalog.results[view.name].spec.hints) for view in catalog.views}


def create_layout(reference, name, key):
    relation = reference.table(name)
    return ViewLayout(name, tuple(zip(relation.columns, map(str, relation.types), strict=True)), key, None, None, 0)


@pytest.fixture(scope="module")
def session(cassandra, reference, layouts):
    with keyspace_with_catalogue(cassandra) as session:
        for layout, hints in layouts.values():
            store_view(session, reference, layout, hints)
        store_view(session, reference, create_layout(reference, "bag", ("k",)))
        list(rebuild_series(cassandra.model_copy(update={"keyspace": session.keyspace})))
        yield session


@pytest.fixture(scope="module")
def database(session):
    with Database(session, Settings(cassandra={"keyspace": session.keyspace}), Catalog([])) as database:
        yield database


@pytest.fixture
def api(session, database):
    with ThreadPoolExecutor(2) as pool:
        reader = CassandraReader(session, session.keyspace)
        api = build_api(ApiSettings(auth="none"), reader, pool, live=None, status=None, rules=tuple)
        api.sql = StatementRunner(database)
        yield api


@pytest.fixture
def answered(monkeypatch):
    """Count the queries of each view that lookups have answered."""
    counts = Counter()
    read_view = ViewLookup.read

    async def read_and_count(view, query, consistency=None):
        rows = await read_view(view, query, consistency)
        counts[view.table.name] += rows is not None
        return rows

    monkeypatch.setattr(ViewLookup, "read", read_and_count)
    return counts


@contextmanager
def without_lookups():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ViewLookup, "accepts_keys", lambda *_: False)
        yield


def list_keys(reference, layout):
    """Return all keys, and the usual ones several times."""
    columns = ", ".join(layout.key) or "1"
    keys = reference.sql(f"SELECT DISTINCT {columns} FROM {layout.name} ORDER BY ALL").fetchall()
    keys += 4 * [key for key in keys if not {None, "", "odd"} & set(key)]
    return [[NULL_KEY if part is None else part_text(part) for part in key[: len(layout.key)]] for key in keys]


def choose_time(rng):
    return FIRST_DAY + timedelta(hours=rng.randrange(-24, 150), microseconds=rng.choice((0, 0, 0, 1, 1000)))


def choose_parameters(rng, layout, keys):
    names = [name for name, _ in layout.columns]
    parameters = {"table": layout.name, "limit": rng.choice((1, 2, 7, 30, 1000))}
    if layout.key:
        parameters["key"] = [key_text(key) for key in rng.sample(keys, rng.choice((1, 1, 1, 2)))]
    if rng.random() < 0.4:
        times = sorted(choose_time(rng).isoformat() for _ in range(2))
        parameters |= {"from": times[0], "to": times[1]}
    choices = {
        "order": rng.choice(("newest", "oldest")),
        "columns": ",".join(rng.sample(names, rng.randint(1, len(names)))),
        "zone": "Asia/Kolkata",
        "format": rng.choice(("columns", "ndjson", "csv", "arrow")),
    }
    chances = {"order": 0.5, "columns": 0.3, "zone": 0.1, "format": 0.2}
    return parameters | {name: value for name, value in choices.items() if rng.random() < chances[name]}


def read_body(response):
    """Times may have more digits in one page than in another."""
    kind = response.headers["content-type"]
    if "arrow" in kind:
        rows = pa.ipc.open_stream(response.content).read_all().combine_chunks()
        return rows.schema.names, rows.schema.types, [column.to_string(window=1000) for column in rows.columns]
    text = re.sub(r"(:\d\d)\.0+(?!\d)", r"\1", response.text)
    if "csv" in kind:
        return text
    return [json.loads(line) for line in text.splitlines()]


async def read_two_pages(http, parameters):
    first = await http.get("/v1/query", params=parameters)
    body = read_body(first)
    cursor = body[0].pop("next", None) if first.is_success and parameters.get("format") in (None, "columns") else None
    if cursor is None:
        return first.status_code, body
    second = read_body(await http.get("/v1/query", params=parameters | {"cursor": cursor}))
    return body, bool(second[0].pop("next")), second


@pytest.mark.parametrize("seed", split_seeds(range(6), default=0, unit=0, ci=1))
async def test_queries_and_their_next_pages_are_the_same(api, reference, layouts, answered, seed):
    rng = random.Random(seed)
    async with api_client(api_app(api)) as http:
        for name, (layout, _) in layouts.items():
            keys = list_keys(reference, layout)
            for number in range(300):
                if number >= 12 and answered[name] >= 4:
                    break
                parameters = choose_parameters(rng, layout, keys)
                found = await read_two_pages(http, parameters)
                with without_lookups():
                    assert found == await read_two_pages(http, parameters), parameters
            assert answered[name] >= 4, name


def choose_statement(rng, layout, time, keys):
    names = [name for name, _ in layout.columns]
    selected = [f"{name.upper()}{rng.choice(('', ' AS x', ' AS n'))}" for name in rng.sample(names, rng.randint(1, 2))]
    conditions = []
    for name, part, other in zip(layout.key, rng.choice(keys), rng.choice(keys), strict=True):
        constant = part if part.isdecimal() and rng.random() < 0.5 else quote_text(part)
        conditions.append(
            f'"{name}" = {constant}' if rng.random() < 0.8 else f"{name} IN ({constant}, {quote_text(other)})"
        )
    for _ in range(rng.choice((0, 0, 1, 2)) if time else 0):
        moment = choose_time(rng)
        text = rng.choice((str(moment), str(moment.date()), str(moment.replace(tzinfo=None))))
        kind = rng.choice(("", "", "", "TIMESTAMP", "DATE"))
        conditions.append(f"{layout.name}.{time} {rng.choice(('=', '<', '<=', '>', '>='))} {kind} '{text}'")
    statement = f"SELECT {rng.choice(('*', ', '.join(selected)))} FROM {layout.name}"
    if conditions:
        statement += f" WHERE {' AND '.join(conditions)}"
    orders = [
        None,
        None,
        *(f"{name} {direction}" for name, direction in layout.order[:1]),
        time,
        time and f"{time} DESC",
    ]
    return statement, rng.choice(orders)


def describe_rows(rows, order):
    """Return the types, the rows in any order, and the values by which they are ordered."""
    texts = rows.cast(pa.schema((name, pa.string()) for name in rows.schema.names)).to_pylist()
    column = order and order.split()[0]
    return rows.schema, Counter(map(repr, texts)), [row.get(column) for row in texts]


@pytest.mark.parametrize("seed", split_seeds(range(6), default=0, unit=0, ci=1))
async def test_statements_are_the_same(session, database, reference, layouts, seed):
    rng = random.Random(seed)
    for name, (layout, _) in layouts.items():
        keys = list_keys(reference, layout)
        time = describe_table(session, session.keyspace, name).time
        answers = 0
        for _ in range(2000):
            statement, order = choose_statement(rng, layout, time, keys)
            # Without an order, any rows are right.
            statement += f" ORDER BY {order}{rng.choice(('', ' LIMIT 1', ' LIMIT 6'))}" if order else ""
            options = Options(
                rng.choice((None, None, "Asia/Kolkata")), types=rng.choice(("exact", "plain", "decimals"))
            )
            if (found := await database.look_up(statement, options)) is None:
                continue
            expected, _ = database.collect(statement, options)
            assert describe_rows(pa.table(found.to_batch()), order) == describe_rows(expected, order), (
                statement,
                options.zone,
            )
            if (answers := answers + 1) == 8:
                break
        assert answers == 8, name


async def test_each_value_of_each_type_is_the_same(api, reference, answered):
    async with api_client(api_app(api)) as http:

        async def read_all_forms(kind, number):
            parameters = {"table": "bag", "key": number, "columns": kind}
            # `columns` cannot name a column with a comma.
            responses = [] if "," in kind else [await http.get("/v1/query", params=parameters)]
            for form in ("json", "arrow"):
                sql = f"SELECT {quote_name(kind)} FROM bag WHERE k = {number}"
                responses.append(await http.post("/v1/sql", json={"sql": sql, "format": form}))
            return [read_body(response) for response in responses]

        numbers = iter(range(1000))
        for kind, values in VALUES.items():
            for number in [next(numbers) for _ in range(len(values) + 1)]:
                before = answered["bag"]
                found = await read_all_forms(kind, number)
                if answered["bag"] > before:
                    with without_lookups():
                        assert found == await read_all_forms(kind, number), (kind, number)
    assert answered["bag"] > 120


def test_mysql_returns_the_same(api, answered):
    statements = (
        "SELECT * FROM fluvial.`totals` WHERE `shop` = 'it''s';",
        "SELECT t.hour AS at, mean FROM hours AS t WHERE t.shop = 'a' AND hour > '2023-12-30' ORDER BY hour DESC LIMIT 3",
        "SELECT n, price FROM best WHERE shop = 'a' ORDER BY price DESC, n",
        "SELECT * FROM totals WHERE shop = 'A'",
    )
    with serving_api(api) as port, connect(port, "") as client:
        for zone in ("SYSTEM", "+05:30"):
            fetch(client, f"SET time_zone = '{zone}'")
            found = [fetch(client, statement) for statement in statements]
            with without_lookups():
                assert found == [fetch(client, statement) for statement in statements]
    assert answered.total() >= len(statements)


async def test_all_functions_of_the_library_return_the_same(cassandra, session, database, answered):
    statement = "FROM totals WHERE shop = 'a'"
    settings = Settings(cassandra=cassandra.model_copy(update={"keyspace": session.keyspace}))
    async with Fluvial(settings=settings) as library:

        async def read_in_all_ways():
            return [
                await library.query("totals", "a"),
                await library.sql(statement),
                read(session, plan(describe_table(session, session.keyspace, "totals"), [["a"]])),
                database.query(statement),
            ]

        with without_lookups():
            expected = await read_in_all_ways()
        assert await read_in_all_ways() == expected
    assert answered["totals"] == len(expected)


async def test_permissions_and_limits_are_left_to_the_general_path(database):
    statement = "SELECT n FROM feed WHERE shop = 'a'"
    assert len(await database.look_up(statement, Options(permissions=Permissions(prefix="a")))) == 40
    for options in (
        Options(permissions=Permissions(prefix="ab")),
        Options(permissions=Permissions(lambda table: table != "feed")),
        Options(max_read=39),
    ):
        assert await database.look_up(statement, options) is None


async def test_lookups_follow_an_edit(api, session, reference):
    selects = (
        "SELECT 1 AS k, 1.5::DECIMAL(4, 1) AS v",
        "SELECT 1 AS k, 1.25::DECIMAL(9, 3) AS v, 'new' AS w",
        "SELECT '1' AS k, DATE '2026-03-01' AS v",
    )
    async with api_client(api_app(api)) as http:
        for select in selects:
            change_schema(session, "DROP TABLE IF EXISTS edited")
            reference.execute(f"CREATE OR REPLACE TABLE edited AS {select}").fetchall()
            store_view(session, reference, create_layout(reference, "edited", ("k",)))
            [(expected,)] = reference.sql("SELECT to_json(edited) FROM edited").fetchall()
            api.reader._until = 0
            for parameters in ({}, {"columns": "v"}):
                found = await http.get("/v1/query", params={"table": "edited", "key": "1"} | parameters)
                with without_lookups():
                    general = await http.get("/v1/query", params={"table": "edited", "key": "1"} | parameters)
                assert found.json() == general.json()
                assert found.json()["rows"][0].items() <= json.loads(expected).items()
            found = await http.post("/v1/sql", json={"sql": "FROM edited WHERE k = '1'"})
            assert found.json()["rows"] == [list(json.loads(expected).values())]


async def test_no_read_fails_while_a_column_is_dropped(api, cassandra, session, reference, monkeypatch):
    settings = Settings(cassandra=cassandra.model_copy(update={"keyspace": session.keyspace}))
    reference.execute("CREATE TABLE narrowed AS SELECT 1 AS k, 2 AS kept, 3 AS dropped").fetchall()
    layout = create_layout(reference, "narrowed", ("k",))
    store_view(session, reference, layout)
    former_table = session.cluster.metadata.keyspaces[session.keyspace].tables["narrowed"]

    def change_and_read(session, statement):
        change_schema(session, statement)
        assert len(read(session, plan(describe_table(session, session.keyspace, "narrowed"), [["1"]]))) == 1

    monkeypatch.setattr(alterations, "change_schema", change_and_read)
    generation = 1_000  # later than the cells, whose versions are the time of their INSERT
    alterations.alter_table(settings, session, create_spec(replace(layout, columns=layout.columns[:2])), generation)

    def forget_edit():
        """The driver of another process has the former table for some seconds."""
        session.cluster.metadata.keyspaces[session.keyspace].tables["narrowed"] = former_table
        api.reader._until = 0
        api.sql.database._tables = (0, {})

    async with api_client(api_app(api)) as http, Fluvial(settings=settings) as library:
        for parameters in ({"key": "1"}, {}, {"format": "ndjson"}):
            forget_edit()
            found = await http.get("/v1/query", params={"table": "narrowed"} | parameters)
            assert '{"k":1,"kept":2}' in found.text
        for statement in ("FROM narrowed", "FROM narrowed WHERE k = 1"):
            forget_edit()
            assert (await http.post("/v1/sql", json={"sql": statement})).json()["rows"] == [[1, 2]]
        forget_edit()
        monkeypatch.setattr(library, "_ensure_session", lambda: session)
        assert (await library.query("narrowed", 1)).to_pylist() == [{"k": 1, "kept": 2}]


async def test_a_lookup_waits_for_no_thread_and_no_statement(api):
    async with api_client(api_app(api)) as http:
        for queue in (api.capacity.queries._queue, api.capacity.scans._queue, api.sql.queue):
            while queue._free_slots:
                await queue.acquire(None)
        async with asyncio.timeout(60):
            assert (await http.get("/v1/query?table=totals&key=a&columns=n")).json()["rows"] == [{"n": 40}]
            assert (await http.post("/v1/sql", json={"sql": "SELECT n FROM totals WHERE shop = 'a'"})).json()[
                "rows"
            ] == [[40]]


@pytest.mark.parametrize("has_options", [False, True])
def test_plain_keys_have_the_cells_that_duckdb_computes(has_options):
    uuid = "f47ac10b-58cc-4372-a567-0e02b2c3d479"
    numbers = ("0", "-0", "007", "-128", "255", "256", str(2**64 - 1))
    dates = ("2024-02-29", "2023-02-29", "0000-01-01")
    texts = ("a", "", NULL_KEY, "ä" * 513, "True", "false", uuid, uuid.upper(), *numbers, *dates)
    plain_count = 0
    for kind in VALUES:
        layout = replace(ViewLayout("v", (("k", kind),), ("k",), None, None, 0), has_options=has_options)
        for text in texts:
            if cells := find_plain_cells(layout, [text]):
                plain_count += 1
                assert store_keys(layout, pa.table({"k": [text]}))["k"].to_pylist() == list(cells), (kind, text)
    assert plain_count > 40


def test_all_reserved_words_of_duckdb_are_known(reference):
    reserved = "SELECT keyword_name FROM duckdb_keywords() WHERE keyword_category IN ('reserved', 'type_function')"
    assert {word for (word,) in reference.sql(reserved).fetchall()} <= _RESERVED_WORDS
