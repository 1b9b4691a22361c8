"""A join of orders and payments from Kafka into Cassandra, with fluvial and with Flink SQL. DuckDB checks all rows of both."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache

import flink_jobs
import join_pipelines
import jvm
import numpy as np
import processes
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import WrongRowsError, describe_differences, query, read_table
from join_pipelines import ORDERS, PAYMENTS

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text
from fluvial.base.formats.columnar.keys import as_key_text, record_keys
from fluvial.base.formats.columnar.records import I64, Column, Spans, take
from fluvial.base.formats.columnar.strings import joined
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.pipelines.replay.arrow_rows import result_table
from fluvial.producers.simulation import random_generator
from fluvial.producers.ticks import partition_tick
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

START_MS = 1_780_293_600_000  # 2026-06-01T06:00:00Z
MS_PER_ORDER, STORES, CHUNK = 10, 100, 100_000
# Nine orders in ten are paid, up to 20 minutes later. So a quarter of the payments is too late to match.
PAID_SHARE, LONGEST_WAIT_MS = 0.9, 1_200_000
EXPECTED = """
    SELECT store, orders.event_time // 600000 * 600000 AS window_start, count(*) AS orders, count(amount) AS paid,
        sum(amount) AS revenue
    FROM orders LEFT JOIN payments ON orders.order_id = payments.order_id
        AND payments.event_time BETWEEN orders.event_time AND orders.event_time + 900000
    GROUP BY 1, 2"""
FLINK_COLUMNS = "store text, window_start timestamp, orders bigint, paid bigint, revenue double"

Columns = dict[str, Column]


def measure_fluvial(bench: Bench) -> Result:
    """`fluvial run --until-caught-up`."""
    with _filled_deployment(bench) as deployment:
        compile_kernels(bench, deployment, "join")
        with bench.server_usage() as figures:
            usage = deployment.run("run", "--until-caught-up")
        return _checked_result(bench, deployment.settings, "paid", usage, figures)


def measure_flink(bench: Bench) -> Result:
    """Flink SQL, with the number of slots that is faster in wall time."""
    program = jvm.command((*flink_jobs.PEERS, "flink-sql"), "FlinkJoin", bench.build / "bench-classes")
    results = []
    with _filled_deployment(bench) as deployment:
        settings = deployment.settings
        for slots in bench.sizes.flink_slots:
            table = f"flink_paid_{slots}"
            with connected(settings.cassandra, "write", keyspace=settings.cassandra.keyspace) as session:
                session.execute(
                    f"CREATE TABLE {table} ({FLINK_COLUMNS}, PRIMARY KEY (store, window_start))", timeout=60
                )
            arguments = [
                *flink_jobs.job_arguments(bench, settings, ORDERS.name, slots),
                settings.kafka.topic(PAYMENTS.name),
            ]
            with bench.server_usage() as figures:
                usage = processes.measure([*program, *arguments, table], deployment.log)
            result = _checked_result(bench, settings, table, usage, figures)
            results.append(replace(result, note=f"{result.note}; {flink_jobs.slots_text(slots)}"))
    return max(results, key=lambda result: result.events_per_second)


@cache
def generate_events(count: int) -> tuple[Columns, Columns]:
    """Return so many orders and payments together, each in the order of their times."""
    draw, numbers = random_generator(1, 0, 0), np.arange(round(count / (1 + PAID_SHARE)))
    times = START_MS + numbers * MS_PER_ORDER
    stores = _names("store", draw.integers(STORES, size=len(numbers)))
    paid = draw.permutation(numbers)[: count - len(numbers)]
    paid_at = times[paid] + draw.integers(LONGEST_WAIT_MS, size=len(paid))
    order = np.argsort(paid_at)
    amounts = doubles(draw.integers(100, 20_000, len(paid)) / 100)
    return (
        {"order_id": _names("order", numbers), "store": stores, "event_time": longs(times)},
        {"order_id": _names("order", paid[order]), "amount": amounts, "event_time": longs(paid_at[order])},
    )


def _names(prefix: str, numbers: I64) -> Spans:
    return joined([repeat_text(prefix, len(numbers)), as_key_text(longs(numbers))], b"-")


@contextmanager
def _filled_deployment(bench: Bench) -> Iterator[Deployment]:
    with new_deployment(
        bench, "join", worker={"declarations": join_pipelines.__file__, "shipped": False}
    ) as deployment:
        asyncio.run(_fill(deployment.settings, bench.sizes.join_events))
        yield deployment


async def _fill(settings: Settings, count: int) -> None:
    catalog, end_ms = Catalog([join_pipelines.DECLARATION]), START_MS + count * MS_PER_ORDER + 3 * LONGEST_WAIT_MS
    async with Publisher(settings.kafka) as publisher:
        for declared, events in zip((ORDERS, PAYMENTS), generate_events(count), strict=True):
            topic, schema = settings.kafka.topic(declared.name), catalog.schema_of(declared.name)
            with Registry(settings.registry) as registry:
                encoder = Encoder(schema, registry.schema_id(f"{topic}-value", schema))
            total = len(events["order_id"])
            for first in range(0, total, CHUNK):
                rows = np.arange(first, min(first + CHUNK, total))
                columns = {name: take(column, rows) for name, column in events.items()}
                await publisher.publish(topic, record_keys(columns, ["order_id"]), encoder.encode(columns))
            # Flink ends its time at the end of a bounded source.
            await publisher.publish_records(
                topic, [partition_tick(p, end_ms) for p in range(settings.kafka.partitions)]
            )


def _checked_result(
    bench: Bench, settings: Settings, table: str, usage: processes.Usage, figures: dict[str, float]
) -> Result:
    """Return the result of a run.

    Raises:
        WrongRowsError: the table differs from SQL.
    """
    count = bench.sizes.join_events
    orders, payments = map(result_table, generate_events(count))
    expected_rows = query(EXPECTED, orders=orders, payments=payments)
    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
        stored_rows = read_table(session, table)
    if problem := describe_differences(table, ("store", "window_start"), stored_rows, expected_rows):
        raise WrongRowsError(problem)
    note = f"all {len(expected_rows):,} rows equal SQL"
    return Result(
        "join", count, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures | usage.figures(count)
    )
