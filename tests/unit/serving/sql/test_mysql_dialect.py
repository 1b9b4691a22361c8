"""A connection has one dialect. MySQL's is compared with a real MariaDB server."""

from datetime import date, datetime, time
from decimal import Decimal

import pymysql
import pytest
import sqlalchemy
from hypothesis import given, settings

from support.mysql import connect, fetch, mariadb_server, serving
from support.sql_tables import statements

SAMPLES = """(SELECT 1 AS id, TIMESTAMP '2025-12-27 13:04:05' AS t, 2.5e0 AS x, 7 AS n, 'ab,Äb,ab' AS s
    UNION ALL SELECT 2, TIMESTAMP '2024-02-29 00:00:00', -3.5e0, -2, ''
    UNION ALL SELECT 3, TIMESTAMP '2023-01-01 23:59:59', 0e0, 0, 'ä b '
    UNION ALL SELECT 4, TIMESTAMP '2024-01-31 12:00:00', 100.125e0, 2, 'Baab'
    UNION ALL SELECT 5, NULL, NULL, NULL, NULL) AS samples"""
UNITS = ("MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR")
EXPRESSIONS = [
    *(
        f"{u}(t), EXTRACT({u} FROM t), t + INTERVAL n {u}, TIMESTAMPADD({u}, n, t), TIMESTAMPDIFF({u}, t, '2024-02-29 12:00')"
        for u in UNITS
    ),
    "DAYOFWEEK(t), WEEKDAY(t), DAYOFYEAR(t), DAYOFMONTH(t), WEEKOFYEAR(t), YEARWEEK(t), DAYNAME(t), MONTHNAME(t)",
    "DAYOFWEEK('2025-12-27'), HOUR('10:11:12'), MINUTE('2025-12-27 10:11'), HOUR(DATE(t)), YEAR('2025-12-27')",
    "DATE(t), LAST_DAY(t), DATEDIFF(t, '2024-01-01 23:00'), TO_DAYS(t), FROM_DAYS(739000 + n), MAKEDATE(2024, n)",
    "DATE_SUB(DATE(t), INTERVAL WEEKDAY(t) DAY), ADDDATE(t, 3), SUBDATE(t, INTERVAL -1 MONTH), TIME_TO_SEC(t)",
    "t + INTERVAL 1.5 HOUR, t - INTERVAL 1.5 SECOND, DATE('2025-01-31' + INTERVAL 1 MONTH), ADDDATE(t, n)",
    "DATE(DATE_ADD(DATE_FORMAT(t, '%Y-%m-01'), INTERVAL 1 MONTH)), CONCAT(TIME(t)), TIMESTAMP(DATE(t))",
    "DATE_FORMAT(t, '%a %b %c %D %d %e %f %H %h %I %i %j %k %l %M %m %p %r %S %s %T %W %w %Y %y %% %%u %q')",
    "STR_TO_DATE('27.12.2025', '%d.%m.%Y'), STR_TO_DATE('May 1 2013 1:05 PM', '%M %e %Y %l:%i %p')",
    "UNIX_TIMESTAMP(t), FROM_UNIXTIME(n), FROM_UNIXTIME(1766840645, '%Y-%u %H:%i')",
    "CONVERT_TZ(t, '+00:00', '+02:00'), CONVERT_TZ(t, '-3:30', '+05:45'), CONVERT_TZ(t, @@time_zone, '+10:00')",
    "TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), NOW()), MICROSECOND(NOW()), CURDATE() = DATE(CURRENT_TIMESTAMP)",
    "UTC_DATE() = DATE(UTC_TIMESTAMP), LOCALTIME = NOW(), CURTIME() = TIME(NOW())",
    "x DIV 2, 7 DIV n, 0.3 DIV 0.1, 9007199254740993 DIV 1, 7 / n, 7 % n, MOD(x, 2), n MOD 3, (1 / n) IS NULL",
    "LOG(x), LOG(n, 8), LN(x) IS NULL, LOG2(x), LOG10(x), SQRT(x) IS NULL, ACOS(x) IS NULL, POW(x, 2), EXP(n)",
    "ROUND(x), ROUND(x, 2), ROUND(2.5), ROUND(25, -1), TRUNCATE(x, 1), CEIL(x), FLOOR(x), SIGN(x), ABS(n)",
    "ROUND(x, n), FORMAT(x * 1000, 1), FORMAT(1234.565, 2), ATAN(x, 2)",
    "GREATEST(n, 1), LEAST(x, n, 1), GREATEST(s, 'b'), GREATEST(1, NULL), FIELD(n, 2, 7), ELT(id, 'a', 'b')",
    "IF(n, 'y', 'n'), IFNULL(n, 1), NULLIF(n, 2), ISNULL(n), n <=> NULL, n > 0 XOR x > 3, !n, n && x, id ^ 3, id << 2",
    "(n > 0) + (x > 0), 10 * (s IS NULL), ~id, BIT_COUNT(n)",
    "CONCAT(s, 'a'), CONCAT('a', NULL), CONCAT(x, n > 0, t), CONCAT_WS('-', s, x), CONCAT(FROM_UNIXTIME(9)), s || 'a'",
    "LENGTH(s), CHAR_LENGTH(s), UPPER(s), LCASE(s), ASCII(s), ORD(s), REVERSE(s), HEX(s), MD5(s), SHA1(s)",
    "LEFT(s, n), RIGHT(s, n), SUBSTRING(s, n), SUBSTR(s, 2, n), MID(s, -9, 7), SUBSTRING_INDEX(s, ',', n)",
    "LPAD(id, n, '0'), RPAD(s, 3, 'xy'), REPEAT(s, n), REPLACE(s, 'a', ''), SPACE(n), STRCMP(s, 'a')",
    "LOCATE('b', s), LOCATE('b', s, 3), INSTR(s, 'b'), POSITION('b' IN s), INSERT('abc', 2, 1, s)",
    "TRIM(s), TRIM('ab' FROM s), TRIM(TRAILING 'ab' FROM s), TRIM(LEADING 'aB' FROM s), RTRIM(s)",
    "s LIKE 'a%', s REGEXP 'b,', s NOT RLIKE '^B', REGEXP_REPLACE(s, 'a', '-'), s COLLATE utf8mb4_general_ci = 'BAAB'",
    "CAST(x AS SIGNED), CAST('1.9' AS SIGNED), CAST(x AS CHAR), CAST(s AS CHAR(2)), CAST(1.6 AS DECIMAL), CONVERT(t, DATE)",
    "RANK() OVER (ORDER BY n), LAG(id) OVER (ORDER BY x DESC), ROUND(STDDEV(x) OVER (), 3), SUM(n) OVER (ORDER BY s)",
]
STATEMENTS = [
    "SELECT STDDEV(mean), VARIANCE(mean), STDDEV_SAMP(mean), AVG(count), SUM(mean > 0), AVG(mean > 0) FROM sensor_hour",
    "SELECT COUNT(DISTINCT metric, mean), GROUP_CONCAT(DISTINCT metric ORDER BY metric DESC SEPARATOR '|') FROM sensor_hour",
    "SELECT GROUP_CONCAT(metric, count ORDER BY mean, metric, count) FROM sensor_hour WHERE mean IS NOT NULL",
    "SELECT GROUP_CONCAT(DISTINCT count ORDER BY count) FROM sensor_hour",
    "SELECT BIT_OR(count), BIT_XOR(count), SUM(count) FROM sensor_hour WHERE count < 0",
    "SELECT mean FROM sensor_hour ORDER BY mean LIMIT 70",
    "SELECT `mean` FROM fluvial.sensor_hour ORDER BY 1 DESC LIMIT 50, 18446744073709551615",
    "SELECT DISTINCT sensor_id FROM sensor_hour ORDER BY sensor_id",
    "SELECT mean FROM sensor_hour UNION SELECT count FROM sensor_hour ORDER BY 1 LIMIT 5",
    "SELECT * FROM (SELECT metric, COUNT(*) FROM sensor_hour GROUP BY metric WITH ROLLUP) r ORDER BY 1 LIMIT 9",
    "SELECT COUNT(*) FROM sensor_hour WHERE DAYOFWEEK(window_start) IN (1, 7)",
    "SELECT YEARWEEK(window_start), ROUND(AVG(mean), 2) FROM sensor_hour GROUP BY YEARWEEK(window_start) ORDER BY 1",
    "SELECT DATE_FORMAT(window_start, '%Y-%u'), COUNT(*) FROM sensor_hour GROUP BY DATE_FORMAT(window_start, '%Y-%u') ORDER BY 1",
    "SELECT CONCAT(WEEKDAY(window_start), 'd') AS d, LOG(SUM(count)) FROM sensor_hour GROUP BY WEEKDAY(window_start) ORDER BY d",
    "SELECT HOUR(window_start) AS h, SUM(count) AS c FROM sensor_hour GROUP BY h HAVING ROUND(c) > 9 ORDER BY c, h",
    "SELECT DISTINCT DATE(window_start) FROM sensor_hour WHERE window_start >= TIMESTAMP '2026-03-30 00:00:00' ORDER BY 1",
    "SELECT '1' || '0', 'ab' LIKE 'a' || '%', 'a' || 'b' || 'c' = 'abc', 'b' BETWEEN 'a' || 'a' AND 'b' || 'b'",
    "SELECT LOG(100) FROM DUAL",
]
ONLY_DUCKDB = [
    "SELECT metric, median(mean), mode(1), arg_max(count, count), count(*) FROM sensor_hour GROUP BY ALL ORDER BY ALL",
    "SELECT date_trunc('week', window_start), time_bucket(INTERVAL '6 hours', window_start), window_start::DATE FROM fleet_hour",
    "SELECT date_diff('hour', window_start, window_end), datediff('day', window_start, window_end), "
    "hour(window_end - window_start) FROM meter_day",
    "SELECT strftime(window_start, '%M %u'), epoch(window_start), window_start AT TIME ZONE 'Asia/Tokyo' FROM meter_day",
    "SELECT * EXCLUDE (final) FROM meter_day QUALIFY row_number() OVER (ORDER BY used) = 2",
    "SELECT max(COLUMNS('used|final')), count(*) FILTER (used > 2), list(used ORDER BY used DESC) FROM meter_day",
    "SELECT used FROM fill_gaps('meter_day', 'previous', max_age := '2d') "
    "WHERE window_start BETWEEN '2026-03-27' AND '2026-04-01'",
    "PIVOT sensor_hour ON metric IN ('heat', 'rain') USING sum(count) GROUP BY sensor_id",
    "SELECT count(*) FROM sensor_hour ANTI JOIN sensor_latest USING (window_start)",
    "SELECT count(*) FROM meter_day POSITIONAL JOIN fleet_hour",
    "SELECT count(*) FROM sensor_hour WHERE sensor_id = 'a/1' COLLATE NOCASE",
    "SELECT used, meter FROM meter_day ORDER BY ALL DESC LIMIT 2",
    "SELECT DISTINCT ON (meter) used FROM meter_day ORDER BY meter, used DESC LIMIT 1",
    "SELECT median(used) FROM meter_day HAVING median(used) > 1",
    "SELECT string_agg(used, '-' ORDER BY used), max(used, 2) FROM meter_day",
    "SELECT column_name FROM (DESCRIBE meter_day)",
    "SUMMARIZE meter_day",
    "DESCRIBE SELECT used FROM meter_day",
    "SELECT used, #1\nFROM meter_day",
    "SELECT used --used\nFROM meter_day GROUP BY ALL",
    *(
        f"SELECT {expression}"
        for expression in (
            "[7, 8, 9][2:], [7, 8][-1], {'a': 1}.a, unnest([1, 2])",
            "length([1, 2])",
            "concat([1], [2])",
            "list_transform([1], lambda x: x + 1)",
            "[x + 1 FOR x IN [1]]",
            "2 ** 3",
            "2.5 ^ 2",
            "1_000",
            "'abc' ~ 'b'",
            "trim('abcba', 'ab')",
            "1.25::DECIMAL, '1.9'::BIGINT, 1e0::CHAR, 0.1::REAL, 300::INT8",
            "INTERVAL '1.5 hour', INTERVAL '1 day 2 hours', INTERVAL 2 DAYS",
            "format('{} a', 1), regexp_replace('aa', 'a', 'b', 'i'), regexp_extract('ab', '(a)b', 1), ('a').upper()",
            "date_add(DATE '2026-01-01', 3), extract(dow FROM DATE '2026-03-01')",
            "TIMESTAMP WITH TIME ZONE '2026-03-01 12:00+02'",
            """'{"a": [1]}'::JSON->'a'->>0""",
        )
    ),
]


