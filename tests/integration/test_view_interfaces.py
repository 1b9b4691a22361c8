"""The rows that workers compute for views, through commands, library, API, MySQL protocol, archives and page."""

import asyncio
import json
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import httpx
import pytest
from playwright.sync_api import expect

from fluvial import Fluvial
from support import mysql
from support.chromium import chromium
from support.ports import PORTS
from support.settings import configured
from support.view_deployments import DEFAULT_PARTITIONS, deployed_views

__all__ = ["chromium"]
pytestmark = [pytest.mark.integration, pytest.mark.extended]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
DECLARATIONS = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR, price DECIMAL(8, 2))
WITH (key = 'shop', time = 'event_time', identity = 'shop, event_time');

CREATE MATERIALIZED VIEW shop_hour AS
SELECT shop, date_trunc('hour', event_time) AS "timestamp", sum(price) AS revenue, count(*) AS final
FROM sales GROUP BY ALL;

CREATE MATERIALIZED VIEW rare AS SELECT item, sum(price) AS generation FROM sales GROUP BY ALL HAVING count(*) < 3;

CREATE MATERIALIZED VIEW undated AS
SELECT shop, if(item = 'tea', event_time::DATE, NULL) AS day, count(*) FROM sales GROUP BY ALL;

CREATE MATERIALIZED VIEW best AS
SELECT item, sum(price) AS revenue, max(event_time) AS sold FROM sales GROUP BY ALL ORDER BY revenue DESC, item LIMIT 3;

