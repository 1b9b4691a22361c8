"""Pass the log through the drivers of a replay: in threads, at a limited rate, and as often as they need it."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.events import PartitionReader
from fluvial.pipelines.replay.plan import ReplayPlan

BATCHES_PER_WORKER = 2
REPORT_SECONDS = 0.5

OffsetRanges = Mapping[int, tuple[int, int]]
# Yields the batches of the given offset ranges, in offset order per partition.
ReadBatches = Callable[[OffsetRanges], AsyncIterator[FetchedBatch]]


@dataclass(frozen=True, slots=True)
class ReadProgress:
    """The progress of reading: ``done`` of ``total`` offsets, at ``per_second``."""

    done: int
    total: int
    per_second: float

    @property
    def eta_seconds(self) -> float:
        """The remaining time at this rate."""
        return (self.total - self.done) / self.per_second if self.per_second else float("inf")


class Throttle:
    """Limits the average rate to ``rate`` records per second (0: no limit)."""

    def __init__(self, rate: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._rate = rate
        self._clock = clock
        self._free_at = 0.0

    def wait_seconds(self, records: int) -> float:
        """Return how long to wait after a batch of this many records."""
        if not self._rate:
            return 0.0
        now = self._clock()
        self._free_at = max(self._free_at, now) + records / self._rate
        return self._free_at - now


class LogPasses:
    """Reads the offset ranges of a plan for the partitions that have drivers."""

    def __init__(
        self,
        plan: ReplayPlan,
        readers: Mapping[int, PartitionReader],
        drivers: Mapping[int, Driver],
        *,
        workers: int,
        rate: float,
        report: Callable[[ReadProgress], None],
    ) -> None:
        self._plan = plan
        self._readers = readers
        self._drivers = drivers
        self._workers = workers
        self._throttle = Throttle(rate)
        self._report = report
        self._done = self._total = 0
        self._started_at = self._reported_at = 0.0

    async def run(self, read: ReadBatches) -> int:
        """Read all records once, and some of them again if late events require it. Return how many are invalid.

        Raises:
            FluvialError: reading or aggregating failed.
        """
        ranges = {partition: self._plan.stretches[partition] for partition in self._drivers}
        self._total = sum(end - start for start, end in ranges.values())
        self._started_at = time.monotonic()
        if all_versions := [reader.versions for reader in self._readers.values() if reader.versions is not None]:
            self._total *= 2
            await self._run_pass(read, ranges, self._add_versions)
            for versions in all_versions:
                versions.finish()
        if self._plan.across_partitions:
            for partition, offsets in sorted(ranges.items()):
                await self._run_pass(read, {partition: offsets}, self._process)
        else:
            await self._run_pass(read, ranges, self._process)
        # The next pass meets some of them again.
        invalid_records = sum(reader.invalid_records for reader in self._readers.values())
        ranges = {
            partition: repeated
            for partition, driver in self._drivers.items()
            if (repeated := driver.offsets_to_repeat())
        }
        self._total += sum(end - start for start, end in ranges.values())
        await self._run_pass(read, ranges, self._process_again)
        self._report_progress()
        return invalid_records

    async def _run_pass(
        self, read: ReadBatches, ranges: OffsetRanges, consume: Callable[[RecordColumns], None]
    ) -> None:
        """Consume batches in threads, those of one partition in order. The first exception is raised."""
        free_slots = asyncio.Semaphore(BATCHES_PER_WORKER * self._workers)
        last_tasks: dict[int, asyncio.Task[None]] = {}

        async def consume_after(previous: "asyncio.Task[None] | None", batch: FetchedBatch, end: int) -> None:
            try:
                if previous is not None:
                    await previous
                await asyncio.get_running_loop().run_in_executor(
                    pool, lambda: consume(before_offset(batch.columns(), end))
                )
            finally:
                free_slots.release()
            if time.monotonic() - self._reported_at >= REPORT_SECONDS:
                self._report_progress()

        try:
            with ThreadPoolExecutor(self._workers, "fluvial-replay") as pool:
                async with asyncio.TaskGroup() as tasks:
                    async for batch in read(ranges):
                        await free_slots.acquire()
                        _, end = ranges[batch.partition]
                        previous = last_tasks.get(batch.partition)
                        last_tasks[batch.partition] = tasks.create_task(consume_after(previous, batch, end))
                        await self._count_and_throttle(min(batch.next_offset, end) - batch.first_offset)
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _count_and_throttle(self, records: int) -> None:
        self._done += records
        if (seconds := self._throttle.wait_seconds(records)) > 0:
            await asyncio.sleep(seconds)

    def _add_versions(self, records: RecordColumns) -> None:
        self._readers[records.partition].add_versions(records)

    def _process(self, records: RecordColumns) -> None:
        if (batch := self._readers[records.partition].select_events(records)) is not None:
            self._drivers[records.partition].process(records.partition, batch)

    def _process_again(self, records: RecordColumns) -> None:
        if (batch := self._readers[records.partition].select_events(records)) is not None:
            self._drivers[records.partition].process_again(batch)

    def _report_progress(self) -> None:
        self._reported_at = time.monotonic()
        seconds = max(self._reported_at - self._started_at, 1e-9)
        self._report(ReadProgress(self._done, self._total, self._done / seconds))