@pytest.fixture(scope="module")
def port(database, shared_store):
    with serving(database, shared_store, None) as port:
        yield port


@pytest.fixture
def client(port):
    with connect(port, "", ssl_disabled=True) as connection:
        yield connection


@pytest.fixture(scope="module")
def mariadb(shared_store, tmp_path_factory):
    columns = {"sensor_id": "TEXT", "metric": "TEXT", "window_start": "TIMESTAMP", "count": "BIGINT", "mean": "DOUBLE"}
    with mariadb_server(tmp_path_factory.mktemp("mariadb")) as connection:
        fetch(connection, f"CREATE TABLE sensor_hour ({', '.join(map(' '.join, columns.items()))})")
        for row in shared_store.rows["sensor_hour"]:
            fetch(connection, "INSERT INTO sensor_hour VALUES (%s, %s, %s, %s, %s)", *map(row.get, columns))
        yield connection


def comparable(value):
    """Return a value without the documented differences of types."""
    if isinstance(value, float | Decimal):
        return round(float(value), 8)
    return value.date() if isinstance(value, datetime) and value.time() == time() else value


def assert_same(client, mariadb, statement):
    results = []
    for connection in (client, mariadb):
        fetch(connection, "SET time_zone = '+05:30'")
        results.append([list(map(comparable, row)) for row in fetch(connection, statement)])
    assert results[0] == results[1]
    assert fetch(client, "SHOW WARNINGS") == []


