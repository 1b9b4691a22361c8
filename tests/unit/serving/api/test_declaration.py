"""GET /v1/declaration: which views stand in for each other, the graph, and what a restricted key learns."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from fluvial.serving.api.declaration import DeclarationAnswer, describe_declaration
from fluvial.settings import settings_from
from fluvial.stream_apps.plan.loading import load_catalog
from support.api import FakeReader, api_client, create_api

ENERGY = Path(__file__).parents[4] / "examples/energy/declaration.py"
MINUTES = """
CREATE TABLE rooms (room VARCHAR NOT NULL, celsius DOUBLE, lux DOUBLE, seen TIMESTAMPTZ NOT NULL)
WITH (key = 'room', time = 'seen');
CREATE MATERIALIZED VIEW minutes AS
SELECT room, window_start, count(*) AS n, sum(celsius) AS total, avg(celsius) AS mean, max(celsius) AS peak
FROM tumble(rooms, seen, INTERVAL 1 MINUTE) GROUP BY ALL;
"""
OF_EVENTS = "SELECT room, date_trunc('hour', seen) AS hour, {} AS x FROM rooms {} GROUP BY ALL"
OF_MINUTES = "SELECT room, date_trunc('hour', window_start) AS hour, {} AS x FROM minutes AS m {} GROUP BY ALL"


def describe(*declarations: Declaration, settings: dict | None = None) -> DeclarationAnswer:
    complete = settings_from({"worker.shipped": not declarations}, settings or {})
    return describe_declaration(complete, load_catalog(complete, declarations))


def series_of(declaration: DeclarationAnswer, name: str):
    return next(view.series for view in declaration.views if view.name == name)


@pytest.fixture(scope="module")
def shipped():
    return describe()


def edges_of(declaration: DeclarationAnswer) -> set[tuple[str, str]]:
    names = {node.id: node.name for node in declaration.graph}
    return {(names[edge.node], node.name) for node in declaration.graph for edge in node.inputs}


HOURS = {
    OF_EVENTS.format("round(avg(rooms.celsius), 1)", ""): "mean",
    OF_EVENTS.format("sum(celsius) / count(celsius)", ""): "mean",
    OF_MINUTES.format("sum(n)::BIGINT", ""): "n",
    OF_MINUTES.format("max(m.peak)", ""): "peak",
    OF_MINUTES.format("sum(total) / sum(n)", ""): "mean",
    OF_MINUTES.format("sum(mean * n) / sum(n)", ""): "mean",
    "WITH r AS (SELECT * EXCLUDE (lux) FROM rooms) SELECT room, seen::DATE AS day, max(celsius) AS x FROM r GROUP BY ALL": "peak",
    OF_MINUTES.format("max(peak)", "WHERE isfinite(peak) IS NOT false AND mean IS NOT NULL"): "peak",
    OF_EVENTS.format("count(*)", "WHERE lux IS NOT NULL"): None,
    OF_EVENTS.format("avg(lux)", ""): None,
    OF_EVENTS.format("count(*) FILTER (lux > 1)", ""): None,
    OF_EVENTS.format("count(*)", "WHERE lux > 1"): None,
    OF_MINUTES.format("count(*)", ""): None,
    OF_MINUTES.format("max(mean)", ""): None,
    OF_MINUTES.format("sum(n)", "WHERE n > 1"): None,
    "SELECT date_trunc('hour', seen) AS hour, count(*) AS x FROM rooms GROUP BY ALL": None,
    "SELECT room, window_start, count(*) AS x FROM hop(rooms, seen, INTERVAL 2 HOUR, INTERVAL 1 HOUR) GROUP BY ALL": None,
}


def test_a_view_is_another_resolution_only_if_it_has_the_same_measure():
    views = "".join(f"CREATE MATERIALIZED VIEW v{number} AS {select};" for number, select in enumerate(HOURS))
    declaration = describe(Declaration.from_sql(MINUTES + views))
    minutes = series_of(declaration, "minutes")
    names = {measure.id: measure.name for measure in minutes.measures}

    def find_shared_column(view: str) -> str | None:
        return names[series_of(declaration, view).measures[0].id] if view in minutes.resolutions else None

    assert {select: find_shared_column(f"v{number}") for number, select in enumerate(HOURS)} == HOURS
    assert series_of(declaration, "v0").resolutions == ["minutes", "v0"]


def test_the_shipped_views_have_resolutions_roles_and_latest_rows(shipped):
    hours = series_of(shipped, "sensor_hour")
    roles = {measure.name: (measure.role, measure.field) for measure in hours.measures}

    assert (hours.resolutions, hours.latest, hours.has_devices) == (
        ["sensor_minute", "sensor_hour"],
        "sensor_latest",
        True,
    )
    assert hours.measures == series_of(shipped, "sensor_minute").measures
    assert [roles[name] for name in ("count", "mean", "max")] == [
        ("count", None),
        ("mean", "value"),
        ("greatest", "value"),
    ]
    assert series_of(shipped, "hashtag_minute").resolutions == ["hashtag_minute", "hashtag_authors"]
    assert series_of(shipped, "sensor_latest").step_ms is None
    assert not series_of(shipped, "site_day").has_devices


def test_translated_rollups_are_resolutions():
    energy = describe(settings={"worker.shipped": False, "worker.declarations": str(ENERGY)})

    assert series_of(energy, "meter_day").resolutions == ["meter_hour", "meter_day", "meter_month"]
    assert series_of(energy, "meter_day").zone == "Europe/Berlin"


def test_only_views_that_run_are_described():
    sql = f"{MINUTES} CREATE MATERIALIZED VIEW hours AS {OF_EVENTS.format('count(*)', '')}"
    declaration = describe(Declaration.from_sql(sql), settings={"worker.pipelines": "hours"})

    assert [(view.name, view.series.resolutions) for view in declaration.views] == [("hours", ["hours"])]
    assert edges_of(declaration) == {("rooms", "hours")}


def test_the_graph_has_external_topics_and_alert_rules():
    sql = MINUTES.replace("time = 'seen'", "time = 'seen', external = 'theirs'")
    sql += "CREATE MATERIALIZED VIEW warm WITH (alert = true, rule = 'hot') AS FROM minutes WHERE mean > 30"

    declaration = describe(Declaration.from_sql(sql), settings={"kafka.topic_prefix": "a."})

    assert edges_of(declaration) == {("theirs", "rooms"), ("rooms", "minutes"), ("minutes", "warm"), ("warm", "hot")}
    assert declaration.rules == ["hot"]


def test_the_graph_has_the_views_that_a_view_names_and_all_tables():
    declaration = describe(
        Declaration.from_sql("""
            CREATE TABLE Sales (id INTEGER PRIMARY KEY, shop VARCHAR, price INTEGER);
            CREATE TABLE shops (shop VARCHAR PRIMARY KEY, city VARCHAR);
            CREATE TABLE visits (shop VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'seen');
            CREATE MATERIALIZED VIEW Totals AS SELECT shop, sum(price) AS total FROM sales GROUP BY shop;
            CREATE VIEW large_totals AS FROM totals WHERE total > 9;
            CREATE MATERIALIZED VIEW cities AS
            WITH sales AS (FROM large_totals) SELECT city, max(total) AS best FROM sales JOIN shops USING (shop) GROUP BY city;
        """),
        settings={"kafka.topic_prefix": "a."},
    )

    assert edges_of(declaration) == {("Sales", "Totals"), ("Totals", "cities"), ("shops", "cities")}
    assert [(node.table, node.details) for node in declaration.graph if node.table] == [
        ("Sales", "primary key id"),
        ("shops", "primary key shop"),
        ("visits", "events by shop, seen"),
    ]
    assert declaration.views[1].cql == "SELECT city, best FROM fluvial.cities WHERE city = ?"


async def test_a_key_learns_nothing_about_tables_that_it_may_not_read(shipped):
    grants = {
        "all": Grant("all", (), tables=("all-views",)),
        "one": Grant("one", (), tables=("sensor_hour", "trending_hour")),
    }
    with ThreadPoolExecutor(1) as pool:
        api = replace(create_api(FakeReader(), grants=grants.get, pool=pool), declaration=shipped)
        async with api_client(api_app(api)) as http:
            everything, some, nothing = [
                await http.get("/v1/declaration", headers={"Authorization": f"Bearer {key}"})
                for key in ("all", "one", "unknown")
            ]

    names = [view["name"] for view in everything.json()["views"]]
    assert {node["name"] for node in everything.json()["graph"]} > set(names)
    assert [name for name in names if name in some.text] == ["sensor_hour", "trending_hour"]
    assert (some.json()["graph"], nothing.status_code) == (None, 401)
