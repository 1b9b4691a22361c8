"""Deploy views with their own topics, so that tests on shared servers do not affect each other."""

import asyncio
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from fluvial import Pipeline, Session, Table, Topic, Tumbling
from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.formats.columnar.records import RowError
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.dead_letters import dead_letters
from fluvial.base.transport.erased import ERASED_TOPIC
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.letters import RecordId, StoredDeadLetter, records_of
from fluvial.deployment.ledger.balance import LedgerLine, read_ledger
from fluvial.deployment.provision.deployment import provision_keyspace
from fluvial.deployment.provision.tables import TableDefinitions, ensure_table
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC, ensure_topics, topic_specs
from fluvial.services.lifecycle import run_apps
from fluvial.services.together import run_until_caught_up
from fluvial.services.worker import build_worker
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView
from support.commands import variables
from support.fake_registry import FakeRegistry, fake_registry
from support.messages import read_to_end
from support.servers import absent_cassandra, drop_keyspace, unique_keyspace
from support.settings import configured
from support.waiting import rest

MINUTE = 60_000
BASE = 1_700_000_000_000 // MINUTE * MINUTE
READING = load_schema("fluvial.iot.SensorReading")


def declare(pipelines: Sequence[Pipeline], folder: Path) -> tuple[dict[str, Any], Catalog]:
    """Write a declaration. Return the worker's settings for it, and its catalog without the shipped views."""
    file = folder / "declaration.py"
    file.write_text(
        "from pathlib import Path\nfrom fluvial import *\n"
        f"DECLARATION = Declaration({tuple(pipelines)!r}, schema_dir=Path({str(folder)!r}))\n"
    )
    catalog = Catalog([Declaration(tuple(pipelines), schema_dir=folder)])
    return {"declarations": str(file), "shipped": False}, catalog


def create_topics(settings: Settings, catalog: Catalog) -> list[str]:
    """Create the topics and register the schemas of a catalog. Return the topics that only it uses."""
    specs = topic_specs(catalog, settings.kafka, settings.worker.group)
    ensure_topics(AdminClient(librdkafka_config(settings.kafka)), specs)
    with Registry(settings.registry) as registry:
        for topic in catalog.topics:
            registry.register(topic.subject, dict(topic.schema))
    return [s.name for s in specs if s.name not in (HANDLED_DEAD_LETTERS_TOPIC, ERASED_TOPIC)]


@contextmanager
def created_topics(settings: Settings, catalog: Catalog) -> Iterator[None]:
    """Create the topics and register the schemas of a catalog, and delete the topics afterwards."""
    names, admin = create_topics(settings, catalog), AdminClient(librdkafka_config(settings.kafka))
    try:
        yield
    finally:
        for future in admin.delete_topics(names).values():
            future.exception(120)


@contextmanager
def separate_deployment(cluster: Settings, purpose: str) -> Iterator[Settings]:
    """Provide settings with their own topics, groups and keyspace, for `fluvial init`, and delete these afterwards."""
    name = unique_keyspace(purpose)
    settings = configured(
        cluster,
        kafka={"topic_prefix": f"{name}."},
        cassandra={"keyspace": name},
        worker={"group": f"{name}-worker"},
        sink={"group": f"{name}-sink"},
    )
    try:
        yield settings
    finally:
        admin = AdminClient(librdkafka_config(settings.kafka))
        if topics := [topic for topic in admin.list_topics(timeout=30).topics if topic.startswith(name)]:
            for deleted in admin.delete_topics(topics).values():
                deleted.exception(120)
        drop_keyspace(settings.cassandra, name)


