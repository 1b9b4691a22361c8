"""Statements are planned once. Neither their results nor their limits depend on that, and their plans keep no rows."""

from itertools import product

import duckdb
import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.plan.views.memory_meter import DEFAULT_LIMITS, LimitExceededError, StatementLimits
from fluvial.stream_apps.views.storage import sessions
from fluvial.stream_apps.views.storage.prepared_statements import BINDING_ERRORS, RESULT_BATCH_ROWS, fetch_table
from fluvial.stream_apps.views.storage.sessions import DATABASE_BYTES_PER_PLAN, DuckDBSession

TYPES = {"n": "BIGINT", "name": "VARCHAR"}
CAPACITY = 3
PLANNED_ONCE = [
    "SELECT n + 1 AS n, replace(name, '1', 'FROM __rows7') AS name FROM __input0 WHERE n % 2 = 0",
    "SELECT n % 7 AS rest, sum(n / 3) AS total, list(name) AS names, median(n) AS middle FROM __input0 GROUP BY ALL",
    "SELECT name[-1] AS digit, sum(n / 3) AS total, list(name) AS names FROM __input0 GROUP BY ALL",
    "SELECT count(DISTINCT n) AS numbers, sum(n ORDER BY name) AS total FROM __input0 GROUP BY name",
    "SELECT a.n, b.name FROM __input0 a FULL JOIN __input1 b ON a.n = b.n + 2",
    "SELECT a.n, b.name FROM __input0 a JOIN __input1 b ON a.n = b.n + 2",
    "SELECT lag(name) OVER (PARTITION BY n % 3 ORDER BY n) AS name FROM __input0",
    "SELECT unnest([n, -n]) AS n FROM __input0 UNION ALL SELECT n FROM __input1 ORDER BY n",
    "FROM (WITH parts AS MATERIALIZED (FROM __input0) FROM parts JOIN (SELECT max(n) AS n FROM parts GROUP BY n % 3) USING (n))",
]
QUERIES = [
    *PLANNED_ONCE,
    "SELECT row_number() OVER () AS n, lag(name) OVER () AS name, sum(n) OVER (ROWS UNBOUNDED PRECEDING) FROM __input0",
    "SELECT n, total FROM __input0, (SELECT sum(n) AS total FROM __input1)",
    "SELECT count(DISTINCT name) AS names, string_agg(name ORDER BY n) AS joined FROM __input0",
    "SELECT a.n, b.name FROM __input0 a ASOF JOIN __input1 b ON a.n > b.n",
    "SELECT date_trunc('hour', to_timestamp(n)) AS hour, list(n) AS numbers FROM __input0 GROUP BY ALL",
    "SELECT n FROM __input0 ORDER BY n LIMIT 3",
    "SELECT n FROM __input0 a WHERE n >= (SELECT avg(n) FROM __input0 b WHERE a.name = b.name)",
]


@pytest.fixture(scope="module")
def database():
    with open_database(1 << 30) as database:
        yield database


@pytest.fixture
def cursor(database):
    with database.cursor() as cursor:
        yield cursor


@pytest.fixture
def session(cursor):
    return DuckDBSession(cursor, CAPACITY * DATABASE_BYTES_PER_PLAN)


def make_rows(numbers):
    return pa.table(
        {"n": pa.array(numbers, pa.int64()), "name": pa.array(map("{:040}".format, numbers), pa.large_string())}
    )


def measure_memory(cursor):
    [(database_bytes,)] = cursor.execute("SELECT sum(memory_usage_bytes) FROM duckdb_memory()").fetchall()
    return database_bytes + pa.total_allocated_bytes()


def run(session, query, numbers):
    return session.run(query, [make_rows(numbers)] * 2, TYPES, StatementLimits(is_per_vector=True))


