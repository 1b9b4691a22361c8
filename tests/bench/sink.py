"""Throughput of writes to Cassandra: the sink's code, and one `execute_concurrent` statement per row for comparison.

Both write the same sensor_minute rows (21 columns) to one table. The sink starts with Avro records as in the result topic,
the comparison with Python values.
"""

import asyncio
import contextlib
import multiprocessing
import resource
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from cassandra.concurrent import execute_concurrent_with_args
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import Column, RecordColumns, Spans
from fluvial.base.formats.columnar.strings import one_buffer
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import read_records
from fluvial.base.transport.publisher import Publisher
from fluvial.deployment.provision.tables import migrations_in, statements
from fluvial.pipelines.shipped import DECLARATION, SENSOR_MINUTE
from fluvial.settings import CassandraSettings, KafkaSettings, SinkSettings
from fluvial.sinks.app import LANES, Sink, SinkTopic
from fluvial.sinks.rows import result_timestamps, row_batches, time_buckets
from fluvial.sinks.tables import prepare_insert, result_target
from fluvial.sinks.waiting_batches import slices_by_key
from fluvial.sinks.writer import CassandraWriter
from fluvial.stream_apps.plan.graph import Catalog

KEYSPACE = "fluvial_bench"
MINUTE_MS = 60_000
DAY_MS = 86_400_000
# Number of such rows in a fetch of 8 MiB.
FETCHED = 60_000
DOUBLES = ("sum", "mean", "min", "max", "first", "last", "stddev", "p50", "p95", "p99")
SCHEMA_ID = 1
PARTITIONS = 4


@dataclass(frozen=True, slots=True)
class Measured:
    """One row of the benchmark's table; ``cpu_seconds`` is the CPU time of this process, without Cassandra."""

    name: str
    rows: int
    seconds: float
    cpu_seconds: float
    peak_mb: float

    def __str__(self) -> str:
        return (
            f"{self.name:<14} {self.rows / self.seconds:>10,.0f} rows/s   {self.rows / self.cpu_seconds:>10,.0f} "
            f"rows/CPU s   {self.peak_mb:,.0f} MB"
        )


@contextlib.contextmanager
def empty_table(settings: CassandraSettings) -> Iterator[Any]:
    """Yield a session of the benchmark's keyspace with empty tables."""
    with connected(settings, "write") as session:
        session.execute(
            f"CREATE KEYSPACE IF NOT EXISTS {KEYSPACE} WITH replication = "
            "{'class': 'SimpleStrategy', 'replication_factor': 1}",
            timeout=60,
        )
        session.set_keyspace(KEYSPACE)
        for migration in migrations_in(DECLARATION.schema_dir, "bench"):
            for statement in statements(migration.text):
                session.execute(statement, timeout=60)
        session.execute("TRUNCATE sensor_minute", timeout=60)
        session.cluster.refresh_schema_metadata()
        yield session


