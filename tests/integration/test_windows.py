"""Calendar windows and latest events on real servers: from `fluvial init` to queries, replays, audits and erasure."""

import asyncio
import json
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.serving.api.reader import CassandraReader
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.api import ROWS, served
from support.commands import Commands, environment
from support.deployment import READING
from support.oracle_tables import read_table
from support.pipeline_sql import table_sql
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured
from support.sql import differences, query

pytestmark = pytest.mark.integration

START = 1_711_670_400_000  # two days before Berlin's clocks changed in March 2024
DECLARATION = """
from fluvial import Calendar, Declaration, Last, Latest, Pipeline, Sum, Table, Topic

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id", identity="sequence")
DAYS = Pipeline(
    READINGS, key="sensor_id", window=Calendar("day", "Europe/Berlin"), value="value", aggregates=("count", "sum"),
    table="days",
)
NEWEST = {"value": Last("value"), "unit": Last("unit")}
BY_SENSOR = Pipeline(READINGS, key="sensor_id", window=Latest(), aggregates=NEWEST, table="by_sensor")
BY_SITE = Pipeline(
    READINGS, key=("site", "sensor_id"), window=Latest(), aggregates=NEWEST,
    table=Table("by_site", "site", clustering="sensor_id"),
)
BY_METRIC = Pipeline(READINGS, key="metric", window=Latest(), aggregates=NEWEST, table="by_metric")
DECLARATION = Declaration((DAYS, BY_SENSOR, BY_SITE, BY_METRIC))
"""
LATEST_KEYS = {"by_sensor": ("sensor_id",), "by_site": ("site", "sensor_id"), "by_metric": ("metric",)}


def reading(sensor: str, at: int, unit: str | None = "W") -> dict[str, Any]:
    value = random.Random(at).random()
    return {
        "sensor_id": sensor,
        "site": "north",
        "metric": "m",
        "event_time": at,
        "value": value,
        "unit": unit,
        "sequence": at,
    }


@dataclass
class Site:
    """A deployment, and the events that were published to it."""

    settings: Settings
    commands: Commands
    events: list[dict[str, Any]] = field(default_factory=list)

    def process(self, events: Sequence[dict[str, Any]] = ()) -> None:
        """Publish events, and run worker and sink until everything is in Cassandra."""
        topic = self.settings.kafka.topic("readings")
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(READING, registry.schema_id(f"{topic}-value", READING))

        async def publish() -> None:
            records = [ProducerRecord(event["sensor_id"].encode(), writer.write(event)) for event in events]
            async with Publisher(self.settings.kafka) as publisher:
                await (await publisher.publish_records(topic, records))

        asyncio.run(publish())
        self.events += events
        self.commands.run("run", "--until-caught-up")

    def rows(self, table: str) -> list[dict[str, Any]]:
        cassandra = self.settings.cassandra
        return read_table(cassandra.contact_points.split(","), cassandra.port, cassandra.keyspace, table)

    def execute(self, statement: str) -> None:
        with connected(self.settings.cassandra, "write", keyspace=self.settings.cassandra.keyspace) as session:
            session.execute(statement)

    def json(self, *arguments: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.commands.run(*arguments, "--format", "json").out.splitlines()]

    def replay(self, table: str, end: int, *options: str, code: int = 0) -> str:
        times = "--from", iso_from_ms(START), "--to", iso_from_ms(end)
        return self.commands.run("replay", table, *times, *options, code=code).out

    def audit(self, code: int = 0) -> dict[str, Any]:
        report = json.loads(self.commands.run("audit", "--recompute", "--format", "json", code=code).out)
        return {table["pipeline"]: table["fates"] for table in report["tables"]}

    def assert_latest_equals_sql(self) -> None:
        for table, key in LATEST_KEYS.items():
            names = ", ".join(key)
            newest = f"SELECT DISTINCT ON ({names}) {names}, event_time AS window_start, value, unit FROM events"
            expected = query(f"{newest} ORDER BY event_time DESC", events=self.events)
            assert differences(key, self.rows(table), expected) == []


