"""The MySQL port over tables in memory, and a real MariaDB server to compare it with."""

import asyncio
import getpass
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager

import pymysql
import pytest

from fluvial.base.web.keys import Grant
from fluvial.serving.api.mysql.server import mysql_server
from fluvial.settings import ApiSettings
from support.ports import PORTS
from support.sql_tables import sql_api
from support.waiting import until

# As long as a real one, which is longer than the challenge that masks it.
KEY = "flv_0123abcd_" + "aB3-_xY9" * 5 + "end"
GRANTS = {
    KEY: Grant("analysts", tables=("all-views", "table:meters")),
    "key-of-a": Grant("tenant", prefix="a/", tables=("all-views",)),
    "key-of-a-device": Grant("device", topics=("iot.readings",)),
}
ENDLESS = "SELECT sum(hash(a.range, b.range) % 2) FROM range(10000000) a, range(10000000) b"


@contextmanager
def serving(database, store, grants, **settings):
    """Provide the port of a server in another thread."""
    with ThreadPoolExecutor(2) as pool, serving_api(sql_api(database, store, grants, pool), **settings) as port:
        yield port


@contextmanager
def serving_api(api, **settings):
    """Like `serving`, for any API."""
    loop, stack = asyncio.new_event_loop(), AsyncExitStack()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        server = mysql_server(api, api.sql, ApiSettings(**{"mysql_url": "mysql://127.0.0.1:0"} | settings))
        yield asyncio.run_coroutine_threadsafe(stack.enter_async_context(server), loop).result()
    finally:
        asyncio.run_coroutine_threadsafe(stack.aclose(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def connect(port, password=KEY, **options):
    return pymysql.connect(host="127.0.0.1", port=port, user="anyone", password=password, **options)


def fetch(connection, statement, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return list(cursor.fetchall())


@contextmanager
def mariadb_server(folder):
    """Provide a connection to a new server, with the modes and the collation that fluvial has."""
    program = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
    if program is None:
        pytest.skip("needs the server mariadbd: apt install mariadb-server-core")
    port = PORTS.pick()
    command = [
        program, "--no-defaults", f"--datadir={folder}", "--socket=socket", "--bind-address=127.0.0.1", f"--port={port}",
        f"--user={getpass.getuser()}", "--skip-grant-tables", "--skip-innodb", "--default-storage-engine=MyISAM",
        f"--secure-file-priv={folder}", "--default-time-zone=+00:00", "--div-precision-increment=12",
        "--sql-mode=ANSI_QUOTES,PIPES_AS_CONCAT,NO_BACKSLASH_ESCAPES",
    ]  # fmt: skip

    def try_to_connect():
        assert server.poll() is None, "mariadbd has ended"
        try:
            return connect(port, "", collation="utf8mb4_nopad_bin")
        except pymysql.OperationalError:
            return None

    with subprocess.Popen(command) as server:
        try:
            with until(try_to_connect, 60, "MariaDB accepts connections") as connection:
                fetch(connection, "CREATE DATABASE fluvial COLLATE utf8mb4_nopad_bin")
                connection.select_db("fluvial")
                yield connection
        finally:
            server.kill()
