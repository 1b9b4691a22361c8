"""Throughput of writes to Cassandra: the sink's code, and one `execute_concurrent` statement per row for comparison.

Both write the same rows of a view like sensor_minute. The sink starts with Avro records as in the result topic, the comparison
with Python values.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Any

import numpy as np
from cassandra.concurrent import execute_concurrent_with_args

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.records import Column, RecordColumns, Spans
from fluvial.base.formats.columnar.strings import one_buffer
from fluvial.base.formats.durations import DAY_MS, MINUTE_MS
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import read_records
from fluvial.settings import CassandraSettings, SinkSettings
from fluvial.sinks.app import LANES
from fluvial.sinks.rows import RowBatches, row_batches
from fluvial.sinks.tables import prepare_insert
from fluvial.sinks.waiting_batches import slices_by_key
from fluvial.sinks.writer import CassandraWriter
from support.running_sink import (
    CATALOG,
    MINUTE_TARGET,
    SCHEMA_ID,
    SENSOR_MINUTE,
    decoder,
    minute_columns,
    shipped_tables,
)

PARTITIONS = 4
TOPIC = SENSOR_MINUTE.result_topic


@dataclass(frozen=True, slots=True)
class Measured:
    """One row of the benchmark's table; ``cpu_seconds`` is the CPU time of this process, without Cassandra."""

    name: str
    rows: int
    seconds: float
    cpu_seconds: float


def draw_rows(sensors: range, minute: int) -> dict[str, Column]:
    """Return a row for each of some sensors, in a minute of yesterday."""
    start_ms = (time.time_ns() // 1_000_000 // DAY_MS - 1) * DAY_MS + minute * MINUTE_MS
    means = np.random.default_rng(minute).normal(20, 5, len(sensors)).tolist()
    return minute_columns(
        [(f"sensor-{sensor:06}", start_ms, mean, 0, minute) for sensor, mean in zip(sensors, means, strict=True)]
    )


def list_fetches(keys: int, minutes: range) -> list[list[FetchedBatch]]:
    """Return the fetches of each partition. Each has one minute of its sensors: one row per Cassandra partition."""
    encoder = Encoder(CATALOG.schema_of(TOPIC), SCHEMA_ID)
    share = keys // PARTITIONS

    def fetch(partition: int, minute: int) -> FetchedBatch:
        columns = draw_rows(range(partition, keys, PARTITIONS), minute)
        key, value = one_buffer([columns["sensor_id"], encoder.encode(columns)])
        first = minute * share
        offsets = np.arange(first, first + share)
        records = RecordColumns(TOPIC, partition, offsets, offsets, key, value, np.full(share, -1), first + share)
        return FetchedBatch(TOPIC, partition, first, first + share, len(value.buffer), lambda: records)

    return [[fetch(partition, minute) for minute in minutes] for partition in range(PARTITIONS)]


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
    warm_up = list_fetches(keys, range(minutes))
    measured = list_fetches(keys, range(minutes, 2 * minutes))
    decode = decoder(TOPIC).decode

    async def run(session: Any) -> tuple[float, float]:
        plan = prepare_insert(session, session.keyspace, MINUTE_TARGET.table)
        writer = CassandraWriter(session)
        lanes = asyncio.Semaphore(LANES)

        def prepare(records: RecordColumns) -> RowBatches:
            events = decode(records)
            columns, stamps = MINUTE_TARGET.rows(events.columns)
            now_ms = time.time_ns() // 1_000_000
            rows = np.flatnonzero(events.ok)
            return row_batches(plan, columns, rows, stamps, now_ms=now_ms, rows_per_batch=SinkSettings().rows_per_batch)

        async def write(batches: list[FetchedBatch]) -> None:
            async with lanes:
                records = await asyncio.to_thread(read_records, batches)
                for rows in slices_by_key(records):
                    await writer.write(await asyncio.to_thread(prepare, select_records(records, rows)))

        await asyncio.gather(*map(write, warm_up))
        started, cpu = time.perf_counter(), time.process_time()
        await asyncio.gather(*map(write, measured))
        return time.perf_counter() - started, time.process_time() - cpu

    with shipped_tables(settings) as own, connected(own, "write", keyspace=own.keyspace) as session:
        return Measured(name, keys * minutes, *asyncio.run(run(session)))


def measure_per_row(settings: CassandraSettings, rows: int = 20_000) -> Measured:
    """Measure the driver's `execute_concurrent`: one bound statement per row, 100 at once."""
    columns, stamps = MINUTE_TARGET.rows(draw_rows(range(rows), 0))
    with shipped_tables(settings) as own, connected(own, "write", keyspace=own.keyspace) as session:
        names = list(session.cluster.metadata.keyspaces[own.keyspace].tables[SENSOR_MINUTE.name].columns)
        placeholders = ", ".join("?" for _ in names)
        prepared = session.prepare(
            f"INSERT INTO {SENSOR_MINUTE.name} ({', '.join(names)}) VALUES ({placeholders}) USING TIMESTAMP ?"
        )
        values = [*(_to_python(columns[name]) for name in names), stamps.written.tolist()]
        started, cpu = time.perf_counter(), time.process_time()
        execute_concurrent_with_args(session, prepared, zip(*values, strict=True), concurrency=100)
        return Measured("sink-per-row", rows, time.perf_counter() - started, time.process_time() - cpu)


def _to_python(column: Any) -> list[Any]:
    return [text.decode() for text in column.tolist()] if isinstance(column, Spans) else column.values.tolist()