@pytest.fixture(scope="module")
def site(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    name, folder = unique_keyspace("windows"), tmp_path_factory.mktemp("windows")
    settings = configured(
        cluster_settings,
        kafka={"topic_prefix": f"{name}.", "partitions": 2},
        cassandra={"keyspace": name},
        worker={
            "group": f"{name}-worker",
            "shipped": False,
            "declarations": str(folder / "declaration.py"),
        },
        sink={"group": f"{name}-sink"},
    )
    Path(settings.worker.declarations).write_text(DECLARATION)
    site = Site(settings, Commands(environment(settings), folder))
    try:
        site.commands.run("init")
        events = [reading(f"s{hour % 3}", START + hour * HOUR_MS) for hour in range(120)]
        site.process(events)
        # After a restart: a newer reading without a unit, duplicates, and an old reading that is late for its day.
        site.process([reading("s0", START + 120 * HOUR_MS, None), *events[-2:], reading("s1", START + 2 * DAY_MS + 1)])
        yield site
    finally:
        drop_keyspace(settings.cassandra, name)
        admin = admin_client(settings.kafka)
        topics = [topic for topic in admin.list_topics(timeout=30).topics if topic.startswith(name)]
        for future in admin.delete_topics(topics).values():
            future.exception(120)


def test_latest_rows_are_read_by_key(site: Site) -> None:
    site.assert_latest_equals_sql()
    [row] = site.json("query", "by_sensor", "s0")
    assert (row["window_start"], row["unit"]) == ("2024-04-03T00:00:00.000Z", None)
    assert [row["sensor_id"] for row in site.json("query", "by_site", "north")] == ["s0", "s1", "s2"]
    assert [row["sensor_id"] for row in site.json("query", "by_site", "north", "--latest", "2")] == ["s0", "s2"]
    assert [row["sensor_id"] for row in site.json("query", "by_site", "north", "--to", "2024-04-03")] == ["s1", "s2"]
    assert "No rows of by_sensor for s9." in site.commands.run("query", "by_sensor", "s9").err
    assert "needs a time range" in site.commands.run("query", "days", "s0", code=1).err
    assert {table["table"]: table["bucket"] for table in site.json("tables")}["by_site"] is None
    assert "primary key ((sensor_id))" in site.commands.run("explain", "by_sensor").out
    for _ in ("from the sink", "rebuilt"):
        assert [series["key"] for series in site.json("series", "by_sensor")] == ["s0", "s1", "s2"]
        site.execute("TRUNCATE series_catalogue")
        site.commands.run("series", "--rebuild")


def test_api_pages_through_latest_rows(site: Site) -> None:
    async def read(session: Any) -> None:
        async with served(CassandraReader(session, site.settings.cassandra.keyspace)) as client:
            for table, keys in (("by_site", ["north"]), ("by_sensor", ["s0", "s1", "s2"])):
                sensors, parameters = [], {"table": table, "key": keys, "limit": 1}
                while parameters.get("cursor", "") is not None:
                    page = (await client.get(ROWS, params=parameters)).raise_for_status().json()
                    sensors += [row["sensor_id"] for row in page["rows"]]
                    parameters["cursor"] = page["next"]
                assert sensors == ["s0", "s1", "s2"]
            assert (await client.get(ROWS, params={"table": "days", "key": "s0"})).json()["where"] == "from"

    with connected(site.settings.cassandra, "read") as session:
        asyncio.run(read(session))


@pytest.mark.extended
def test_replays_correct_days_and_restore_latest_rows(site: Site) -> None:
    now = int(time.time() * 1000)
    site.execute("TRUNCATE by_sensor")
    assert site.audit(code=1)["by_sensor"] == {"missing": 3}
    assert "nothing was written" in site.replay("by_sensor", START + DAY_MS)
    site.replay("by_sensor", now, code=3)
    assert "nothing was written" in site.replay("days", START + 3 * DAY_MS)  # the late reading has been repaired
    repaired_day = f"sensor_id = 's1' AND month = '2024-03-01' AND window_start = {START + 2 * DAY_MS - HOUR_MS}"
    site.execute(f"UPDATE days USING TIMESTAMP 1000 SET count = 1 WHERE {repaired_day}")
    site.replay("days", START + 3 * DAY_MS, code=3)
    site.replay("by_site", now, "--into", "trial")
    assert len(site.rows("by_site_trial")) == 3
    site.commands.run("compare", "by_site", "trial", "--drop")
    site.process([reading("s1", START + 121 * HOUR_MS)])

    site.assert_latest_equals_sql()
    (days,) = load_catalog(site.settings).select("days")
    expected = query(table_sql(days, "SELECT DISTINCT * FROM events"), events=site.events)
    assert differences(days.key, site.rows("days"), expected) == []
    assert 23 * HOUR_MS in {row["window_end"] - row["window_start"] for row in expected}
    assert {outcome for outcomes in site.audit().values() for outcome in outcomes} == {"equal"}


@pytest.mark.extended
def test_erased_sensor_returns_only_with_a_new_reading(site: Site) -> None:
    site.commands.run("erase", "--sensor", "s2", "--yes")
    assert "nothing was written" in site.replay("by_sensor", int(time.time() * 1000))
    for table in ("days", "by_sensor", "by_site"):
        assert {row["sensor_id"] for row in site.rows(table)} == {"s0", "s1"}
    site.process([reading("s2", START + 200 * HOUR_MS)])
    site.assert_latest_equals_sql()
