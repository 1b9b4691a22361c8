"""Run a sink on real servers, with its own keyspace for a view `sensor_minute`, and publish that view's rows to it."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import numpy as np
import pyarrow as pa
from confluent_kafka import Producer

from fluvial.base.cassandra import connect, connected
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Column, RecordColumns, RowError
from fluvial.base.results.rows import compute_cells
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.deletions import DELETED_HEADER
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.deployment.provision.tables import apply_migrations, create_statement, list_migrations
from fluvial.settings import CassandraSettings, KafkaSettings, SinkSettings
from fluvial.sinks.app import Sink, SinkTopic
from fluvial.sinks.tables import TableTarget, declared_target
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.result_records import cells_to_records
from support.servers import unique_keyspace
from support.transport import committed, ends, eventually, group_id, running

DOUBLES = ("sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99")
SQL = f"""
CREATE TABLE minutes (
    sensor_id VARCHAR NOT NULL, metric VARCHAR NOT NULL, window_start TIMESTAMPTZ NOT NULL, window_end TIMESTAMPTZ, count BIGINT,
    {", ".join(f'"{name}" DOUBLE' for name in DOUBLES)}, final BOOLEAN
) WITH (key = 'sensor_id', time = 'window_start');
CREATE MATERIALIZED VIEW sensor_minute WITH (key = 'sensor_id, metric', time = 'window_start', bucket = 'day') AS FROM minutes;
"""
CATALOG = Catalog([Declaration.from_sql(SQL)])
SENSOR_MINUTE = CATALOG.results["sensor_minute"]
MINUTE_TARGET = declared_target(SENSOR_MINUTE)
MINUTE_MS = 60_000
SCHEMA_ID = 1

# Sensor, window start, mean, generation, source offset.
Row = tuple[str, int, float, int, int]


@contextmanager
def shipped_tables(cassandra: CassandraSettings, replicas: int = 1) -> Iterator[CassandraSettings]:
    """Create a keyspace with the shipped tables and `SENSOR_MINUTE`, yield its settings, and drop it afterwards."""
    keyspace = unique_keyspace("sink")
    with connected(cassandra, "write") as session:
        session.execute(
            f"CREATE KEYSPACE {keyspace} WITH replication = "
            f"{{'class': 'NetworkTopologyStrategy', 'replication_factor': {replicas}}}",
            timeout=60,
        )
        session.set_keyspace(keyspace)
        apply_migrations(session, keyspace, list_migrations())
        session.execute(create_statement(SENSOR_MINUTE.spec), timeout=60)
        try:
            yield cassandra.model_copy(update={"keyspace": keyspace})
        finally:
            session.execute(f"DROP KEYSPACE {keyspace}", timeout=60)


def minute_columns(rows: Sequence[Row]) -> dict[str, Column]:
    """Return sensor_minute rows as the fields of its result topic. All columns of doubles contain the mean."""
    sensor, start, mean, generation, offset = zip(*rows, strict=True)
    time_type = pa.timestamp("us", "UTC")
    values = {
        "sensor_id": sensor,
        "metric": ["temperature"] * len(rows),
        "window_start": pa.array([1000 * t for t in start], time_type),
        "window_end": pa.array([1000 * (t + MINUTE_MS) for t in start], time_type),
        "count": [o + 1 for o in offset],
        **dict.fromkeys(DOUBLES, pa.array(mean, pa.float64())),
        "final": [bool(o % 2) for o in offset],
    }
    [view] = CATALOG.views
    cells = compute_cells(view.layout, pa.table(values), np.zeros(len(rows), np.int64), 0)
    fields = cells_to_records(view, cells, np.array(generation), np.array(offset)).columns
    return {**fields, "sensor_id": spans_from_strings(list(sensor))}  # a worker would shorten a key that is too long


def encoded(topic: str, columns: Mapping[str, Column]) -> list[bytes]:
    """Encode columns as Avro values of a declared topic."""
    values = Encoder(CATALOG.schema_of(topic), SCHEMA_ID).encode(columns)
    return [value for i in range(len(values)) if (value := values.bytes_at(i)) is not None]


def minute_changes(changes: Sequence[tuple[Row, bool]]) -> list[ProducerRecord]:
    """Return the records of sensor_minute for pairs of a row and whether it is deleted."""
    columns = minute_columns([row for row, _ in changes])
    values = encoded(SENSOR_MINUTE.result_topic, columns)
    return [
        ProducerRecord(b"key", value, ((DELETED_HEADER, b"true"),) if is_deleted else ())
        for value, (_, is_deleted) in zip(values, changes, strict=True)
    ]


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
