"""Real clients of the MySQL protocol: PyMySQL, SQLAlchemy, the command-line client and JDBC."""

import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime
from pathlib import Path

import pymysql
import pytest
import sqlalchemy
from pymysql.constants import COMMAND, FIELD_TYPE

from fluvial.errors import SettingsError
from fluvial.operations.cluster.artifacts import read_lock
from support import java_programs
from support.gateway_endpoints import Authority
from support.mysql import ENDLESS, GRANTS, KEY, connect, fetch, serving
from support.sql_tables import TABLES
from support.waiting import until

SUPPORT = Path(java_programs.__file__).parent
ALL_TABLES = sorted([*TABLES, "meters", "series"])
BY_SENSOR = (
    "SELECT sensor_id, window_start, count, final FROM sensor_hour WHERE sensor_id = ? AND metric = 'heat' ORDER BY 2"
)


@pytest.fixture(scope="module")
def port(database, shared_store):
    with serving(database, shared_store, GRANTS) as port:
        yield port


@pytest.fixture(scope="module")
def secured(database, shared_store, tmp_path_factory):
    authority = Authority(tmp_path_factory.mktemp("tls"))
    certificate, key = authority.signed("api")
    with serving(database, shared_store, GRANTS, tls_cert=certificate, tls_key=key) as port:
        yield port, authority.ca


@pytest.fixture
def client(port):
    with connect(port) as connection:
        yield connection


@pytest.fixture
def first_row(store):
    rows = (row for row in store.rows["sensor_hour"] if (row["sensor_id"], row["metric"]) == ("b'1", "heat"))
    return min(rows, key=lambda row: row["window_start"])


def test_types(client):
    statement = """SELECT 'ä', 1, 0.5, true, NULL, 'nan'::DOUBLE, DATE '2026-03-01', TIMESTAMPTZ '2026-03-01 12:00:00.25Z',
        ['a'], INTERVAL 1 DAY, repeat('x', 300)"""
    assert fetch(client, statement) == [
        (
            "ä",
            1,
            0.5,
            1,
            None,
            None,
            date(2026, 3, 1),
            datetime(2026, 3, 1, 12, 0, 0, 250_000),
            '["a"]',
            "1 day",
            "x" * 300,
        )
    ]
    assert fetch(client, "FROM range(5000)") == [(n,) for n in range(5_000)]
    assert fetch(client, "FROM sensor_hour WHERE false") == []


@pytest.mark.parametrize(
    ("text", "precision", "scale"),
    [("19.90", 8, 2), ("-0.05", 2, 2), ("0.0000000001", 18, 10), ("0.00000000", 9, 8), ("9" * 38, 38, 0)],
)
def test_a_decimal_has_its_scale_and_all_digits(port, text, precision, scale):
    statement = f"SELECT CAST('{text}' AS DECIMAL({precision}, {scale})) AS price UNION ALL SELECT NULL ORDER BY 1"
    with connect(port, conv=pymysql.converters.encoders) as unconverted, unconverted.cursor() as cursor:
        cursor.execute(statement)
        assert cursor.fetchall() == ((None,), (text,))
        [(_, code, _, length, _, decimals, _)] = cursor.description
    assert (code, length, decimals) == (FIELD_TYPE.NEWDECIMAL, precision + 1 + bool(scale), scale)


def test_statements_of_duckdb_keep_their_meaning(client):
    assert fetch(
        client, """SELECT 'a' || 'b', [7, 8][1], 7 // 2, dayofweek(DATE '2026-03-01'), "x", '@@' FROM (SELECT 1 x)"""
    ) == [("ab", 7, 3, 0, 1, "@@")]