def minute_rows(first: int, n: int, keys: int, partition: int = 0, partitions: int = 1) -> dict[str, Column]:
    """Return rows ``first`` … of a partition's share of the sensors, minute by minute, from the start of yesterday."""
    i = np.arange(first, first + n)
    share = keys // partitions
    start = (int(time.time() * 1000) // DAY_MS - 1) * DAY_MS + (i // share) * MINUTE_MS
    rng = np.random.default_rng(first)
    return {
        "sensor_id": spans_from_strings([f"sensor-{k:06d}" for k in (partition + partitions * (i % share)).tolist()]),
        "metric": repeat_text("temperature", n),
        "window_start": longs(start),
        "window_end": longs(start + MINUTE_MS),
        "count": longs(np.full(n, 60)),
        **{name: doubles(rng.normal(20, 5, n)) for name in DOUBLES},
        "duplicates": longs(np.zeros(n)),
        "final": longs(np.ones(n)),
        "generation": longs(np.zeros(n)),
        "source_partition": longs(np.full(n, 2)),
        "source_offset": longs(i * 60),
    }


def fetches(keys: int, minutes: range) -> list[list[FetchedBatch]]:
    """Return the fetches of each partition. Each has one minute of its sensors: one row per Cassandra partition."""
    encoder = Encoder(Catalog((DECLARATION,)).schema_of(SENSOR_MINUTE.result_topic), SCHEMA_ID)
    topic, share = SENSOR_MINUTE.result_topic, keys // PARTITIONS

    def fetch(partition: int, first: int) -> FetchedBatch:
        columns = minute_rows(first, share, keys, partition, PARTITIONS)
        key, value = one_buffer([columns["sensor_id"], encoder.encode(columns)])
        offsets, no_headers = np.arange(first, first + share), np.full(share, -1)
        records = RecordColumns(topic, partition, offsets, offsets, key, value, no_headers, first + share)
        return FetchedBatch(topic, partition, first, first + share, len(value.buffer), lambda: records)

    return [[fetch(partition, minute * share) for minute in minutes] for partition in range(PARTITIONS)]


def measure_sink(settings: CassandraSettings) -> Measured:
    """Measure the sink in a backlog: 30 fetches of each partition wait, and are written together."""
    return _measure_writes(settings, "sink", keys=16_000, minutes=30)


def measure_live_sink(settings: CassandraSettings) -> Measured:
    """Measure the sink without a backlog: each fetch is written at once."""
    return _measure_writes(settings, "sink-live", keys=120_000, minutes=1)


def _measure_writes(settings: CassandraSettings, name: str, keys: int, minutes: int) -> Measured:
    """Measure the sink without Kafka: Avro records → columns → packed batches → Cassandra's acknowledgement.

    As many other rows are written first, as a warm-up for the JVM's compilers: until then, a row takes twice the time.
    """
    warm_up, measured = fetches(keys, range(minutes)), fetches(keys, range(minutes, 2 * minutes))
    decoder = Decoder(
        Catalog((DECLARATION,)).schema_of(SENSOR_MINUTE.result_topic),
        StaticSchemas({SCHEMA_ID: Catalog((DECLARATION,)).schema_of(SENSOR_MINUTE.result_topic)}),
    )

    async def run(session: Any) -> tuple[float, float]:
        plan = prepare_insert(session, KEYSPACE, SENSOR_MINUTE.table)
        writer = CassandraWriter(session)

        def prepare(r: RecordColumns) -> Any:
            events = decoder.decode(r)
            columns = dict(events.columns)
            columns["day"] = time_buckets(columns["window_start"].values, "day")
            stamps = result_timestamps(columns, SENSOR_MINUTE.table.retention_days)
            return row_batches(
                plan,
                columns,
                np.flatnonzero(events.ok),
                stamps,
                now_ms=int(time.time() * 1000),
                rows_per_batch=SinkSettings().rows_per_batch,
            )

        lanes = asyncio.Semaphore(LANES)

        async def write(batches: list[FetchedBatch]) -> None:
            async with lanes:
                records = await asyncio.to_thread(read_records, batches)
                for rows in slices_by_key(records):
                    await writer.write(await asyncio.to_thread(prepare, select_records(records, rows)))

        await asyncio.gather(*map(write, warm_up))
        started, cpu = time.perf_counter(), time.process_time()
        await asyncio.gather(*map(write, measured))
        return time.perf_counter() - started, time.process_time() - cpu

    with empty_table(settings) as session:
        seconds, cpu_seconds = asyncio.run(run(session))
    return Measured(name, keys * minutes, seconds, cpu_seconds, _peak_mb())


def publish_rows(kafka: KafkaSettings, topic: str, rows: int, keys: int) -> None:
    """Publish rows by sensor; in a separate process, so that its memory is not counted for the sink."""
    encoder = Encoder(Catalog((DECLARATION,)).schema_of(SENSOR_MINUTE.result_topic), SCHEMA_ID)

    async def publish() -> None:
        async with Publisher(kafka) as publisher:
            for first in range(0, rows, FETCHED):
                columns = minute_rows(first, min(FETCHED, rows - first), keys)
                names = columns["sensor_id"]
                assert isinstance(names, Spans)
                await publisher.publish(topic, names, encoder.encode(columns))
            await publisher.flush()

    asyncio.run(publish())


def measure_sink_app(
    kafka: KafkaSettings, settings: CassandraSettings, rows: int = 300_000, keys: int = 1_000
) -> Measured:
    """Measure the sink's Faust app from the first fetched record to the last acknowledged row."""
    topic = f"fluvial-bench-{uuid.uuid4().hex[:8]}"
    admin = AdminClient(librdkafka_config(kafka))
    admin.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result(30)
    schema = Catalog((DECLARATION,)).schema_of(SENSOR_MINUTE.result_topic)
    decoder = Decoder(schema, StaticSchemas({SCHEMA_ID: schema}))

    async def run(session: Any) -> tuple[float, float]:
        target = result_target(SENSOR_MINUTE.table)
        cassandra = settings.model_copy(update={"keyspace": KEYSPACE})
        sink = Sink(
            kafka,
            SinkSettings(group=topic),
            cassandra,
            session,
            [SinkTopic(topic, target, decoder, lambda _records, _errors: ())],
        )
        running = asyncio.create_task(sink.app.run())
        while sink.counts.read == 0:  # noqa: ASYNC110 — counters have no event
            await asyncio.sleep(0.005)
        started, cpu = time.perf_counter(), time.process_time()
        counts = sink.writer.counts
        while counts.rows + counts.superseded < rows and not running.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        durations = time.perf_counter() - started, time.process_time() - cpu
        await sink.app.stop()
        await running
        return durations

    publishing = multiprocessing.get_context("spawn").Process(target=publish_rows, args=(kafka, topic, rows, keys))
    publishing.start()
    publishing.join()
    try:
        with empty_table(settings) as session:
            seconds, cpu_seconds = asyncio.run(run(session))
    finally:
        admin.delete_topics([topic])[topic].result(30)
    return Measured("sink", rows, seconds, cpu_seconds, _peak_mb())


def measure_per_row(settings: CassandraSettings, rows: int = 20_000, keys: int = 1_000) -> Measured:
    """Measure the driver's `execute_concurrent`: one bound statement per row, 100 at once."""
    columns = minute_rows(0, rows, keys)
    columns["day"] = time_buckets(columns["window_start"].values, "day")
    with empty_table(settings) as session:
        names = list(session.cluster.metadata.keyspaces[KEYSPACE].tables["sensor_minute"].columns)
        placeholders = ", ".join("?" for _ in names)
        prepared = session.prepare(
            f"INSERT INTO {KEYSPACE}.sensor_minute ({', '.join(names)}) VALUES ({placeholders}) USING TIMESTAMP ?"
        )
        values = [_python(columns[name]) for name in names]
        values.append(result_timestamps(columns, 0).written.tolist())
        started, cpu = time.perf_counter(), time.process_time()
        execute_concurrent_with_args(session, prepared, zip(*values, strict=True), concurrency=100)
        seconds, cpu_seconds = time.perf_counter() - started, time.process_time() - cpu
    return Measured("sink-per-row", rows, seconds, cpu_seconds, _peak_mb())


def _python(column: Any) -> list[Any]:
    if hasattr(column, "values"):
        return column.values.tolist()
    return [column.bytes_at(i).decode() for i in range(len(column))]


def _peak_mb() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


if __name__ == "__main__":
    from fluvial.settings import load_settings

    found = load_settings()
    print(measure_sink_app(found.kafka, found.cassandra))
    print(measure_sink(found.cassandra))
    print(measure_live_sink(found.cassandra))
    print(measure_per_row(found.cassandra))