@pytest.mark.extended
@pytest.mark.parametrize("expressions", EXPRESSIONS)
def test_functions_equal_those_of_mariadb(client, mariadb, expressions):
    assert_same(client, mariadb, f"SELECT {expressions} FROM {SAMPLES} ORDER BY id")


@pytest.mark.slow
@pytest.mark.parametrize("statement", STATEMENTS)
def test_aggregates_and_orders_equal_those_of_mariadb(client, mariadb, statement):
    assert_same(client, mariadb, statement)


@pytest.mark.extended
def test_weeks_around_every_kind_of_new_year_equal_those_of_mariadb(client, mariadb):
    weeks = ", ".join(f"WEEK(d, {mode}), YEARWEEK(d, {mode})" for mode in range(8))
    statement = f"""WITH RECURSIVE numbers AS (SELECT 0 AS n UNION ALL SELECT n + 1 FROM numbers WHERE n < 28)
        SELECT WEEK(d), {weeks}, DATE_FORMAT(d, '%U %u %V %v %X %x %D')
        FROM (SELECT MAKEDATE(2000 + a.n, 352 + b.n) AS d FROM numbers a, numbers b) AS days ORDER BY d"""
    assert_same(client, mariadb, statement)


@pytest.mark.parametrize(
    "rest", ["meter_day LIMIT 1", "`meter_day` LIMIT 0, 1", "fluvial.meter_day LIMIT 1", "range(1) WHERE 1::INT = 1"]
)
def test_the_rest_of_a_statement_does_not_change_a_function(client, rest):
    day = "DATE '2025-12-27'"
    functions = f"dayofweek({day}), yearweek({day}), date({day} - INTERVAL (weekday({day})) DAY), concat('a', NULL)"
    assert fetch(client, f"SELECT {functions} FROM {rest}") == [(7, 202551, date(2025, 12, 22), None)]


