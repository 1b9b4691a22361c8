"""`fluvial apply` with declarations in Python, whose topic is a stored table and whose pipelines are views."""

import json
import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer, TopicPartition

from fluvial.base.cassandra import connected
from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.transport.admin import admin_client, existing_topics
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.registry import Registry
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from support.commands import CommandOutput, Commands, environment
from support.deployment import MINUTE, READING, separate_deployment
from support.oracle_tables import read_table
from support.settings import configured
from support.sql import differences, query

pytestmark = pytest.mark.integration

HOUR = 60 * MINUTE
START = (int(time.time() * 1000) // HOUR - 48) * HOUR
SENSORS = ("a", "b", "d")
DECLARATION = """
from datetime import timedelta
from fluvial import *

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id", identity=("value",))
FINE = Pipeline(
    source=READINGS, key="sensor_id", window=Tumbling(timedelta(minutes={minutes})),
    aggregates={{"count": Count(), "total": Sum("value"), {more}}}, table="fine",
)
HOURS = Pipeline(source=FINE, key=(), window=Tumbling(timedelta(hours=1)), aggregates={{"total": Sum("total")}}, table="hours")
RULES = [AlertRule("high", "fine", Threshold(above=bound), "total") for bound in {bounds}]
DECLARATION = Declaration((FINE, HOURS), alerts=RULES)
"""
DEFAULTS = {"minutes": 5, "more": "", "bounds": (200,)}
ADDED = '"peak": Max("value"), "values": Count("value")'


@dataclass
class Site:
    """A deployment, and the events that were published to it."""

    settings: Settings
    folder: Path
    events: list[dict[str, Any]] = field(default_factory=list)

    @property
    def commands(self) -> Commands:
        return Commands(environment(self.settings), self.folder)

    @property
    def topic(self) -> str:
        return self.settings.kafka.topic("readings")

    def declare(self, **changes: Any) -> None:
        (self.folder / "declaration.py").write_text(DECLARATION.format(**DEFAULTS | changes))

    def configure(self, **worker: Any) -> None:
        self.settings = configured(self.settings, worker=worker)

    def produce(self, minutes: Iterable[int]) -> None:
        """Publish a reading of each sensor in each of these minutes; its value is the minute."""
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(READING, registry.schema_id(f"{self.topic}-value", READING))
        producer = Producer(librdkafka_config(self.settings.kafka) | {"partitioner": "murmur2_random"})
        for minute in minutes:
            for sensor in SENSORS:
                event = {"sensor_id": sensor, "site": "north", "event_time": START + minute * MINUTE}
                self.events.append(event | {"value": float(minute)})
                value = writer.write(self.events[-1] | {"metric": "m", "unit": None, "sequence": None})
                producer.produce(self.topic, value, sensor)
        assert producer.flush(30) == 0

    def end_offsets(self) -> tuple[int, ...]:
        return read_logs(self.settings, [self.topic])[self.topic].end_offsets

    def delete_before(self, offsets: Iterable[int]) -> None:
        admin = admin_client(self.settings.kafka)
        for future in admin.delete_records([TopicPartition(self.topic, *at) for at in enumerate(offsets)]).values():
            future.result(30)

    def run(self, *arguments: str, code: int = 0) -> CommandOutput:
        return self.commands.run(*(arguments or ("run", "--until-caught-up")), code=code)

    def interrupt(self, failpoint: str, *options: str) -> str:
        failing = environment(self.settings, **{failpoints.VARIABLE: f"{failpoint}=raise"})
        output = Commands(failing, self.folder).run("apply", *options, code=1)
        assert failpoint in output.err
        return output.out

    def plan(self, *options: str) -> dict[str, dict[str, Any]]:
        return {
            change["name"]: change
            for change in json.loads(self.run("plan", "--format", "json", *options).out)["changes"]
        }

    def rows(self, table: str) -> list[dict[str, Any]]:
        cassandra = self.settings.cassandra
        rows = read_table(cassandra.contact_points.split(","), cassandra.port, cassandra.keyspace, table)
        return sorted(rows, key=lambda row: (row["window_start"], row.get("sensor_id", "")))

    def differences(self, table: str, minutes: int, key: str = "", more: str = "") -> list[str]:
        """Compare a table with SQL over all events."""
        size = minutes * MINUTE
        columns = (
            f"{key + ',' if key else ''} event_time // {size} * {size} AS window_start, sum(value) AS total {more}"
        )
        expected = query(f"SELECT {columns} FROM events GROUP BY ALL", events=self.events)
        return differences([key] if key else [], self.rows(table), expected)


@pytest.fixture
def site(cluster_settings: Settings, tmp_path: Path) -> Iterator[Site]:
    with separate_deployment(cluster_settings, "change") as settings:
        worker = {"shipped": False, "declarations": str(tmp_path / "declaration.py"), "checkpoint_seconds": 1.0}
        storage = {"url": str(tmp_path / "storage")}
        site = Site(configured(settings, kafka={"partitions": 2}, worker=worker, storage=storage), tmp_path)
        site.declare()
        yield site


def list_firing_alerts(site: Site) -> list[tuple[str, str]]:
    lines = site.run("alerts", "list", "--state", "firing", "--format", "json").out.splitlines()
    return sorted((alert["rule"], alert["key"]) for alert in map(json.loads, lines))


def test_pipelines_are_applied_edited_resized_and_restored_as_views(site: Site) -> None:
    site.run("apply")
    site.produce([*range(10), 70, *range(10, 70), 3])
    site.events = site.events[: -len(SENSORS)]  # the last ones are repetitions
    site.run()
    assert site.differences("fine", 5, "sensor_id") == site.differences("hours", 60) == []
    assert site.plan() == {}

    site.delete_before(site.end_offsets())
    site.declare(minutes=15, more=ADDED)
    changes = site.plan()
    assert "add column values (bigint)" in changes["fine"]["effects"]
    assert (changes["fine"]["losses"], changes["hours"]["action"]) == ([], "rebuild")
    [snapshot] = re.findall(r"--snapshot ([\d-]+)", site.interrupt("apply.after-start"))
    assert {change["action"] for change in site.plan().values()} == {"finish"}
    site.run("apply")
    assert site.differences("fine", 15, "sensor_id", more=', max(value) AS peak, count(*) AS "values"') == []

    site.configure(parallelism=3)
    site.run("apply")
    assert read_deployment(site.settings).division.tasks == 3
    site.produce(range(71, 80))
    site.run()
    assert site.differences("fine", 15, "sensor_id") == site.differences("hours", 60) == []

    site.run("storage", "restore", "--snapshot", snapshot, "--yes")
    assert site.differences("fine", 5, "sensor_id") == site.differences("hours", 60) == []
    assert site.plan() == {}
    site.run("audit", "--recompute")


@pytest.mark.extended
def test_alerts_of_a_rule_outlast_its_rebuild_and_resolve_when_it_is_removed(site: Site) -> None:
    site.run("init")
    site.produce(range(60))
    site.run()
    firing = list_firing_alerts(site)
    assert firing == [("high", sensor) for sensor in SENSORS]

    site.run("apply", "--rebuild", "alert_high")
    assert [(row["state"], row["generation"]) for row in site.rows("alerts")] == [("firing", 0)] * len(SENSORS)

    site.declare(bounds=())
    assert "resolve its firing alerts (3)" in site.run("apply").out
    assert list_firing_alerts(site) == []


def test_a_cassandra_table_that_is_not_a_views_is_neither_altered_nor_dropped(site: Site) -> None:
    site.declare(bounds=())
    site.run("init")
    cassandra = site.settings.cassandra
    with connected(cassandra, "write", keyspace=cassandra.keyspace) as session:
        session.execute("DROP TABLE hours", timeout=60)
        session.execute("CREATE TABLE hours (note text PRIMARY KEY)", timeout=60)
        session.execute("INSERT INTO hours (note) VALUES ('mine')")
        refusal = site.run("apply", "--yes", "--incomplete", "--drop-removed", code=1).err
        assert "the Cassandra table hours is not that of a view" in refusal
        assert list(map(tuple, session.execute("SELECT * FROM hours"))) == [("mine",)]


@pytest.mark.extended
def test_the_first_apply_creates_the_shipped_views_and_their_topics(site: Site) -> None:
    site.configure(shipped=True, declarations="")
    site.run("apply")
    topics = map(
        site.settings.kafka.topic, ("iot.readings", "social.posts", "social.deletions", "fluvial.trending_hour")
    )
    assert set(topics) <= existing_topics(site.settings.kafka)
    assert site.plan() == {}
    assert " 0 differ" in site.run("init").out
