"""Producers that disagree about partitions: worker, doctor and audit name the cause, and their remedies give the right rows."""

import json
import re
import shlex
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from fluvial.base.formats.avro.schema import DatumWriter
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.producers.ticks import keyed_tick, partition_tick
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.commands import Commands, environment
from support.deployment import MINUTE, READING
from support.oracle_tables import read_table
from support.pipeline_sql import table_sql
from support.servers import drop_keyspace, unique_keyspace
from support.settings import configured
from support.sql import differences, query

pytestmark = pytest.mark.integration

PARTITIONS = 4
SENSORS = [f"sensor-{number}" for number in range(12)]
START = (int(time.time() * 1000) // MINUTE - 120) * MINUTE
DECLARATION = """
from datetime import timedelta
from fluvial import Declaration, Pipeline, Session, Topic, Tumbling

READINGS = Topic("readings", event="fluvial.iot.SensorReading", key={key!r})
MINUTES = Pipeline(
    source=READINGS, key="sensor_id", window=Tumbling(timedelta(minutes=1)), value="value", aggregates=("count", "sum"),
    table="minutes",
)
SESSIONS = Pipeline(
    source=READINGS, key="sensor_id", window=Session(timedelta(seconds=15)), value="value", aggregates=("count", "sum"),
    table="sessions",
)
DECLARATION = Declaration((MINUTES, SESSIONS))
"""


@dataclass
class Site:
    """A deployment, and the events that were published to it."""

    settings: Settings
    commands: Commands
    events: list[dict[str, Any]] = field(default_factory=list)

    def declare(self, key: str | None) -> None:
        Path(self.settings.worker.declarations).write_text(DECLARATION.format(key=key))
        self.commands.run("init")

    def produce(self, seconds: Sequence[int], partitioners: Sequence[str | None]) -> None:
        """Publish a reading of each sensor at each time, taking turns between partitioners. None: without a record key."""
        topic, config = self.settings.kafka.topic("readings"), librdkafka_config(self.settings.kafka)
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(READING, registry.schema_id(f"{topic}-value", READING))
        options = {"sticky.partitioning.linger.ms": 0, "linger.ms": 0}
        producers = {name: Producer(config | options | {"partitioner": name or "random"}) for name in partitioners}
        for turn, second in enumerate(seconds):
            partitioner = partitioners[turn % len(partitioners)]
            for sensor in SENSORS:
                event = {"sensor_id": sensor, "event_time": START + second * 1000, "value": float(second)}
                self.events.append(event)
                value = writer.write(event | {"site": "", "metric": "m", "unit": None, "sequence": None})
                producers[partitioner].produce(topic, value, sensor if partitioner else None)
            assert producers[partitioner].flush(30) == 0

    def close_windows(self) -> None:
        """Advance the time of all keys in all partitions."""
        producer, instant = Producer(librdkafka_config(self.settings.kafka)), START + 60 * MINUTE
        for partition in range(PARTITIONS):
            for tick in (
                *(keyed_tick(sensor.encode(), instant) for sensor in SENSORS),
                partition_tick(partition, instant),
            ):
                topic = self.settings.kafka.topic("readings")
                producer.produce(topic, None, tick.key, partition, headers=list(tick.headers))
        assert producer.flush(30) == 0

    def run(self) -> str:
        """Process everything, and return the log."""
        return self.commands.run("run", "--until-caught-up").err

    def replay(self, command: str) -> str:
        """Run a replay, whose rows wait for the next `run`."""
        return self.commands.run(*shlex.split(command)[1:], code=3).out

    def doctor(self, code: int) -> str:
        findings = json.loads(self.commands.run("doctor", "--format", "json", code=code).out)
        return " ".join(f"{f['what']} {f['why']} {f['do']}" for f in findings if f["area"] == "partitions")

    def equals_sql(self, table: str) -> bool:
        (pipeline,) = load_catalog(self.settings).select(table)
        expected = query(table_sql(pipeline, "FROM events"), events=self.events)
        cassandra = self.settings.cassandra
        rows = read_table(cassandra.contact_points.split(","), cassandra.port, cassandra.keyspace, table)
        return not differences(pipeline.key, rows, expected)

    def assert_all_is_well(self) -> None:
        assert "several partitions" not in self.run()
        assert [table for table in ("minutes", "sessions") if not self.equals_sql(table)] == []
        assert self.doctor(code=0) == ""
        minutes, _ = json.loads(self.commands.run("audit", "--recompute", "--format", "json").out)["tables"]
        assert minutes["fates"].keys() == {"equal"}


@pytest.fixture
def site(cluster_settings: Settings, tmp_path: Path) -> Iterator[Site]:
    name = unique_keyspace("split")
    settings = configured(
        cluster_settings,
        kafka={"topic_prefix": f"{name}.", "partitions": PARTITIONS},
        cassandra={"keyspace": name},
        worker={"group": f"{name}-worker", "shipped": False, "declarations": str(tmp_path / "declaration.py")},
        sink={"group": f"{name}-sink"},
    )
    site = Site(settings, Commands(environment(settings), tmp_path))
    site.declare("sensor_id")
    yield site
    drop_keyspace(settings.cassandra, name)
    admin = admin_client(settings.kafka)
    for future in admin.delete_topics([t for t in admin.list_topics(timeout=30).topics if t.startswith(name)]).values():
        future.exception(120)


def replay_commands(text: str) -> list[str]:
    return list(dict.fromkeys(re.findall(r"`(fluvial replay [^`]+)`", text)))


@pytest.mark.trial
def test_two_partitioners_are_named_and_the_replay_corrects_the_rows(site: Site) -> None:
    site.produce(range(0, 150, 10), ["murmur2_random", "consistent_random"])
    log, doctor, audit = site.run(), site.doctor(code=1), site.commands.run("audit", "--recompute", code=1).out
    assert not site.equals_sql("minutes")
    assert "split: its events are in partitions" in audit
    for text in (log, doctor, audit):
        assert "CRC-32, the default partitioner of librdkafka" in text
        assert "sensor_id as the record key and partitioner=murmur2_random" in text
        assert replay_commands(text)[-2:] == replay_commands(doctor)
    minutes, sessions = replay_commands(doctor)

    assert "repeat the replay when they have closed" in site.replay(minutes)
    assert replay_commands(site.doctor(code=1)) == [minutes, sessions]

    site.produce(range(150, 240, 10), ["murmur2_random"])
    site.close_windows()
    site.run()
    for command in replay_commands(site.doctor(code=1)):
        site.replay(command)
    site.assert_all_is_well()


@pytest.mark.extended
def test_records_without_a_key_are_named_and_a_repartition_corrects_the_rows(site: Site) -> None:
    site.produce(range(0, 120, 10), [None])
    site.close_windows()
    for text in (site.run(), site.doctor(code=1), site.commands.run("audit", code=1).out):
        assert re.search(r"\d+ misplaced events have no record key", text)
        assert "key=None and run `fluvial apply`" in text
    assert not site.equals_sql("minutes")

    site.commands.environment = {**site.commands.environment, "FLUVIAL_WORKER__GENERATION": "1"}
    site.declare(None)
    assert "several partitions" not in site.run()
    assert site.equals_sql("minutes")
    assert site.doctor(code=0) == ""
    site.commands.run("audit", "minutes", "--recompute")


@pytest.mark.extended
def test_one_other_partitioner_for_all_producers_works_without_an_alarm(site: Site, tmp_path: Path) -> None:
    site.produce(range(0, 120, 10), ["consistent_random"])
    site.close_windows()
    imported = [{"sensor_id": "imported", "event_time": START + 70 * MINUTE, "value": 1.0}]
    site.events += imported
    (tmp_path / "more.ndjson").write_text(json.dumps(imported[0] | {"metric": "m"}))
    site.commands.run("import", "readings", "more.ndjson", "--complete")
    site.assert_all_is_well()

    replayed = site.commands.run("replay", "minutes", "--from", iso_from_ms(START), "--dry-run").out
    assert f"{2 * len(SENSORS) + 1}  rows are unchanged" in replayed
    site.commands.run("erase", "--key", f"sensor_id={SENSORS[0]}", "--yes")
    site.events = [event for event in site.events if event["sensor_id"] != SENSORS[0]]
    assert site.equals_sql("minutes")