@dataclass(frozen=True)
class Deployment:
    """Deployed views. The first one computes ``minute`` windows of the readings in ``topic``."""

    settings: Settings
    catalog: Catalog
    registry: FakeRegistry

    @property
    def minute(self) -> PlannedView:
        """The view of minutes."""
        return next(view for view in self.catalog.views if view.name.endswith("_minute"))

    @property
    def topic(self) -> str:
        """The topic of the readings."""
        return next(iter(self.minute.tables.values())).topic

    @property
    def environment(self) -> dict[str, str]:
        """The settings with which ``fluvial`` commands use the deployment."""
        return variables(self.settings)

    def publish(self, records: Sequence[ProducerRecord], topic: str | None = None) -> None:
        """Publish records to the source topic or another one, and wait for the acknowledgements."""

        async def publish() -> None:
            async with Publisher(self.settings.kafka) as publisher:
                await (await publisher.publish_records(topic or self.topic, records))

        asyncio.run(publish())

    def value(self, topic: str, fields: dict[str, Any]) -> bytes:
        """Encode a record's value with the registered schema of a topic."""
        schema = next(dict(t.schema) for t in self.catalog.topics if t.name == topic)
        with Registry(self.settings.registry) as registry:
            return DatumWriter(schema, registry.schema_id(f"{topic}-value", schema)).write(fields)

    def publish_dead_letters(self, error_type: str) -> None:
        """Publish a dead letter for every record in the topic, as a worker does for bad records."""
        records = [
            StoredDeadLetter(
                RecordId(self.topic, 0, m.offset() or 0, m.timestamp()[1]), m.key(), m.value(), tuple(m.headers() or ()),
                "decode", error_type, "", 0,
            )
            for m in read_to_end(self.settings.kafka, self.topic, 1)
        ]  # fmt: skip
        errors = [RowError(row, "decode", error_type, "as the test wants it") for row in range(len(records))]
        letters = dead_letters(records_of(records, [r.record.timestamp for r in records]), errors)
        topic = f"{self.topic}.dead-letter"
        schema = load_schema(DEAD_LETTER)
        with Registry(self.settings.registry) as registry:
            writer = DatumWriter(schema, registry.schema_id(f"{topic}-value", schema))
        self.publish([ProducerRecord(d.key, writer.write(d.fields)) for d in letters], topic)

    def process(self) -> LedgerLine:
        """Run a worker until it has processed the whole topic, and return the ledger of its view."""
        lines = process_topic(self.settings, self.catalog, self.topic)
        (line,) = (line for line in lines if line.topic == self.topic and line.name == self.minute.name)
        return line

    def run(self) -> None:
        """Run worker and sink until everything is in Cassandra."""
        asyncio.run(run_until_caught_up(self.settings, self.catalog))

    def execute(self, *statements: str) -> None:
        """Execute CQL statements in the keyspace."""
        with connected(self.settings.cassandra, "write", keyspace=self.settings.cassandra.keyspace) as session:
            for statement in statements:
                session.execute(statement)


def process_topic(settings: Settings, catalog: Catalog, topic: str) -> Sequence[LedgerLine]:
    """Run a worker until it has processed the whole topic, and return its ledger."""

    async def run_worker() -> None:
        with Registry(settings.registry) as registry:
            worker = build_worker(settings, catalog, registry)
            worker.app.conf.broker_session_timeout = 6.0
            worker.app.conf.broker_heartbeat_interval = 1.0
            worker.app.conf.broker_commit_interval = 0.2
            progress = GroupProgress(settings.kafka)

            async def finish_when_caught_up() -> None:
                await worker.assigned.wait()
                started = time.monotonic()
                while await asyncio.to_thread(progress.lag, settings.worker.group, [topic]):
                    await asyncio.sleep(rest(started))
                    started = time.monotonic()
                await worker.finish()

            await run_apps([worker.app], finish_when_caught_up())

    asyncio.run(run_worker())
    return read_ledger(settings, catalog)


def _readings_of(name: str) -> Topic:
    return Topic(
        f"{name}.readings", "fluvial.iot.SensorReading", "sensor_id", identity=("metric", ("sequence", "value"))
    )


def minute_pipeline(name: str) -> Pipeline:
    """Return the statistics of each sensor's minutes, over a topic ``NAME.readings`` that is declared like ``iot.readings``."""
    return Pipeline(
        _readings_of(name), key=("sensor_id", "metric"), window=Tumbling(MINUTE), value="value",
        aggregates=("count", "sum", "mean", "min", "max"), table=Table(f"{name}_minute", ("sensor_id", "metric"), bucket="day"),
    )  # fmt: skip


