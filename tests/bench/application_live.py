"""How far the views of an application are behind under live traffic."""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import processes
import pyarrow as pa
from application_input import PROBE, RowsByTable
from deployments import Deployment
from live_traffic import percentile

from fluvial.base.cassandra import connected
from fluvial.base.transport.publisher import Publisher
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.planned import PlannedView

EVENTS_PER_SECOND = 200
BATCHES_PER_SECOND = 10
SECONDS = 30
# The first checkpoints of a new process are not part of being idle.
SETTLING_SECONDS = 15
IDLE_SECONDS = 20
POLL_SECONDS = 0.1
PATIENCE_SECONDS = 300
IDLE_CORES = "cores when idle"
BUSY_CORES = "cores under traffic"
PEAK_MB = "peak MB under traffic"
LONGEST_DELAY = "longest delay of a probe, ms"
# By view, a function that reads how many probes it has.
Counters = Mapping[str, Callable[[], float]]


class MissingProbeError(processes.MeasuredFailedError):
    """A view is so far behind that the benchmark has stopped waiting."""


def name_median(view: str) -> str:
    """Return the name of a figure."""
    return f"median delay of {view}, ms"


@dataclass(frozen=True, slots=True)
class Traffic:
    """Without ``idle_seconds`` before it, it begins as soon as the new process has shown one probe."""

    events_per_second: int = EVENTS_PER_SECOND
    seconds: int = SECONDS
    idle_seconds: int = IDLE_SECONDS
    #: These begin with it.
    meanwhile: Sequence[Callable[[], Awaitable[None]]] = ()
    #: It is abandoned when this is true of the delays that a view has had so far, in ms.
    has_failed: Callable[[Sequence[float]], bool] | None = None


