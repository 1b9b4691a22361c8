"""Retries, parts and conflicts on real servers, with two gateways, and through the operations that rewrite a table."""

import json
import shutil
import time
from contextlib import ExitStack, closing
from datetime import timedelta

import httpx
import pytest

from fluvial.client import Client
from support.gateway_process import GatewayProcess
from support.horizons import set_horizon
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE coins (meter VARCHAR NOT NULL, time TIMESTAMPTZ NOT NULL, cents INTEGER)
WITH (key = 'meter', time = 'time', missing_time = 'received', retention = '30 days');
CREATE TABLE readings (meter VARCHAR NOT NULL, time TIMESTAMPTZ NOT NULL, litres BIGINT)
WITH (key = 'meter', time = 'time', identity = 'meter, time');
CREATE TABLE plugs (plug VARCHAR PRIMARY KEY, time TIMESTAMPTZ NOT NULL, watts INTEGER, is_on BOOLEAN) WITH (version = 'time');
CREATE TABLE prices (item VARCHAR PRIMARY KEY, cents INTEGER);
CREATE MATERIALIZED VIEW paid AS SELECT count(*) AS n, sum(cents)::BIGINT AS cents FROM coins;
CREATE MATERIALIZED VIEW load AS SELECT sum(watts)::BIGINT AS watts FROM plugs WHERE is_on;
"""
OBSOLETE_TABLE = "CREATE TABLE obsolete (n INTEGER);"
METERS = [f"m{number}" for number in range(10)]
NOW = int(time.time()) - 60


def select(views, statement):
    return [
        tuple(json.loads(line).values())
        for line in views.commands.run("sql", statement, "--format", "json").out.splitlines()
    ]


def start_gateway(views, stack, name):
    (views.commands.folder / name).mkdir()
    gateway = stack.enter_context(
        closing(GatewayProcess(views.settings, views.commands.folder / name, FLUVIAL_GATEWAY__AUTH="none"))
    )
    gateway.start()
    return gateway.http_url


def write_points(url, table, lines):
    return httpx.post(f"{url}/api/v2/write?bucket={table}&precision=s", content="\n".join(lines), timeout=60)


def send_coins(url, folder, batch_events):
    """Send the same 30 coins of one cent: with an idempotency key, from Telegraf, and from a client's buffer."""
    coins = [{"meter": meter, "cents": 1} for meter in METERS]
    httpx.post(
        f"{url}/v1/topics/coins/events", json=coins, headers={"Idempotency-Key": "one"}, timeout=60
    ).raise_for_status()
    write_points(url, "coins", [f"coins,meter={meter} cents=1i {NOW}" for meter in METERS]).raise_for_status()
    if not (folder / "unsent.db").exists():
        with closing(Client("http://127.0.0.1:1", key="none", topic="coins", buffer=folder / "unsent.db")) as client:
            client.send(*coins)
    buffer = shutil.copy(folder / "unsent.db", folder / f"buffer-{batch_events}.db")
    with Client(url, key="none", topic="coins", buffer=buffer, batch_events=batch_events, batch_seconds=0) as client:
        assert client.flush(60)
        assert not client.rejected()


def set_price(url, cents, key=None):
    headers = {"Idempotency-Key": key} if key else {}
    httpx.post(
        f"{url}/v1/topics/prices/events", json={"item": "tea", "cents": cents}, headers=headers, timeout=60
    ).raise_for_status()


def test_each_value_counts_once_or_is_a_dead_letter(cluster_settings, tmp_path):
    with (
        deployed_views(cluster_settings, tmp_path, SQL + OBSOLETE_TABLE, partitions=DEFAULT_PARTITIONS) as views,
        ExitStack() as stack,
    ):
        run = views.commands.run
        first, second = (start_gateway(views, stack, name) for name in ("first", "second"))
        send_coins(first, tmp_path, batch_events=10)
        send_coins(second, tmp_path, batch_events=3)
        write_points(first, "plugs", [f"plugs,plug={meter} watts=5i {NOW}" for meter in METERS]).raise_for_status()
        for cents, key in ((1, None), (2, "two"), (3, "three")):
            set_price(first, cents, key)
        views.catch_up()
        assert views.read("paid").to_pylist() == [{"n": 30, "cents": 30}]

        # The first attempts are now only in the stored table, which moves to other tasks and gets another type.
        run("archive", "coins", "--to", "archive")
        views.expire([views.catalog.tables["coins"].topic])
        views.commands.environment = {**views.commands.environment, "FLUVIAL_WORKER__PARALLELISM": "3"}
        stack.enter_context(views.commands.started("run"))
        run("apply", "--yes")
        send_coins(first, tmp_path, batch_events=4)
        edited = SQL.replace("cents INTEGER", "cents BIGINT").replace("watts INTEGER", "watts BIGINT")
        copy = "CREATE TABLE copies (meter VARCHAR NOT NULL, time TIMESTAMPTZ NOT NULL, cents BIGINT) WITH (key = 'meter');"
        (tmp_path / "views.sql").write_text(edited + copy)
        run(
            "apply",
            "--yes",
            "--drop-removed",
            "--accept-data-loss",
            "--rebuild",
            "table:coins",
            "--rebuild",
            "table:plugs",
        )
        until(
            lambda: httpx.post(f"{second}/v1/topics/obsolete/events", json={"n": 1}, timeout=60).status_code == 404, 60
        )
        send_coins(second, tmp_path, batch_events=7)
        set_price(second, 2, "two")
        assert select(views, "FROM prices") == [("tea", 3)]
        late_parts = [f"plugs,plug={meter} is_on=true,watts=9i {NOW - 1}" for meter in METERS]
        write_points(second, "plugs", late_parts).raise_for_status()
        run("sql", "--wait", "FROM paid, load")
        assert views.read("paid").to_pylist() == [{"n": 30, "cents": 30}]
        assert views.read("load").to_pylist() == [{"watts": 50}]
        run("import", "copies", f"archive/topic={views.catalog.tables['coins'].topic}")
        assert select(views, "SELECT count(*) FROM copies") == [(30,)]

        # A corrected import says that it changes nothing, and its dead letters can replace the wrong events.
        for litres, code in ((111, 0), (111, 0), (222, 3)):
            (tmp_path / "water.csv").write_text(f"meter,time,litres\nm1,{NOW},{litres}\nm2,{NOW},7\n")
            imported = run("import", "readings", "water.csv", code=code)
        assert "readings refuses 1 of the events" in imported.out
        assert (
            "but other values in litres"
            in run(
                "sql", "INSERT INTO readings FROM readings SELECT * REPLACE (8 AS litres) WHERE meter = 'm2'", code=1
            ).err
        )
        until(lambda: run("dead-letters", "list", "readings").out.count("Conflict") > 0, 60)
        until(lambda: "2 dead letters" in run("status", code=None).out.replace("open ", ""), 60)
        run("sql", "--wait", "--accept-data-loss", "DELETE FROM readings")
        run("dead-letters", "redrive", "readings", "--error", "Conflict", "--yes")
        assert select(views, "SELECT litres FROM readings ORDER BY meter") == [(222,), (8,)]
        run("audit", "--recompute")

        set_horizon(views, "coins", timedelta(days=30))
        until(
            lambda: "expired" in write_points(first, "coins", [f"coins,meter=m1 cents=0i {NOW - 40 * 86_400}"]).text, 60
        )