def test_a_translated_column_is_named_as_it_was_written(client):
    with client.cursor() as cursor:
        cursor.execute("SELECT round(used, 1), `meter`, log(used) AS l FROM meter_day")
        assert [column[0] for column in cursor.description] == ["round(used, 1)", "meter", "l"]


def test_a_connection_can_switch_to_duckdb(client):
    fetch(client, "SET sql_dialect = 'DuckDB'")
    assert fetch(client, "SELECT log(100)") == [(2,)]
    assert fetch(client, "SELECT log(100), version() FROM information_schema.schemata") == [(2, "8.0.29")]
    with pytest.raises(pymysql.Error, match="syntax error"):
        fetch(client, "SELECT log(100) LIMIT 0, 1")
    with pytest.raises(pymysql.Error, match="must be 'mysql' or 'duckdb'"):
        fetch(client, "SET sql_dialect = 'oracle'")
    assert fetch(client, "SELECT @@sql_dialect") == [("duckdb",)]
    fetch(client, "SET sql_dialect = DEFAULT")
    assert fetch(client, "SELECT round(log(100), 1)") == [(4.6,)]


def test_a_statement_that_only_duckdb_can_read_has_a_warning(client):
    with client.cursor() as cursor:
        cursor.execute("SELECT 7 // 2")
        assert (cursor.fetchall(), cursor.warning_count) == (((3,),), 1)
    assert "SET sql_dialect = 'duckdb'" in client.show_warnings()[0][2]


def assert_same_in_both_dialects(client, statement):
    by_default = sorted(map(repr, fetch(client, statement)))
    fetch(client, "SET sql_dialect = 'duckdb'")
    assert by_default == sorted(map(repr, fetch(client, statement)))


@pytest.mark.extended
@pytest.mark.parametrize("statement", ONLY_DUCKDB)
def test_what_only_duckdb_has_needs_no_switch(client, statement):
    assert_same_in_both_dialects(client, statement)


@pytest.mark.extended
@settings(deadline=None)
@given(statement=statements())
def test_random_statements_of_duckdb_need_no_switch(port, statement):
    with connect(port, "", ssl_disabled=True) as client:
        assert_same_in_both_dialects(client, statement)


@pytest.mark.extended
@pytest.mark.parametrize("order", [("mean", "sensor_id", "metric", "window_start"), ("metric",)])
def test_paging_with_sqlalchemy_returns_each_row_once(port, store, order):
    table = sqlalchemy.table("sensor_hour", *map(sqlalchemy.column, ("sensor_id", "metric", "window_start", "mean")))
    select = table.select().order_by(*(table.c[name] for name in order))
    pages = [select.limit(40), select.limit(40).offset(40), select.limit(999).offset(80)]
    engine = sqlalchemy.create_engine(f"mysql+pymysql://anyone@127.0.0.1:{port}", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        rows = [row for page in pages for row in connection.execute(page)]
        assert len(rows) == len(set(rows)) == len(store.rows["sensor_hour"])
        assert list(connection.execute(select.offset(80))) == rows[80:]