@pytest.mark.parametrize("text", ["b'1", "back\\slash\\", "\\' OR true --", 'a"`b\n'])
def test_parameters_stay_values_in_both_dialects(client, text):
    assert fetch(client, "SELECT %s", text) == fetch(client, "SELECT %s AS `value`", text) == [(text,)]
    assert fetch(client, f"SELECT x'{text.encode().hex()}', 'x''41'''") == [(text, "x'41'")]


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        # What Grafana's macros and Superset's time grains expand to.
        ("UNIX_TIMESTAMP(t) DIV 3600 * 3600", 1_778_763_600),
        ("t BETWEEN FROM_UNIXTIME(1778763600) AND FROM_UNIXTIME(1778767200)", 1),
        ("t >= STR_TO_DATE('2026-05-14 13:14:15.000000', '%Y-%m-%d %H:%i:%s.%f')", 1),
        (
            "DATE_ADD(DATE(t), INTERVAL (HOUR(t)*60*60 + MINUTE(t)*60 + SECOND(t)) SECOND)",
            datetime(2026, 5, 14, 13, 14, 15),
        ),
        ("DATE_ADD(DATE(t), INTERVAL HOUR(t) HOUR)", datetime(2026, 5, 14, 13)),
        ("DATE(DATE_SUB(t, INTERVAL DAYOFWEEK(t) - 1 DAY))", date(2026, 5, 10)),
        ("DATE(DATE_SUB(t, INTERVAL DAYOFWEEK(DATE_SUB(t, INTERVAL 1 DAY)) - 1 DAY))", date(2026, 5, 11)),
        ("DATE(DATE_SUB(t, INTERVAL DAYOFMONTH(t) - 1 DAY))", date(2026, 5, 1)),
        ("DATE(DATE_SUB(t, INTERVAL DAYOFYEAR(t) - 1 DAY))", date(2026, 1, 1)),
        ("MAKEDATE(YEAR(t), 1) + INTERVAL QUARTER(t) QUARTER - INTERVAL 1 QUARTER", datetime(2026, 4, 1)),
        ("DATE_FORMAT(t, '%Y-%m-%d %H:%i')", "2026-05-14 13:14"),
    ],
)
def test_expressions_of_mysql_are_translated(client, expression, value):
    assert fetch(
        client, f"SELECT {expression} FROM (SELECT CAST('2026-05-14 13:14:15Z' AS TIMESTAMPTZ) AS t) AS s"
    ) == [(value,)]


def test_translated_conditions_reach_the_store(client, store):
    fetch(
        client,
        "SELECT `mean` FROM fluvial.sensor_minute WHERE sensor_id = 'a/1' AND metric = 'heat' AND window_start >= "
        "STR_TO_DATE('2026-03-29 00:00:00.000000', '%Y-%m-%d %H:%i:%s.%f') AND window_start < FROM_UNIXTIME(1774828800)",
    )
    assert store.partitions == [("sensor_minute", "a/1", "heat", date(2026, 3, 29))]


def test_the_session_has_a_zone_and_a_limit(client):
    statement = "SELECT min(window_start) FROM meter_day"
    assert fetch(client, statement) == [(datetime(2026, 3, 27),)]
    fetch(client, "SET time_zone = 'UTC'")
    assert fetch(client, statement) == [(datetime(2026, 3, 26, 23),)]
    for zone, hour in (("Europe/Berlin", 0), ("+03:00", 2)):
        fetch(client, "SET time_zone = %s", zone)
        assert fetch(client, statement) == [(datetime(2026, 3, 27, hour),)]
    with pytest.raises(pymysql.Error, match="unknown time zone"):
        fetch(client, "SET max_read = 5, time_zone = 'Mars'")
    assert fetch(client, "SELECT @@time_zone, @@max_read, DATABASE()") == [("+03:00", None, "fluvial")]
    fetch(client, "SET max_read = 5")
    with pytest.raises(pymysql.Error, match=r"would read about .* allow it with SET max_read = \d+"):
        fetch(client, "SELECT count(*) FROM sensor_minute WHERE window_start > '2026-01-01'")


# The variables that drivers and tools read when they connect.
VARIABLES_BY_CLIENT = {
    "Rust": "socket max_allowed_packet wait_timeout",
    "Connector/J": "auto_increment_increment character_set_client character_set_connection character_set_results "
    "character_set_server collation_server collation_connection init_connect interactive_timeout language license "
    "lower_case_table_names net_buffer_length net_write_timeout performance_schema have_query_cache query_cache_size "
    "query_cache_type sql_mode system_time_zone time_zone transaction_isolation tx_isolation transaction_read_only tx_read_only",
    "Django": "sql_mode default_storage_engine sql_auto_is_null lower_case_table_names",
    "shells and proxies": "version version_comment character_set_database hostname server_id read_only",
}


@pytest.mark.parametrize("names", VARIABLES_BY_CLIENT.values(), ids=VARIABLES_BY_CLIENT)
def test_variables_that_clients_read_have_values(client, names):
    [values] = fetch(client, "SELECT " + ", ".join(f"@@{name}" for name in names.split()))
    assert [name for name, value in zip(names.split(), values, strict=True) if value is None] == []