@contextmanager
def isolated_pipeline(kafka: KafkaSettings, folder: Path) -> Iterator[Deployment]:
    """Deploy a view with topics of one partition, for tests without Cassandra."""
    name = unique_keyspace("aside")
    worker, catalog = declare([minute_pipeline(name)], folder)
    with fake_registry() as registry, absent_cassandra() as cassandra:
        settings = configured(
            Settings(kafka=kafka, cassandra=cassandra),
            kafka={"partitions": 1},
            registry={"url": registry.url},
            worker={"group": name, **worker},
        )
        with created_topics(settings, catalog):
            yield Deployment(settings, catalog, registry)


@contextmanager
def deployment(cluster: Settings, folder: Path, replicas: int = 1) -> Iterator[Deployment]:
    """Deploy two views, minutes and sessions, on a topic of two partitions and with their own keyspace."""
    name = unique_keyspace("audit")
    minute = minute_pipeline(name)
    sessions = Pipeline(
        _readings_of(name), key=("sensor_id",), window=Session(MINUTE), aggregates=("count",),
        table=Table(f"{name}_sessions", ("sensor_id",), bucket="month"),
    )  # fmt: skip
    worker, catalog = declare([minute, sessions], folder)
    with fake_registry() as registry:
        settings = configured(
            cluster, kafka={"partitions": 2}, registry={"url": registry.url},
            cassandra={"keyspace": name, "replication_factor": replicas},
            worker={"group": f"{name}-worker", **worker}, sink={"group": f"{name}-sink"},
        )  # fmt: skip
        with created_topics(settings, catalog), _created_tables(settings, catalog):
            yield Deployment(settings, catalog, registry)


@contextmanager
def _created_tables(settings: Settings, catalog: Catalog) -> Iterator[None]:
    """Create the keyspace with its tables, and drop it afterwards."""
    keyspace = settings.cassandra.keyspace
    with connected(settings.cassandra, "write") as session:
        provision_keyspace(session, settings.cassandra)
        try:
            tables = TableDefinitions(session, keyspace)
            for result in catalog.select_results():
                ensure_table(session, tables, result.spec)
            yield
        finally:
            session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


def reading(sensor: str, time_ms: int, value: float, sequence: int, schema_id: int = 1) -> bytes:
    """Return a reading in Confluent's wire format."""
    event = {"sensor_id": sensor, "metric": "m", "site": "", "event_time": time_ms, "value": value, "unit": None}
    return DatumWriter(READING, schema_id).write(event | {"sequence": sequence})


def reading_record(sensor: str, time_ms: int, value: float, sequence: int, partition: int) -> ProducerRecord:
    """Return a record with a reading."""
    return ProducerRecord(sensor.encode(), reading(sensor, time_ms, value, sequence), partition=partition)


def reading_schema() -> str:
    """Return the schema of readings as the registry stores it."""
    return json.dumps(READING)


def sample_records() -> list[ProducerRecord]:
    """Return readings of 4 sensors over 4 minutes, 2 duplicates, 2 late events, 3 bad records and 2 ticks of earlier releases."""
    records = [reading_record(f"s{i % 4}", BASE + i * 2_500, 0.1 * i, i, i % 2) for i in range(96)]
    records += [reading_record(f"s{i - 92}", BASE + i * 2_500, 0.1 * i, i, i - 92) for i in (92, 93)]
    records += [reading_record("s0", BASE + 5, 1.0, 1_000, 0), reading_record("s3", BASE + 6, 1.0, 1_001, 1)]
    records += [ProducerRecord(b"s0", b"garbage", partition=0), ProducerRecord(None, None, partition=0)]
    records.append(reading_record("s1", 4_000_000_000_000, 1.0, 1_002, 1))
    tick = ("fluvial-tick", str(BASE + 3 * MINUTE).encode())
    return [*records, ProducerRecord(None, None, (tick,), 0), ProducerRecord(b"s2", None, (tick,), 0)]