CREATE TABLE stock (id INTEGER PRIMARY KEY, shop VARCHAR, counted TIMESTAMPTZ, amount INTEGER);
CREATE MATERIALIZED VIEW in_stock WITH (key = 'shop') AS
SELECT shop, date_trunc('hour', counted) AS hour, id, sum(amount) AS amount FROM stock WHERE amount > 0 GROUP BY ALL;
"""


def sale(shop, hour, item):
    return {"shop": shop, "event_time": NOON + timedelta(hours=hour), "item": item, "price": hour + Decimal("0.10")}


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    folder = tmp_path_factory.mktemp("views")
    archive = str(folder / "archive")
    settings = configured(
        cluster_settings,
        cassandra={"results_archive": archive},
        sql={"events_archive": archive},
        api={"url": f"http://127.0.0.1:{PORTS.pick()}", "mysql_url": f"mysql://127.0.0.1:{PORTS.pick()}"},
    )
    with deployed_views(settings, folder, DECLARATIONS, partitions=DEFAULT_PARTITIONS) as views:
        views.publish("sales", [sale("a", 0, "tea"), sale("a", 1, None), sale("b", 2, "<b>jam")])
        views.catch_up()
        views.publish("sales", [sale("a", 2, "tea"), sale("a", 3, "tea"), sale("b", 4, None)])
        views.catch_up()
        yield views


@pytest.fixture(scope="module")
def api(views):
    with views.serving_api() as client:
        yield client


def csv_lines(views, *arguments):
    return sorted(views.commands.run(*arguments, "--format", "csv").out.splitlines()[1:])


def test_commands_and_library(views):
    assert csv_lines(views, "query", "rare") == ['"<b>jam",2.10', ",5.20"]
    assert csv_lines(views, "query", "shop_hour", "b", "--latest", "1") == ['"b","2024-03-30T16:00:00.000Z",4.10,1']
    local = ("--zone", "America/New_York", "--from", "2024-03-30", "--to", "2024-03-31")
    assert csv_lines(views, "query", "undated", "a", *local) == ['"a","2024-03-30",3']
    assert csv_lines(views, "series", "rare") == ['"(null)",,', '"<b>jam",,']
    assert csv_lines(views, "sql", "FROM undated WHERE shop = 'b'") == ['"b",,2']
    assert views.commands.run("plot", "shop_hour", "a", "--key", "b").out.count("revenue") == 2
    assert "count_star()" in views.commands.run("plot", "undated", "a").out
    assert "no time column" in views.commands.run("plot", "rare", code=1).err
    assert "no time column" in views.commands.run("query", "rare", "--from", "-1h", code=1).err

    async def query():
        async with Fluvial(settings=views.settings) as app:
            return await app.query("rare", None)

    assert asyncio.run(query()).to_pylist() == [{"item": None, "generation": Decimal("5.20")}]


def test_all_readers_have_the_order_and_the_time_of_a_view(views, api):
    def print_items(*arguments):
        return [
            json.loads(line)["item"] for line in views.commands.run(*arguments, "--format", "json").out.splitlines()
        ]

    def request_items(**parameters):
        page = api.get("/v1/query", params={"table": "best", "limit": 2, **parameters}).json()
        return [row["item"] for row in page["rows"]] + (
            request_items(**parameters | {"cursor": page["next"]}) if page["next"] else []
        )

    async def query_items():
        async with Fluvial(settings=views.settings) as app:
            return (await app.query("best"))["item"].to_pylist()

    by_revenue = ["tea", None, "<b>jam"]
    assert print_items("query", "best") == print_items("sql", "FROM best") == by_revenue
    assert request_items() == asyncio.run(query_items()) == by_revenue
    with mysql.connect(
        httpx.URL(views.settings.api.mysql_url).port, api.headers["Authorization"].split()[1]
    ) as connection:
        assert mysql.fetch(connection, "SELECT item FROM best LIMIT 2") == [("tea",), (None,)]

    assert print_items("query", "best", "--latest", "1") == [None]
    assert request_items(order="newest") == [None, "tea", "<b>jam"]
    assert request_items(**{"from": "2024-03-30T14:00:00Z", "to": "2024-03-30T16:00:00Z"}) == ["tea", "<b>jam"]
    assert api.get("/v1/query?table=rare&order=newest&limit=1").is_success

    [described] = [table for table in api.get("/v1/tables").json()["tables"] if table["name"] == "best"]
    assert (described["time"], described["needs_key"]) == ("sold", False)
    assert described["order"] == [
        {"column": "revenue", "is_descending": True},
        {"column": "item", "is_descending": False},
    ]


def test_all_readers_fill_the_gaps_of_a_view(views, api):
    begin, end = "2024-03-30T14:00:00Z", "2024-03-30T17:00:00Z"
    options = ("--from", begin, "--to", end, "--fill", "linear", "--columns", "revenue,filled")
    lines = csv_lines(views, "query", "shop_hour", "b", *options)
    assert [line.partition(",")[2] for line in lines] == ["2.10,false", "3.10,true", "4.10,false"]
    assert "needs the start" in views.commands.run("query", "shop_hour", "b", "--fill", "zero", code=1).err

    request = {"table": "shop_hour", "key": "b", "from": begin, "to": end, "fill": "zero", "step": "30m", "limit": 4}
    first = api.get("/v1/query", params=request).json()
    second = api.get("/v1/query", params=request | {"cursor": first["next"]}).json()
    assert [row["final"] for row in first["rows"] + second["rows"]] == [1, 0, 0, 0, 1, 0]
    assert "between two steps" in api.get("/v1/query", params=request | {"key": "a", "step": "2h"}).json()["detail"]
    assert api.get("/v1/query?table=shop_hour&key=b&fill=zero").status_code == 400

    statement = f"SELECT count(*) FROM fill_gaps('shop_hour', 'null') WHERE \"timestamp\" BETWEEN '{begin}' AND '{end}'"
    assert csv_lines(views, "sql", statement) == ["8"]


def test_archives_have_the_valid_rows_and_the_events(views):
    views.commands.run("archive", "--results", "rare", "--results", "shop_hour", "--results", "undated")
    views.commands.run("archive", "sales", "--decoded", "--to", views.settings.sql.events_archive)
    for table in (
        "rare",
        "shop_hour WHERE shop = 'a' AND \"timestamp\" > '2024-03-30 13:00'",
        "undated WHERE day > '2024-01-01'",
    ):
        assert csv_lines(views, "sql", f"FROM archived_{table}") == csv_lines(views, "sql", f"FROM {table}") != []
    statement = "SELECT price::VARCHAR, typeof(price) FROM events_sales WHERE event_time > '2024-03-30 15:00'"
    assert csv_lines(views, "sql", statement) == ['"4.10","DECIMAL(8,2)"']


def test_the_api_and_the_mysql_protocol(views, api):
    first = api.get("/v1/query?table=rare&limit=1").json()
    second = api.get("/v1/query", params={"table": "rare", "limit": 1, "cursor": first["next"]}).json()
    assert sorted(row["generation"] for row in first["rows"] + second["rows"]) == [2.1, 5.2]
    assert second["next"] is None
    (series,) = api.get("/v1/query?table=shop_hour&key=a&format=columns").json()["series"]
    assert series["columns"]["timestamp"][0] == NOON.timestamp() * 1000
    with mysql.connect(
        httpx.URL(views.settings.api.mysql_url).port, api.headers["Authorization"].split()[1]
    ) as connection:
        assert mysql.fetch(connection, "SELECT * FROM rare WHERE item IS NULL") == [(None, Decimal("5.20"))]
        assert mysql.fetch(connection, "SHOW COLUMNS FROM rare")[1][:2] == ("generation", "decimal(38,2)")


@pytest.mark.parametrize("keys", ["", "&key=tea&key=(null)"])
def test_live_rows_and_deletions_add_up_to_the_table(api, keys):
    rows = {}
    deleted = []
    with api.stream("GET", f"/v1/live?table=rare{keys}", headers={"Last-Event-ID": "0:0"}) as response:
        lines = response.iter_lines()
        for line in iter(lines.__next__, "event: ping"):
            if line.startswith("event: "):
                row = json.loads(next(lines).removeprefix("data: "))
                if line == "event: row":
                    rows[row["fluvial_row"]] = row["generation"]
                else:
                    deleted.append(row["item"])
                    rows.pop(row["fluvial_row"], None)
    stored = api.get(f"/v1/query?table=rare{keys}&columns=generation,fluvial_row").json()["rows"]
    assert rows == {row["fluvial_row"]: row["generation"] for row in stored}
    assert set(deleted) == {"tea"}


def read_events(lines):
    for line in lines:
        if line.startswith("event: "):
            yield line.removeprefix("event: "), json.loads(next(lines).removeprefix("data: "))


def test_snapshot_and_changes_have_what_the_sink_has_not_written(views, api):
    stock = {}

    def count_stock(amounts):
        rows = [
            {"id": id_, "shop": "ab"[id_ % 2], "counted": NOON + timedelta(days=id_), "amount": amount}
            for id_, amount in amounts.items()
        ]
        views.publish("stock", rows)
        stock.update(amounts)

    def follow_stock(keys, shops, changes):
        def is_current():
            expected = [(id_, amount) for id_, amount in stock.items() if amount and "ab"[id_ % 2] in shops]
            return sorted(rows.values()) == sorted(expected)

        rows = {}
        deadline = time.monotonic() + 180
        is_ready = False
        with api.stream("GET", f"/v1/live?table=in_stock&snapshot=true{keys}") as response:
            for kind, row in read_events(response.iter_lines()):
                assert kind in ("snapshot", "row", "ready", "delete", "ping"), row
                assert time.monotonic() < deadline, rows
                if kind == "row":
                    rows[row["fluvial_row"]] = row["id"], row["amount"]
                elif kind == "delete":
                    del rows[row["fluvial_row"]]
                elif kind == "ready":
                    assert is_current()
                    is_ready = True
                    count_stock(changes)
                if is_ready and is_current():
                    break

    count_stock(dict.fromkeys(range(8), 1))
    views.catch_up()
    with views.commands.started("worker"):
        follow_stock("", "ab", {0: 0, 1: 0, 2: 5, 3: 5, 8: 2, 9: 2})
        follow_stock("&key=b", "b", {1: 7, 5: 0, 7: 3})
        follow_stock("", "ab", {4: 0})
    assert views.read("in_stock")["amount"].to_pylist() == [1] * 8


# It comes last: Playwright keeps an event loop until the module ends, in which no other test could publish.
def test_the_page_shows_sql_rows_charts_and_graph(api, chromium):
    with chromium.new_context(
        base_url=str(api.base_url), extra_http_headers={"Authorization": api.headers["Authorization"]}
    ) as context:
        page = context.new_page()
        errors = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.goto("/")
        expect(page.get_by_label("SQL of the view")).to_contain_text("sum(price) AS revenue")
        expect(page.locator(".titleline .tags")).to_contain_text("not running")
        expect(page.locator(".plan li").first).to_contain_text("read ")
        expect(page.locator(".result tbody tr")).to_have_count(6)
        expect(page.locator("canvas")).to_have_count(2)
        page.get_by_label("Zoom in").click()
        expect(page.locator(".result tbody tr")).to_have_count(3)
        page.locator("select[name=table]").select_option("rare")
        expect(page.locator(".bars")).to_contain_text("<b>jam")
        expect(page.locator(".titleline .live")).to_have_text("Live")
        page.locator("nav a", has_text="Status").click()
        expect(page.locator(".node.view")).to_have_count(5)
    assert errors == []
