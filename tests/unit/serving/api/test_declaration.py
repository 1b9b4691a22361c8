"""GET /v1/declaration: which tables stand in for each other, the graph, and what a restricted key learns."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from fluvial import AlertRule, Count, Declaration, External, Join, Lookup, Max, Mean, Pipeline, Sum, Threshold, Tumbling
from fluvial.base.web.keys import Grant
from fluvial.serving.api.app import api_app
from fluvial.serving.api.declaration import DeclarationAnswer, describe_declaration
from fluvial.settings import settings_from
from fluvial.stream_apps.plan.loading import load_catalog
from support.api import FakeReader, api_client, create_api
from support.rooms import READINGS, ROOM_MINUTE, SCHEMA

EXAMPLES = Path(__file__).parents[4] / "examples"
HOUR = Tumbling(timedelta(hours=1))


def describe(*declarations: Declaration, settings: dict | None = None) -> DeclarationAnswer:
    complete = settings_from({"worker.shipped": not declarations}, settings or {})
    return describe_declaration(complete, load_catalog(complete, declarations))


def describe_example(name: str) -> DeclarationAnswer:
    return describe(settings={"worker.shipped": False, "worker.declarations": str(EXAMPLES / name / "declaration.py")})


def table_of(declaration: DeclarationAnswer, name: str):
    return next(table for table in declaration.tables if table.name == name)


def edges_of(declaration: DeclarationAnswer) -> set[tuple[str, str]]:
    names = {node.id: node.name for node in declaration.graph}
    return {(names[edge.node], node.name) for node in declaration.graph for edge in node.inputs}


def test_rollups_are_found_among_rows_and_among_readers_of_the_same_events():
    assert table_of(describe_example("energy"), "meter_day").rollups == ["meter_hour", "meter_day", "meter_month"]
    assert table_of(describe(), "sensor_hour").rollups == ["sensor_minute", "sensor_hour"]
    assert table_of(describe(), "hashtag_minute").rollups == ["hashtag_minute"]


@pytest.mark.parametrize(
    ("arguments", "is_rollup"),
    [
        ({"source": ROOM_MINUTE, "aggregates": {"n": Sum("n"), "mean": Mean("mean")}}, True),
        ({"source": READINGS, "aggregates": {"mean": Mean("celsius"), "peak": Max("celsius")}}, True),
        ({"source": ROOM_MINUTE, "aggregates": {"n": Count()}}, False),
        ({"source": ROOM_MINUTE, "aggregates": {"mean": Max("mean")}}, False),
        ({"source": ROOM_MINUTE, "aggregates": {"n": Sum("n")}, "where": lambda rows: rows["n"] > 1}, False),
        ({"source": READINGS, "aggregates": {"mean": Max("celsius")}}, False),
        ({"source": READINGS, "aggregates": {"n": Count()}, "where": lambda events: events["celsius"] > 1}, False),
        ({"source": READINGS, "aggregates": {"n": Count()}, "key": ()}, False),
    ],
)
def test_a_table_is_a_rollup_only_if_its_columns_mean_the_same(arguments, is_rollup):
    hours = Pipeline(**{"key": "room", **arguments}, window=HOUR, table="room_hour")

    rollups = table_of(describe(Declaration((ROOM_MINUTE, hours), schemas=SCHEMA)), "room_minute").rollups

    assert ("room_hour" in rollups) == is_rollup


def test_columns_have_roles_and_rankings_lead_to_their_items():
    weather, shipped = describe_example("weather"), describe()
    roles = {column.name: column.role for column in table_of(weather, "station_hour").columns}
    hottest, top = table_of(weather, "fleet_hour").columns[-1], table_of(shipped, "trending_hour").columns[-1]

    assert [roles[name] for name in ("observations", "temperature", "high", "direction")] == [
        "count",
        "mean",
        "greatest",
        "other",
    ]
    assert {c.role for c in table_of(shipped, "sensor_hour").columns if c.name in ("first", "last", "p95")} == {"value"}
    assert (hottest.values, hottest.items_table) == ("hottest_values", "station_hour")
    assert (top.values, top.items_table) == ("top_counts", "hashtag_minute")
    assert (table_of(weather, "station_hour").latest, table_of(weather, "fleet_hour").latest) == (
        "station_latest",
        None,
    )


def test_only_pipelines_that_run_are_described():
    declaration = describe(settings={"worker.pipelines": "trending_hour"})

    assert [table.name for table in declaration.tables] == ["hashtag_minute", "trending_hour"]
    assert edges_of(declaration) == {("social.posts", "hashtag_minute"), ("hashtag_minute", "trending_hour")}


def test_the_graph_has_joins_and_lookups():
    join = Join(READINGS, replace(READINGS, name="checks"), on="room", within=timedelta(minutes=5))
    floors = Lookup("floors", key="room", fields={"floor": "string"})
    checked = Pipeline(join, key="room", window=HOUR, aggregates={"n": Count()}, table="checked")
    by_floor = Pipeline(checked, join=floors, key="floor", window=HOUR, aggregates={"n": Sum("n")}, table="by_floor")

    assert edges_of(describe(Declaration(by_floor, schemas=SCHEMA))) == {
        ("rooms", "on room"),
        ("checks", "on room"),
        ("on room", "checked"),
        ("checked", "by_floor"),
        ("floors", "by_floor"),
    }


def test_the_graph_has_external_topics_and_alert_rules():
    pipeline = replace(ROOM_MINUTE, source=replace(READINGS, source=External("theirs")))
    rule = AlertRule("hot", "room_minute", Threshold(above=30), column="mean")

    declaration = describe(Declaration(pipeline, alerts=rule, schemas=SCHEMA), settings={"kafka.topic_prefix": "a."})

    assert edges_of(declaration) == {("theirs", "rooms"), ("rooms", "room_minute"), ("room_minute", "hot")}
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


async def test_a_key_learns_nothing_about_tables_that_it_may_not_read():
    grants = {
        "all": Grant("all", (), tables=("all-views",)),
        "one": Grant("one", (), tables=("sensor_hour", "trending_hour")),
    }
    with ThreadPoolExecutor(1) as pool:
        api = replace(create_api(FakeReader(), grants=grants.get, pool=pool), declaration=describe())
        async with api_client(api_app(api)) as http:
            everything, some, nothing = [
                await http.get("/v1/declaration", headers={"Authorization": f"Bearer {key}"})
                for key in ("all", "one", "unknown")
            ]

    names = [table["name"] for table in everything.json()["tables"]]
    assert len(everything.json()["graph"]) == len(names) + 2
    assert [name for name in names if name in some.text] == ["sensor_hour", "trending_hour"]
    assert (some.json()["graph"], nothing.status_code) == (None, 401)
