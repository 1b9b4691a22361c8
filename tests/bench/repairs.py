"""The benchmark of repairs, on the servers of `fluvial up`: ``python tests/bench/repairs.py latency|backlog [EVENTS]``.

It measures the time from a late event to its row in logs of two lengths, and a backlog with and without late events.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import load
import numpy as np
from workloads import Input, catalog_of

from fluvial.base.cassandra import connected
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.provision.deployment import provision
from fluvial.pipelines.repair.deferred_log import DeferredLog
from fluvial.pipelines.tasks.extension import PipelineTasks
from fluvial.services.lifecycle import run_apps
from fluvial.services.sink import build_sink
from fluvial.services.worker import build_worker
from fluvial.settings import Settings, load_settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.app import Worker

EVENTS = 10_000_000
SOURCE = Input()
LATE_EVENTS, REPEATS = 9, 3
POLL_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class Log:
    """A topic of readings, and a pipeline like ``sensor_minute`` that reads it."""

    settings: Settings
    topic: str
    table: str
    events: int

    @property
    def catalog(self) -> Catalog:
        return catalog_of(self.topic, self.table)

    async def publish(self, parts: Iterator[dict[str, Column]]) -> None:
        schema = self.catalog.schema_of(self.topic)
        with Registry(self.settings.registry) as registry:
            encoder = Encoder(schema, registry.schema_id(f"{self.topic}-value", schema))
        async with Publisher(self.settings.kafka) as publisher:
            for columns in parts:
                await publisher.publish(self.topic, columns["sensor_id"], encoder.encode(columns))
            await publisher.flush()

    def with_group(self, number: int) -> "Log":
        """Return the log with workers that have not read it yet."""
        worker = self.settings.worker.model_copy(update={"group": f"{self.table}-worker{number}"})
        other = replace(self, settings=self.settings.model_copy(update={"worker": worker}))
        settings = other.settings
        provision(settings.kafka, settings.registry, settings.cassandra, worker.group, other.catalog)
        return other


def readings(events: int, late_every: int) -> Iterator[dict[str, Column]]:
    """Yield readings; one in ``late_every`` (0: none) is ten minutes late."""
    rng = np.random.default_rng(load.SEED)
    for first in range(0, events, load.CHUNK):
        columns = load.readings(rng, first, min(load.CHUNK, events - first), SOURCE)
        if late_every:
            columns["event_time"].values[::late_every] -= load.LATE_MS
        yield columns


@contextmanager
def filled_log(name: str, events: int, late_every: int = 0) -> Iterator[Log]:
    settings, name = load.with_partitions(load_settings(), SOURCE.partitions), f"bench_{name}_{int(time.time())}"
    sections = {"cassandra": {"keyspace": name}, "sink": {"group": f"{name}-sink"}}
    settings = settings.model_copy(update={s: getattr(settings, s).model_copy(update=v) for s, v in sections.items()})
    try:
        log = Log(settings, f"{name}.readings", name, events).with_group(0)
        asyncio.run(log.publish(readings(events, late_every)))
        yield log
    finally:
        for prefix in (name, f"fluvial.{name}"):
            load.delete_topics(settings.kafka, prefix)
        with connected(settings.cassandra, "write") as session:
            session.execute(f"DROP KEYSPACE IF EXISTS {name}", timeout=60)


def run_services[T](log: Log, measure: Callable[[Worker], Awaitable[T]], *, with_sink: bool) -> T:
    async def run() -> T:
        with Registry(log.settings.registry) as registry:
            worker = build_worker(log.settings, log.catalog, registry)
            sinks = [build_sink(log.settings, log.catalog, registry)] if with_sink else []
            result = asyncio.ensure_future(measure(worker))
            await run_apps([worker.app, *(sink.app for sink in sinks)], result)
            for sink in sinks:
                sink.close()
            return result.result()

    return asyncio.run(run())


async def wait_for(condition: Callable[[], Any]) -> float:
    """Return the time at which a condition is true."""
    while not await asyncio.to_thread(condition):  # noqa: ASYNC110 — there is no event for it
        await asyncio.sleep(POLL_SECONDS)
    return time.perf_counter()


def processed(worker: Worker) -> int:
    return sum(stage.next_offset for stage in worker.stages.values())


def measure_latency(log: Log) -> str:
    """Send single late events for windows all over the log, and wait for each row in Cassandra."""
    offsets, seconds, read = [], [], DeferredLog.read
    cassandra, progress = log.settings.cassandra, GroupProgress(log.settings.kafka)

    def counted_read(self: DeferredLog, topic: str, partition: int, span: tuple[int, int]) -> AsyncGenerator[Any]:
        offsets.append(span[1] - span[0])
        return read(self, topic, partition, span)

    def is_written() -> bool:
        positions = progress.positions(log.settings.sink.group, {log.catalog.engine.pipelines[0].result_topic})
        return all(position.committed >= position.end for position in positions)

    async def measure(worker: Worker) -> None:
        await wait_for(lambda: processed(worker) == log.events)
        await worker.finish()
        await wait_for(is_written)
        rng, minutes = np.random.default_rng(2), log.events // SOURCE.sensors // 60
        for number in range(LATE_EVENTS):
            start = (load.BEGIN_MS // MINUTE_MS + 1 + (minutes - 5) * number // LATE_EVENTS) * MINUTE_MS
            event = load.readings(rng, log.events + number, 1, SOURCE) | {"event_time": longs([start])}
            key = *(event[name].bytes_at(0).decode() for name in ("sensor_id", "metric")), datetime_from_ms(start)

            def count(key: Any = key) -> int:
                return session.execute(query, (*key[:2], key[2].date(), key[2])).one().count_

            before = count()
            await asyncio.sleep(rng.random())
            await log.publish(iter([event]))
            sent = time.perf_counter()
            seconds.append(await wait_for(lambda before=before: count() > before) - sent)

    query = f'SELECT "count" AS count_ FROM {log.table} WHERE sensor_id = %s AND metric = %s AND day = %s AND window_start = %s'
    with (
        connected(cassandra, "read", keyspace=cassandra.keyspace) as session,
        mock.patch.object(DeferredLog, "read", counted_read),
    ):
        run_services(log, measure, with_sink=True)
    return (
        f"{log.events:,} events: in its row after {statistics.median(seconds):.1f} s, at most {max(seconds):.1f} s; "
        f"{sum(offsets) // LATE_EVENTS:,} records read for each"
    )


def measure_backlog(log: Log) -> tuple[float, float]:
    """Return the events per second of live processing after the first fifth, and the seconds that repairs take longer."""

    async def measure(worker: Worker) -> tuple[float, float]:
        started = await wait_for(lambda: processed(worker) >= log.events // 5)
        left = log.events - processed(worker)
        ended = await wait_for(lambda: processed(worker) == log.events)
        await worker.extension(PipelineTasks).repair_all()
        return left / (ended - started), time.perf_counter() - ended

    rate, seconds = run_services(log, measure, with_sink=False)
    print(f"{log.table}: {rate:,.0f} events/s, repaired {seconds:.1f} s later", file=sys.stderr, flush=True)
    return rate, seconds


def print_latency(events: int) -> None:
    for length in (events // 10, events):
        with filled_log("latency", length) as log:
            print(measure_latency(log), flush=True)


def print_backlog(events: int) -> None:
    with filled_log("in_order", events) as in_order, filled_log("late", events, late_every=100) as late:
        runs = [[measure_backlog(log.with_group(n)) for log in (in_order, late)] for n in range(REPEATS)]
    for name, results in zip(("no late events", "1 % late events"), zip(*runs, strict=True), strict=True):
        rates, seconds = zip(*results, strict=True)
        shown = ", ".join(f"{rate:,.0f}" for rate in rates)
        print(f"{name}: {shown} events/s; all are repaired {statistics.median(seconds):.1f} s later")


if __name__ == "__main__":
    {"latency": print_latency, "backlog": print_backlog}[sys.argv[1]](int(sys.argv[2]) if sys.argv[2:] else EVENTS)
