"""Run a sink on real servers, with its own keyspace of the shipped tables, and publish rows in Avro to it."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from confluent_kafka import Producer

from fluvial.base.cassandra import connect, connected
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import Column, RecordColumns, RowError
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.deployment.provision.tables import migrations_in, statements
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.shipped import DECLARATION, SENSOR_MINUTE
from fluvial.settings import CassandraSettings, KafkaSettings, SinkSettings
from fluvial.sinks.app import Sink, SinkTopic
from fluvial.sinks.tables import TableTarget
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.encoding import encode_deletions
from support.servers import unique_keyspace
from support.transport import committed, ends, eventually, group_id, running

CATALOG = Catalog((DECLARATION,))
DOUBLES = ("sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99")
MINUTE_MS = 60_000
SCHEMA_ID = 1

# Sensor, window start, mean, generation, source offset.
Row = tuple[str, int, float, int, int]


@contextmanager
def shipped_tables(cassandra: CassandraSettings, replicas: int = 1) -> Iterator[CassandraSettings]:
    """Create a keyspace with the shipped tables, yield its settings, and drop it afterwards."""
    keyspace = unique_keyspace("sink")
    with connected(cassandra, "write") as session:
        session.execute(
            f"CREATE KEYSPACE {keyspace} WITH replication = "
            f"{{'class': 'NetworkTopologyStrategy', 'replication_factor': {replicas}}}",
            timeout=60,
        )
        session.set_keyspace(keyspace)
        for migration in migrations_in(DECLARATION.schema_dir, "tests"):
            for statement in statements(migration.text):
                session.execute(statement, timeout=60)
        try:
            yield cassandra.model_copy(update={"keyspace": keyspace})
        finally:
            session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


def minute_columns(rows: Sequence[Row]) -> dict[str, Column]:
    """Return sensor_minute rows as columns. All columns of doubles contain the mean."""
    sensor, start, mean, generation, offset = zip(*rows, strict=True)
    n = len(rows)
    return {
        "sensor_id": spans_from_strings(list(sensor)),
        "metric": repeat_text("temperature", n),
        "window_start": longs(list(start)),
        "window_end": longs([t + MINUTE_MS for t in start]),
        "count": longs([o + 1 for o in offset]),
        **{name: doubles(list(mean)) for name in DOUBLES},
        "duplicates": longs([0] * n),
        "final": longs([o % 2 for o in offset]),
        "generation": longs(list(generation)),
        "source_partition": longs([0] * n),
        "source_offset": longs(list(offset)),
    }


def encoded(topic: str, columns: Mapping[str, Column]) -> list[bytes]:
    """Encode columns as Avro values of a declared topic."""
    values = Encoder(CATALOG.schema_of(topic), SCHEMA_ID).encode(columns)
    return [value for i in range(len(values)) if (value := values.bytes_at(i)) is not None]


def deletions(pipeline: Pipeline, columns: Mapping[str, Column]) -> list[ProducerRecord]:
    """Return the records that delete rows of a shipped pipeline."""
    return encode_deletions(pipeline, Encoder(CATALOG.schema_of(pipeline.result_topic), SCHEMA_ID), columns).records


def minute_changes(changes: Sequence[tuple[Row, bool]]) -> list[ProducerRecord]:
    """Return the records of sensor_minute for pairs of a row and whether it is deleted."""
    columns = minute_columns([row for row, _ in changes])
    writes = [ProducerRecord(b"key", value) for value in encoded(SENSOR_MINUTE.result_topic, columns)]
    deletes = deletions(SENSOR_MINUTE, columns)
    return [deletes[i] if is_deleted else writes[i] for i, (_, is_deleted) in enumerate(changes)]


def fetched(topic: str, records: Sequence[ProducerRecord]) -> RecordColumns:
    """Return records as if they were fetched from the start of a partition."""
    plain = [PlainRecord(offset, 1_000, r.key, r.value, r.headers) for offset, r in enumerate(records)]
    return columns_of(topic, 0, plain, len(records))


def decoder(topic: str) -> Decoder:
    """Return a decoder for a declared topic that needs no registry."""
    return Decoder(CATALOG.schema_of(topic), StaticSchemas({SCHEMA_ID: CATALOG.schema_of(topic)}))


def publish(kafka: KafkaSettings, topic: str, values: Sequence[bytes | None], partition: int = 0) -> None:
    """Publish values to one partition, in order."""
    producer = Producer(librdkafka_config(kafka) | {"linger.ms": 5, "compression.type": "lz4"})
    for value in values:
        producer.produce(topic, value, b"key", partition=partition)
        producer.poll(0)
    assert producer.flush(30) == 0


class RunningSink:
    """A running sink of one topic."""

    def __init__(self, sink: Sink, kafka: KafkaSettings, group: str, topic: str, partitions: int) -> None:
        self.sink, self.kafka, self.group, self.topic, self.partitions = sink, kafka, group, topic, partitions

    @property
    def caught_up(self) -> bool:
        """Return whether the group has committed the end offset of every partition."""
        return committed(self.kafka, self.group, self.topic, self.partitions) == ends(
            self.kafka, self.topic, self.partitions
        )

    async def catch_up(self, seconds: float = 120.0) -> None:
        """Wait until `caught_up` is true."""
        await eventually(lambda: self.caught_up, seconds)


@asynccontextmanager
async def running_sink(
    kafka: KafkaSettings,
    cassandra: CassandraSettings,
    topic: str,
    declared: str,
    target: TableTarget,
    *,
    partitions: int = 1,
    **options: Any,
) -> AsyncIterator[RunningSink]:
    """Run a sink of ``topic`` in its own consumer group. The records have the schema of the topic ``declared``."""
    group = options.pop("group", group_id())
    dead_letters = options.pop("dead_letters", write_dead_letters)
    sink = Sink(
        kafka,
        SinkSettings(group=group, rows_per_batch=20),
        cassandra,
        connect(cassandra, "write"),
        [SinkTopic(topic, target, decoder(declared), dead_letters)],
        **options,
    )
    sink.app.conf.broker_session_timeout = 6.0
    sink.app.conf.broker_heartbeat_interval = 1.0
    sink.app.conf.broker_commit_interval = 0.2
    try:
        async with running(sink.app):
            yield RunningSink(sink, kafka, group, topic, partitions)
    finally:
        sink.close()


def write_dead_letters(records: RecordColumns, errors: Sequence[RowError]) -> list[ProducerRecord]:
    """Return dead letters with the original values, and the error types as keys."""
    return [ProducerRecord(e.error_type.encode(), records.value.bytes_at(e.row)) for e in errors]