@pytest.mark.parametrize(
    "statement",
    [
        "SET sql_mode=(SELECT CONCAT(@@sql_mode, ',PIPES_AS_CONCAT')),time_zone='+00:00',NAMES utf8mb4 COLLATE utf8mb4_bin",
        "SET NAMES utf8mb4, @@SESSION.sql_mode = CONCAT(@@sql_mode, ',STRICT_ALL_TABLES'), @@SESSION.wait_timeout = 2147483",
        "SET sql_safe_updates=1, sql_select_limit=1000",
        "SET SESSION net_read_timeout=600, SESSION net_write_timeout=600",
        "SET SESSION tx_read_only=1",
        "SET character_set_results = NULL",
        "SET SQL_AUTO_IS_NULL = 0",
    ],
)
def test_variables_that_clients_set_are_accepted(client, statement):
    assert fetch(client, statement) == []


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("DELETE FROM sensor_hour", "can only read"),
        ("DELETE FROM `sensor_hour`", "can only read"),
        ("SELECT 1; SELECT 2", "2 statements"),
        ("SELECT @@version; SELECT 2", "2 statements"),
        ("SELECT `a` FROM read_csv('rows.csv')", "is not allowed"),
        ("SET memory_limit = '1TB'", "Unknown variable"),
        ("SET NAMES latin1", "must be utf8mb4"),
        ("SELECT maen FROM sensor_hour", 'line 1, column 8: Referenced column "maen"'),
        ("SELECT UNIX_TIMESTAMP(maen) DIV 60 FROM sensor_hour", 'as MySQL: Referenced column "maen"'),
        ("SELECT FROM WHERE", "syntax error"),
        ("USE other", "there is no database other"),
    ],
)
def test_the_guards_hold_and_errors_keep_the_connection(client, statement, message):
    with pytest.raises(pymysql.Error, match=message):
        fetch(client, statement)
    assert fetch(client, "SELECT 1") == [(1,)]


@pytest.mark.parametrize("password", ["", "wrong", "key-of-a-device"])
def test_only_keys_with_read_access_log_in(port, password):
    with pytest.raises(pymysql.OperationalError, match=r"1045.*the password is an API key"):
        connect(port, password)


def test_a_refused_client_gets_no_further_answers(port):
    with socket.create_connection(("127.0.0.1", port), timeout=30) as raw, raw.makefile("rb") as answers:
        answers.read(int.from_bytes(answers.read(4)[:3], "little"))
        capabilities = 0x200 | 0x8000 | 0x80000  # protocol 4.1, secure connection, plugins
        login = (
            capabilities.to_bytes(4, "little") + bytes(4) + b"\x2d" + bytes(23) + b"anyone\0\0caching_sha2_password\0"
        )
        raw.sendall(len(login).to_bytes(3, "little") + b"\1" + login)
        assert answers.read()[4:7] == b"\xff" + (1045).to_bytes(2, "little")  # and then the end of the connection


def test_a_prefix_and_a_revocation_apply(port, monkeypatch):
    with connect(port, "key-of-a") as tenant:
        assert fetch(tenant, "SELECT DISTINCT `sensor_id` FROM sensor_hour ORDER BY 1") == [("a/1",), ("a/2",)]
        for listing in ("SHOW TABLES", "SELECT table_name FROM information_schema.columns"):
            assert {("sensor_hour",), ("site_day",)} & set(fetch(tenant, listing)) == {("sensor_hour",)}
        for statement in ("FROM site_day", "SHOW CREATE TABLE site_day", "DESCRIBE site_day"):
            with pytest.raises(pymysql.Error, match=r"no read access|there is no table"):
                fetch(tenant, statement)
        monkeypatch.delitem(GRANTS, "key-of-a")
        with pytest.raises(pymysql.Error, match="revoked"):
            fetch(tenant, "SELECT 1")


def test_a_key_can_only_cancel_its_own_statements(port, client, database):
    with ThreadPoolExecutor(1) as pool, connect(port) as same_key, connect(port, "key-of-a") as other_key:
        running = pool.submit(fetch, client, ENDLESS)
        until(lambda: bool(database._sandboxes._busy), 60, "the statement runs")
        with pytest.raises(pymysql.Error, match="has no connection"):
            fetch(other_key, f"KILL QUERY {client.thread_id()}")
        fetch(same_key, f"KILL QUERY {client.thread_id()}")
        with pytest.raises(pymysql.Error, match="cancelled"):
            running.result()
    until(lambda: not database._sandboxes._busy, 60, "the statement has ended")