@dataclass(frozen=True, slots=True)
class LiveRun:
    """``cores``, and ``delays_ms`` for each view, have a value for each second of the traffic."""

    delays_ms: Mapping[str, Sequence[float]]
    cores: Sequence[float]
    start_seconds: float
    idle_cores: float | None
    peak_mb: float
    #: The most that a batch was sent too late. Delays include that.
    sender_delay_ms: float = 0.0

    def select(self, seconds: slice) -> "LiveRun":
        """Return a part of it."""
        delays_ms = {view: delays[seconds] for view, delays in self.delays_ms.items()}
        return replace(self, delays_ms=delays_ms, cores=self.cores[seconds])

    @property
    def second_half(self) -> "LiveRun":
        return self.select(slice(len(self.cores) // 2, None))

    @property
    def slowest_median_ms(self) -> float:
        return max(map(statistics.median, self.delays_ms.values()))

    @property
    def slowest_p99_ms(self) -> float:
        return max(percentile(delays, 99) for delays in self.delays_ms.values())

    @property
    def longest_delay_ms(self) -> float:
        return max(map(max, self.delays_ms.values()))

    @property
    def busy_cores(self) -> float:
        return statistics.mean(self.cores)

    def summarize(self) -> dict[str, float]:
        """Return the figures of a result."""
        figures = {} if self.idle_cores is None else {IDLE_CORES: self.idle_cores}
        figures |= {BUSY_CORES: self.busy_cores, PEAK_MB: self.peak_mb, LONGEST_DELAY: self.longest_delay_ms}
        return figures | {name_median(view): statistics.median(delays) for view, delays in self.delays_ms.items()}


@dataclass(frozen=True, slots=True)
class Probes:
    """One event for the start and one for each second, and the ``counts`` to which they raise the counters of views."""

    table: str
    rows: pa.Table
    counts: range


@contextmanager
def open_counters(
    deployment: Deployment, catalog: Catalog, counters: Mapping[str, str]
) -> Iterator[dict[str, Callable[[], float]]]:
    """Yield functions that read how many probes each view has. It must have the first."""
    cassandra = deployment.settings.cassandra
    with connected(cassandra, "read", keyspace=cassandra.keyspace) as session:
        views = [view for view in catalog.views if view.name in counters]
        yield {view.name: _prepare_counter(session, view, counters[view.name]) for view in views}


def _prepare_counter(session: Any, view: PlannedView, counter: str) -> Callable[[], float]:
    name = view.name
    columns = view.layout.partition_key
    keys = session.execute(f"SELECT DISTINCT {', '.join(columns)} FROM {name}") if columns[1:] else [(PROBE,)]
    [key] = (row for row in keys if row[0] == PROBE)
    condition = " AND ".join(f"{column} = ?" for column in columns)
    # While a row is replaced, both of its versions can be visible. A sum would take that for many probes.
    statement = session.prepare(f"SELECT max({counter}) FROM {name} WHERE {condition}")
    return lambda: session.execute(statement, key).one()[0] or 0


class LiveTraffic:
    """``encoders`` return the records of each table's rows. The views must have the earlier probes."""

    def __init__(
        self,
        deployment: Deployment,
        catalog: Catalog,
        encoders: Mapping[str, Callable[[pa.Table], Any]],
        probes: Probes,
        traffic: Traffic,
        batches: Sequence[RowsByTable],
    ) -> None:
        self._deployment = deployment
        self._catalog = catalog
        self._encoders = encoders
        self._probes = probes
        self._traffic = traffic
        self._batches = batches

    def measure(self, service: processes.Service, counters: Counters) -> LiveRun:
        """Send `BATCHES_PER_SECOND` with the probes, once the service has shown the first probe."""
        return asyncio.run(self._measure(service, counters))

    async def send(self) -> None:
        """Send all events and probes at their times, without watching the views."""
        async with Publisher(self._deployment.settings.kafka) as publisher:
            await self._publish(publisher, self._probes.table, self._probes.rows[:1])
            await self._send(publisher)

    async def _measure(self, service: processes.Service, counters: Counters) -> LiveRun:
        traffic = self._traffic
        probes = self._probes
        started_at = time.monotonic()
        async with Publisher(self._deployment.settings.kafka) as publisher:
            await self._publish(publisher, probes.table, probes.rows[:1])
            for read_count in counters.values():
                await _watch(service, read_count, probes.counts[:1])
            start_seconds = time.monotonic() - started_at
            idle_cores = None
            if traffic.idle_seconds:
                await asyncio.sleep(SETTLING_SECONDS)
                idle_cores = statistics.mean(await _measure_cores(service, traffic.idle_seconds))
            began = time.monotonic()
            sending = asyncio.create_task(self._send(publisher))
            _, cores, *seen_at = await asyncio.gather(
                asyncio.gather(sending, *(begin() for begin in traffic.meanwhile)),
                _measure_cores(service, traffic.seconds),
                *(
                    _watch(service, read_count, probes.counts[1:], traffic.has_failed)
                    for read_count in counters.values()
                ),
            )
        delays_ms = {view: _list_delays_ms(times, began) for view, times in zip(counters, seen_at, strict=True)}
        return LiveRun(delays_ms, cores, start_seconds, idle_cores, service.peak_mb(), 1000 * sending.result())

    async def _send(self, publisher: Publisher) -> float:
        """Return the most seconds by which a batch was late."""
        longest_delay = 0.0
        probes = self._probes
        began = time.monotonic()
        for number, batch in enumerate(self._batches):
            due_at = began + number / BATCHES_PER_SECOND
            await asyncio.sleep(due_at - time.monotonic())
            second = number // BATCHES_PER_SECOND
            probe = probes.rows.slice(1 + second, 1 if number == _choose_batch(second) else 0)
            tables = {**batch, probes.table: pa.concat_tables([batch[probes.table], probe])}
            await asyncio.gather(
                *(self._publish(publisher, table, rows) for table, rows in tables.items() if len(rows))
            )
            longest_delay = max(longest_delay, time.monotonic() - due_at)
        return longest_delay

    async def _publish(self, publisher: Publisher, table: str, rows: pa.Table) -> None:
        records = self._encoders[table](rows.combine_chunks())
        await publisher.publish(self._catalog.tables[table].topic, records.keys, records.values)


def _choose_batch(second: int) -> int:
    """Return the batch with the probe of a second. At a fixed place, all probes would meet the worker's timers alike."""
    return second * BATCHES_PER_SECOND + 3 * second % BATCHES_PER_SECOND


def _time_probe(second: int) -> float:
    return _choose_batch(second) / BATCHES_PER_SECOND


async def _measure_cores(service: processes.Service, seconds: int) -> list[float]:
    """Return the CPU time of each of the next seconds."""
    began = time.monotonic()
    totals = []
    for second in range(1 + seconds):
        await asyncio.sleep(began + second - time.monotonic())
        totals.append(service.cpu_seconds())
    return [after - before for before, after in pairwise(totals)]


async def _watch(
    service: processes.Service,
    read_count: Callable[[], float],
    counts: range,
    has_failed: Callable[[Sequence[float]], bool] | None = None,
) -> list[float]:
    """Return when a view has first reached each of some ascending counts, of which one is sent per second."""
    began = time.monotonic()
    seen_at: list[float] = []
    while len(seen_at) < len(counts):
        service.require_running()
        if time.monotonic() > began + len(seen_at) + PATIENCE_SECONDS:
            raise MissingProbeError(f"a view lacks a probe after {PATIENCE_SECONDS} s; see {service.log}")
        await asyncio.sleep(POLL_SECONDS)
        reached = await asyncio.to_thread(read_count)
        seen_at += [time.monotonic() for count in counts[len(seen_at) :] if count <= reached]
        if has_failed and has_failed(_list_delays_ms(seen_at, began)):
            raise MissingProbeError(f"too many of the first {len(seen_at)} probes were late")
    return seen_at


def _list_delays_ms(seen_at: Sequence[float], began: float) -> list[float]:
    return [1000 * (at - began - _time_probe(second)) for second, at in enumerate(seen_at)]
