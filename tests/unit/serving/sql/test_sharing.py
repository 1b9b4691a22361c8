"""One client cannot take the slots, the memory or the reads of the others, and leaves a trace in the log."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pymysql
import pytest
from pymysql.constants import COMMAND
from structlog.testing import capture_logs

from fluvial.base.web.access_log import observed_logins
from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from support.api import api_client
from support.mysql import ENDLESS, GRANTS, KEY, connect, fetch, serving
from support.sql_tables import memory_database, sql_api
from support.waiting import until


def test_an_abandoned_statement_stops_without_an_error_in_the_log(database, store, caplog):
    with serving(database, store, GRANTS) as port:
        with connect(port) as client:
            client._execute_command(COMMAND.COM_QUERY, ENDLESS)
            until(lambda: database._sandboxes._busy, 60, "the statement runs")
        until(lambda: not database._sandboxes._busy, 20, "the statement has ended")
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


def test_a_client_can_shorten_its_time_limit(database, store):
    with serving(database, store, GRANTS) as port, connect(port, read_timeout=20) as client:
        fetch(client, "SET max_execution_time = 100")
        with pytest.raises(pymysql.Error, match=r"time limit of 0\.1 s"):
            fetch(client, ENDLESS)


@pytest.mark.slow
async def test_a_key_has_a_share_of_the_slots_a_limited_wait_and_a_ceiling(store):
    with (
        memory_database(store, concurrency=2, wait_seconds=0.1, max_read_ceiling=5) as database,
        ThreadPoolExecutor(1) as pool,
    ):
        async with api_client(api_app(sql_api(database, store, GRANTS, pool))) as http:

            def post(key, sql, **more):
                return http.post("/v1/sql", json={"sql": sql, **more}, headers={"Authorization": f"Bearer {key}"})

            tasks = [asyncio.create_task(post("key-of-a", ENDLESS)) for _ in range(2)]
            [refused], [running] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            assert refused.result().status_code == 503
            assert (await post(KEY, "SELECT 1")).json()["rows"] == [[1]]
            running.cancel()
            await asyncio.wait([running])
            assert "allows at most 5" in (await post(KEY, "SELECT 1", max_read=6)).text
            refusal = (await post(KEY, "FROM sensor_minute")).json()
            assert "sql.max_read_ceiling" in refusal["next"]
            assert "estimate" not in refusal


@pytest.mark.extended
def test_unsent_results_have_one_budget(store):
    grants = {name: Grant(name, tables=("all-views",)) for name in "abc"}
    with (
        memory_database(store, memory_mb=64) as database,
        serving(database, store, grants) as port,
        ExitStack() as stack,
    ):

        def begin_reading(key):
            client = connect(port, key)
            stack.callback(client._force_close)
            client._execute_command(COMMAND.COM_QUERY, "SELECT repeat('x', 200) FROM range(250000)")
            client._read_packet()
            return client

        def try_to_read():
            with suppress(pymysql.Error):
                return begin_reading("c")

        first = begin_reading("a")
        with pytest.raises(pymysql.Error, match="results of the API key would exceed 64 MB"):
            begin_reading("a")
        begin_reading("b")
        with pytest.raises(pymysql.Error, match="results of all clients would exceed 128 MB"):
            begin_reading("c")
        first.close()
        until(try_to_read, 60, "the memory is free again")


def test_a_key_with_a_low_rate_can_connect(database, store):
    grants = {KEY: Grant("slow", tables=("all-views",), requests_per_second=2)}
    with serving(database, store, grants) as port, connect(port) as client:
        assert fetch(client, "SELECT 1") == [(1,)]


def test_logins_and_statements_are_logged_without_secrets(database, store, caplog):
    grants = SimpleNamespace(get=observed_logins(GRANTS.get, lambda: None))
    with capture_logs() as lines, serving(database, store, grants, access_log=True) as port:
        with pytest.raises(pymysql.Error):
            connect(port, "SECRET")
        with connect(port) as client:
            fetch(client, "SELECT 'SECRET'")
            with pytest.raises(pymysql.Error):
                fetch(client, "CREATE USER bob IDENTIFIED BY 'SECRET'")
    logged = [(line["key"], line["method"], line["status"]) for line in lines if line["method"] != "SET"]
    assert logged == [
        ("-", "LOGIN", 1045),
        ("analysts", "LOGIN", "ok"),
        ("analysts", "SELECT", "ok"),
        ("analysts", "QUERY", 1064),
    ]
    assert {line["client"] for line in lines} == {"127.0.0.1"}
    assert not any(secret in f"{lines}{caplog.text}" for secret in ("SECRET", KEY))