@pytest.mark.extended
@pytest.mark.parametrize("query", QUERIES)
def test_cached_plan_gives_the_rows_of_a_new_one(query, session, database, monkeypatch):
    batches = [range(10), range(100, 2_600), range(0), range(50, 5, -1), range(900, 920)]
    expected = [run(DuckDBSession(database.cursor(), 0), query, numbers) for numbers in batches]
    run(session, query, range(3))
    if query in PLANNED_ONCE:
        monkeypatch.setattr(sessions._Slot, "__arrow_c_schema__", lambda _: pytest.fail("planned again"))
    assert [run(session, query, numbers) for numbers in batches] == expected


@pytest.mark.parametrize("query", QUERIES)
def test_plan_keeps_no_large_state(query, session, cursor):
    bytes_before = measure_memory(cursor)
    for row_count in (20_000, 50):
        run(session, query, range(row_count))
        assert measure_memory(cursor) - bytes_before < DATABASE_BYTES_PER_PLAN / 4


@pytest.mark.trial
@pytest.mark.parametrize(
    "template",
    [
        "SELECT {} FILTER (n % 5 > 0) AS result FROM __input0 GROUP BY ROLLUP (n % 3)",
        "SELECT {} OVER (PARTITION BY n % 3) AS result FROM __input0",
        "SELECT {} OVER (ROWS UNBOUNDED PRECEDING) AS result FROM __input0",
        "SELECT {} OVER (PARTITION BY n % 3 ORDER BY n RANGE 9 PRECEDING EXCLUDE CURRENT ROW) AS result FROM __input0",
    ],
)
def test_every_aggregate_and_window_function_runs_repeatedly(template, session, database):
    functions = database.execute(
        "SELECT DISTINCT function_name, len(parameters) FROM duckdb_functions() "
        "WHERE function_type IN ('aggregate', 'window') AND function_name NOT LIKE 'reservoir%' ORDER BY ALL"
    ).fetchall()
    checked_count = 0
    bytes_before = measure_memory(database)
    for (name, arity), form in product(functions, ["{}", "DISTINCT {}", "{} ORDER BY name DESC"]):
        query = template.format(f"{name}({form.format(', '.join(['n', '1', '2'][:arity]))})")
        try:
            expected = run(session, query, range(20)).to_pylist()
        except (*BINDING_ERRORS, duckdb.CatalogException, duckdb.InvalidInputException, duckdb.DataError):
            continue
        run(session, query, range(50, 90))
        assert repr(run(session, query, range(20)).to_pylist()) == repr(expected), query
        assert measure_memory(database) - bytes_before < CAPACITY * DATABASE_BYTES_PER_PLAN / 4, query
        checked_count += 1
    assert checked_count > 100


def test_least_recently_used_plan_is_dropped(session, cursor):
    for constant in (101, 102, 103, 101, 104):
        run(session, f"SELECT n FROM __input0 LIMIT {constant}", range(1))
    statements = cursor.execute("SELECT statement FROM duckdb_prepared_statements()").fetchall()
    assert sorted(statement.split()[-1] for (statement,) in statements) == ["101", "103", "104"]


def test_statement_runs_again_after_an_error(session):
    query = "SELECT sum(n::TINYINT)::BIGINT AS total FROM __input0 GROUP BY name[1]"
    with pytest.raises(duckdb.ConversionException):
        run(session, query, range(200))
    assert run(session, query, range(4)).to_pylist() == [{"total": 6}]


def test_large_constant_counts_at_each_execution(session):
    query = "SELECT len(repeat('x', 1000000) || name) AS n FROM __input0"
    for _ in range(2):
        assert len(session.run(query, [make_rows(range(1))], TYPES, DEFAULT_LIMITS)) == 1
        with pytest.raises(LimitExceededError):
            session.run(query, [make_rows(range(100))], TYPES, DEFAULT_LIMITS)


def test_prepared_statement_has_the_batches_of_a_relation(cursor):
    query = f"FROM range({RESULT_BATCH_ROWS + 1})"
    cursor.execute(f"PREPARE numbers AS {query}")
    assert fetch_table(cursor, "EXECUTE numbers").to_batches() == cursor.sql(query).to_arrow_table().to_batches()
