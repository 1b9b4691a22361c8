"""A JSON topic of another system into Cassandra, with fluvial and with Flink SQL. DuckDB checks all rows of both."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache

import duckdb
import flink_jobs
import json_orders
import jvm
import load
import processes
import pyarrow as pa
from bench import Bench, Result
from deployments import Deployment, compile_kernels, new_deployment
from expected_rows import WrongRowsError, describe_differences, query, read_table
from json_orders import ORDERS, SOURCE

from fluvial.base.cassandra import connected
from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.publisher import Publisher
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.copy_names import copier_id

PARTITIONS = 4
POLL_SECONDS = 0.1
# A thousand orders per second of event time, in a hundred stores. As JSON, one has about 200 bytes.
ORDERS_SQL = """
SELECT 'order-' || (hash(i) % 10000000000) AS order_id, 1767225600000 + i AS event_time, 'store-' || hash(i, 1) % 100 AS store,
    hash(i, 2) % 1000000 AS customer, hash(i, 3) % 20000 / 100 AS total, 1 + hash(i, 4) % 9 AS items
FROM range({count}) AS numbers(i)"""
JSON_SQL = """
SELECT order_id, concat('{"order_id": "', order_id,
    '", "created_at": "', strftime(epoch_ms(event_time), '%Y-%m-%dT%H:%M:%S.%gZ'),
    '", "store": {"id": "', store, '", "country": "DE"}, "customer": ', customer, ', "total": ', total, ', "items": ', items,
    ', "channel": "web", "note": "leave at the door"}') AS value
FROM orders"""
EXPECTED_SQL = """
SELECT store, event_time // 60000 * 60000 AS window_start, count(*) AS orders, sum(total) AS revenue FROM orders GROUP BY ALL"""
KEY = ("store", "window_start")


def prepare(bench: Bench) -> None:
    """Fill the topic."""
    kafka, count = bench.servers().kafka, bench.sizes.json_orders
    if load.records_in(kafka, SOURCE) != count:
        bench.echo(f"filling {SOURCE}")
        load.delete_topics(kafka, SOURCE)
        load.create_topic(kafka, SOURCE, PARTITIONS)
        asyncio.run(_fill(kafka, count))


def measure_copier(bench: Bench) -> Result:
    """`fluvial copier` alone, from its first transaction with events to its last."""
    with _deployment(bench) as deployment, deployment.start("copier") as service:
        kafka = deployment.settings.kafka
        progress, group = GroupProgress(kafka), copier_id(kafka, kafka.topic(ORDERS.name))

        def wait_for_lag(at_most: int) -> tuple[int, float, float]:
            while (lag := progress.lag(group, [SOURCE])) > at_most:
                service.require_running()
                time.sleep(POLL_SECONDS)
            return lag, time.monotonic(), service.cpu_seconds()

        events, started, cpu_before = wait_for_lag(bench.sizes.json_orders - 1)
        _, ended, cpu_after = wait_for_lag(0)
        return Result("json-copier", events, ended - started, cpu_after - cpu_before, service.peak_mb())


def measure_fluvial(bench: Bench) -> Result:
    """`fluvial run --until-caught-up`: copier, worker and sink."""
    with _deployment(bench) as deployment:
        compile_kernels(bench, deployment, "json")
        with bench.server_usage() as figures:
            usage = deployment.run("run", "--until-caught-up")
        return _checked_result(bench, "json-orders", deployment.settings, "revenue", usage, figures)


def measure_flink(bench: Bench) -> Result:
    """Flink SQL with its JSON format, and the number of slots that is faster in wall time."""
    program = jvm.command((*flink_jobs.PEERS, "flink-sql", "flink-json"), "FlinkJson", bench.build / "bench-classes")
    results = []
    with _deployment(bench) as deployment:
        settings = deployment.settings
        unprefixed = settings.model_copy(update={"kafka": settings.kafka.model_copy(update={"topic_prefix": ""})})
        for slots in bench.sizes.flink_slots:
            table = f"flink_revenue_{slots}"
            with connected(settings.cassandra, "write", keyspace=settings.cassandra.keyspace) as session:
                columns = "store text, window_start timestamp, orders bigint, revenue double"
                session.execute(f"CREATE TABLE {table} ({columns}, PRIMARY KEY (store, window_start))", timeout=60)
            arguments = flink_jobs.job_arguments(bench, unprefixed, SOURCE, slots)
            with bench.server_usage() as figures:
                usage = processes.measure([*program, *arguments, table], deployment.log)
            result = _checked_result(bench, "flink-json-orders", settings, table, usage, figures)
            results.append(replace(result, note=f"{result.note}; {flink_jobs.slots_text(slots)}"))
    return max(results, key=lambda result: result.events_per_second)


@contextmanager
def _deployment(bench: Bench) -> Iterator[Deployment]:
    prepare(bench)
    with new_deployment(bench, "json", worker={"declarations": json_orders.__file__, "shipped": False}) as deployment:
        yield deployment


async def _fill(kafka: KafkaSettings, count: int) -> None:
    with duckdb.connect() as connection:
        connection.register("orders", _orders(count))
        async with Publisher(kafka) as publisher:
            for batch in connection.sql(JSON_SQL).to_arrow_reader(100_000):
                await publisher.publish(SOURCE, spans_from_arrow(batch["order_id"]), spans_from_arrow(batch["value"]))


def _checked_result(
    bench: Bench, name: str, settings: Settings, table: str, usage: processes.Usage, figures: dict[str, float]
) -> Result:
    """Return the result of a run.

    Raises:
        WrongRowsError: the table differs from SQL.
    """
    count = bench.sizes.json_orders
    expected_rows = query(EXPECTED_SQL, orders=_orders(count))
    with connected(settings.cassandra, "read", keyspace=settings.cassandra.keyspace) as session:
        stored_rows = read_table(session, table)
    if problem := describe_differences(table, KEY, stored_rows, expected_rows):
        raise WrongRowsError(problem)
    note = f"all {len(expected_rows):,} rows equal SQL"
    return Result(name, count, usage.seconds, usage.cpu_seconds, usage.peak_mb, note, figures=figures)


@cache
def _orders(count: int) -> pa.Table:
    with duckdb.connect() as connection:
        return connection.sql(ORDERS_SQL.format(count=count)).to_arrow_table()