def test_statements_are_not_prepared_on_the_server(client):
    client._execute_command(COMMAND.COM_STMT_PREPARE, "SELECT ?")
    with pytest.raises(pymysql.Error, match="let the driver insert parameters"):
        client._read_packet()


def test_with_a_certificate_tls_is_required(secured):
    port, ca = secured
    with connect(port, ssl_ca=str(ca), ssl_verify_cert=True) as connection:
        assert fetch(connection, "SELECT 1") == [(1,)]
    with pytest.raises(pymysql.OperationalError, match="requires TLS"):
        connect(port, ssl_disabled=True)


@pytest.mark.parametrize("auth", ["none", "keys"])
def test_other_addresses_than_loopback_need_keys_and_tls(database, store, auth):
    settings = {"mysql_url": "mysql://0.0.0.0:0", "auth": auth}
    with pytest.raises(SettingsError, match="needs API keys and TLS"), serving(database, store, None, **settings):
        pass


def test_without_keys_every_password_is_accepted(database, store):
    with serving(database, store, None) as port, connect(port, "") as connection:
        assert fetch(connection, "SELECT count(*) FROM meter_day") == [(5,)]


def test_sqlalchemy_lists_reflects_and_queries(port, first_row):
    engine = sqlalchemy.create_engine(f"mysql+pymysql://anyone:{KEY}@127.0.0.1:{port}/fluvial")
    try:
        inspector = sqlalchemy.inspect(engine)
        assert (inspector.get_schema_names(), sorted(inspector.get_table_names())) == (["fluvial"], ALL_TABLES)
        assert (inspector.has_table("sensor_hour"), inspector.has_table("nothing")) == (True, False)
        table = sqlalchemy.Table("sensor_hour", sqlalchemy.MetaData(), autoload_with=engine)
        assert [table.c[name].type.python_type for name in ("sensor_id", "window_start", "count")] == [
            str,
            datetime,
            int,
        ]
        start = first_row["window_start"].replace(tzinfo=None)
        where = (table.c.sensor_id == "b'1", table.c.metric == "heat", table.c.window_start >= start)
        with engine.connect() as connection:
            row = connection.execute(table.select().where(*where).order_by(table.c.window_start).limit(1)).one()
        assert (row.window_start, row._mapping["count"]) == (start, first_row["count"])
    finally:
        engine.dispose()


@pytest.mark.skipif(not shutil.which("mariadb"), reason="needs the command-line client mariadb")
def test_the_command_line_client(port, secured):
    statements = "SHOW TABLES; DESCRIBE meter_day; SELECT sum(used) FROM meter_day"
    for address in (
        [f"--port={port}"],
        ["--skip-ssl", f"--port={port}"],
        [f"--ssl-ca={secured[1]}", f"--port={secured[0]}"],
    ):
        command = ["mariadb", "--no-defaults", "-h127.0.0.1", "-uanyone", f"-p{KEY}", "-N", *address, "fluvial"]
        client = subprocess.run([*command, "-e", statements], capture_output=True, text=True, timeout=120, check=False)
        lines = client.stdout.splitlines()
        assert (lines[: len(ALL_TABLES)], lines[-1:], client.stderr) == (ALL_TABLES, ["15"], "")
        assert lines[len(ALL_TABLES) + 1].startswith("window_start\tdatetime")


@pytest.mark.slow
@pytest.mark.extended
def test_jdbc_lists_tables_and_columns_and_queries(secured, first_row, tmp_path):
    driver = read_lock((SUPPORT / "jdbc.lock").read_text())["jdbc"]
    url = f"jdbc:mysql://127.0.0.1:{secured[0]}/fluvial?sslMode=REQUIRED"
    printed = java_programs.run_java(SUPPORT / "JdbcClient.java", driver, tmp_path, url, KEY, BY_SENSOR, "b'1")
    catalogs, tables, columns, keys, rows = printed.splitlines()
    assert (catalogs, tables, keys) == ("catalogs fluvial", " ".join(["tables", *ALL_TABLES]), "keys")
    assert columns.startswith("columns meter VARCHAR window_start DATETIME window_end DATETIME used DOUBLE final BIT")
    assert rows == f"rows b'1 {first_row['window_start']:%Y-%m-%dT%H:%M} {first_row['count']} true"
