"""Metered expressions have DuckDB's values, and fail before they build one that is too large."""

import pyarrow as pa
import pytest

from fluvial.stream_apps.plan.views.memory_meter import LimitExceededError, StatementLimits, enforce_limits
from fluvial.stream_apps.plan.views.metering import meter_query
from support.dataflows import reference_database

pytestmark = pytest.mark.extended
LIMITS = StatementLimits(value_bytes=1 << 20, iterations=100)
# Each exceeds the limit for this n.
EXPRESSIONS = {
    "list_sum(range(n))": 200_000,
    "try(len(range(n)))": 200_000,
    "n.range()": 200_000,
    "generate_series(n + 1, 0, -2)": 400_000,
    "range(DATE '2026-01-01', DATE '2026-01-01' + n, INTERVAL 1 HOUR)": 10_000,
    "len(generate_series(to_timestamp(0), to_timestamp(n), '1 second'))": 200_000,
    "(SELECT count(*) FROM range(n))": 200_000,
    "repeat(s, n)": 1_000_000,
    "repeat([NULL::INT], n)": 100_000,
    "repeat(encode(s), n)": 1_000_000,
    "lpad(s, n, 'é') || rpad(s, n, '-')": 400_000,
    "list_resize([s], n)": 100_000,
    "list_resize([s], n, repeat(s, n))": 1_000,
    "list_select([repeat(s, n)], repeat([1], n))": 1_000,
    "bitstring('1', n)::VARCHAR": 2_000_000,
    "equi_width_bins(0, 1000000000, n, false)": 200_000,
    "printf('%d%% %*d', 1, n, 1000000000)": 2_000_000,
    "printf('%' || n || 'd', 1000000000)": 2_000_000,
    "format('{{ {:{}}', 1000000000, n)": 2_000_000,
    "format('{1:{0}}', n, s)": 2_000_000,
    "format('{:' || n || '}', s)": 2_000_000,
    "replace(replace(repeat(s, n), 'a', repeat(s, n)), 'a', repeat(s, n))": 100,
    "regexp_replace(repeat(s, n), '.', repeat(s, n), 'g')": 1_000,
    r"regexp_replace(repeat(s, n), '.*', repeat('\0', n))": 1_000,
    "array_to_string(range(n), repeat('-', 1000))": 2_000,
    "[[x * y FOR y IN range(n)] FOR x IN range(n)]": 500,
    "list_transform(range(n), lambda x, i: repeat('-', 1000))": 2_000,
    "list_transform([range(n)], lambda l: list_transform(l, lambda x: l))": 500,
    "list_transform([repeat(s, n)], lambda t: list_filter(range(n), lambda x: (t || x) > 'a'))": 1_000,
    "list_reduce(range(n)::VARCHAR[], lambda a, b: a || a, s)": 22,
    "(WITH RECURSIVE r(i, t) AS (SELECT 0, s UNION ALL SELECT i + 1, t || t FROM r WHERE i < n) SELECT max(t) FROM r)": 22,
}


def compute(query, numbers):
    with reference_database().cursor() as cursor:
        cursor.register("events", pa.table({"n": pa.array(numbers, pa.int32()), "s": ["ab"] * len(numbers)}))
        with enforce_limits(LIMITS, len(numbers)):
            return cursor.sql(query).to_arrow_table()


@pytest.mark.parametrize(("expression", "too_many"), EXPRESSIONS.items())
def test_expression_keeps_its_value_up_to_the_limit(expression, too_many):
    query = f"SELECT {expression} AS value FROM events ORDER BY n"
    assert compute(meter_query(query), [1, None, 12]) == compute(query, [1, None, 12])
    with pytest.raises(LimitExceededError):
        compute(meter_query(query), [too_many])


@pytest.mark.parametrize("expression", ["range(n)", "lpad(s, 8000, '-')", "repeat('-', 8000) || s"])
def test_rows_count_together(expression):
    query = meter_query(f"SELECT {expression} FROM events")
    compute(query, [1_000] * 100)
    with pytest.raises(LimitExceededError):
        compute(query, [1_000] * 200)


def test_expression_near_the_limit_of_nesting_is_metered():
    query = f"SELECT len(range(n + 1)){' + n' * 78} AS value FROM events"
    assert compute(meter_query(query), [1]) == compute(query, [1])
    with pytest.raises(LimitExceededError):
        compute(meter_query(query), [200_000])


def test_reading_a_list_in_a_lambda_is_no_copy():
    query = "SELECT [l[i] / list_sum(l) FOR i IN l] FROM (SELECT range(n) AS l FROM events)"
    compute(meter_query(query), [2_000])


def test_ordinary_statement_stays_as_it_is():
    query = """SELECT replace(s, '&', ' and '), lpad(s, 8, '0'), printf('%05.2f', n), format('{}-{}', s, n),
        [lower(tag) FOR tag IN tags], array_to_string(tags, ', '), s -> 'a' FROM events"""
    assert meter_query(query) == query


@pytest.mark.parametrize(
    ("collection", "item"),
    [
        ("[repeat(s, n)]", "c[x] || x"),
        ("[repeat(s, n)]", "[list_max(c) FOR y IN [x]]"),
        ("[range(n)]", "c[1]"),
        ("MAP {1: repeat(s, n)}", "c[x]"),
        ("{'a': repeat(s, n)}", "(c).a || x"),
    ],
)
def test_copies_of_a_large_item_count_before_they_are_built(collection, item):
    query = f"SELECT [hash({item}) FOR x IN range(100)] FROM (SELECT {collection} AS c FROM events)"
    assert compute(meter_query(query), [1, None, 12]) == compute(query, [1, None, 12])
    with pytest.raises(LimitExceededError):
        compute(meter_query(query), [50_000])


@pytest.mark.parametrize(
    "query",
    [
        'SELECT "repeat(s, n)" FROM (SELECT repeat(s, n) FROM events)',
        "SELECT to_json(texts) FROM (SELECT repeat(s, n) FROM events) AS texts",
        "SELECT repeat(s, n), format('{:300}', *COLUMNS('s')) FROM events",
    ],
)
def test_names_of_columns_stay(query):
    assert compute(meter_query(query), [2]) == compute(query, [2])
    with pytest.raises(LimitExceededError):
        compute(meter_query(query), [1_000_000])


@pytest.mark.parametrize("value", ["s", "(n, s)", "to_json([s])", "[s]::VARCHAR[1]", "[s]::VARIANT", "MAP {1: [s]}"])
def test_lambda_can_index_any_type(value):
    query = f"SELECT [concat(c[1]::VARCHAR, x) FOR x IN [1]] FROM (SELECT {value} AS c FROM events)"
    assert compute(meter_query(query), [1]) == compute(query, [1])


def test_recursion_counts_iterations_and_not_rows():
    query = meter_query("""WITH RECURSIVE r(i) AS (SELECT n FROM events UNION ALL SELECT i - 1 FROM r WHERE i > 0)
        SELECT count(*) AS n FROM r""")
    assert compute(query, [49] * 5_000).to_pylist() == [{"n": 250_000}]
    with pytest.raises(LimitExceededError, match="more than 100 iterations"):
        compute(query, [200])
