"""The task of a worker that repairs its partitions in the background."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass, replace
from typing import Any, Protocol

from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import before_offset
from fluvial.base.formats.parsing.timestamps import readable_utc
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.errors import FluvialError, PublishError
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.corrections import CorrectionEncoder, Encoded
from fluvial.pipelines.repair.protocol import Correction, Job, Outcome, repairs_in
from fluvial.pipelines.repair.queue import MOST_ENTRIES_PER_JOB
from fluvial.pipelines.repair.shared_reads import share_reads
from fluvial.pipelines.repair.slices import DecodingCache, Offsets, Read, Surroundings, resume
from fluvial.stream_apps.worker.stage import PartitionStage

log = logging.getLogger(__name__)

# Late events are collected between two rounds of a pipeline, for as long as the last one took, within these limits.
LEAST_PAUSE_SECONDS = 1.0
MOST_PAUSE_SECONDS = 10.0
# Limits memory: an operator only limits that of one job.
MOST_JOBS = 3
# A bounded run repairs so many partitions in parallel, each with up to `MOST_JOBS`.
PARALLEL_PARTITIONS = 2
RETRY_SECONDS = 10.0
# While live processing has a backlog, repairs get this share of the time.
BUSY_SHARE = 0.1
# How soon a repair that gives way notices the end of the backlog.
BACKLOG_POLL_SECONDS = 0.5
# A bounded run collects so many entries of a partition during a backlog. A much longer queue would merge the entries of different
# windows, and the rows between these would be published again.
COLLECTED_ENTRIES = MOST_ENTRIES_PER_JOB * 4 // 5


class RepairLog(Protocol):
    """Where repairs read. Its methods may run concurrently, and raise a `FluvialError` if a server does not answer."""

    async def surroundings(self, pipeline: PlannedPipeline, partition: int) -> Surroundings:
        """Return which offsets can be read now, which are erased, and what replays have written."""

    async def seek(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the greatest offset before which all records are known to be older than a timestamp."""

    def read(self, topic: str, partition: int, offsets: Offsets) -> AsyncGenerator[FetchedBatch]:
        """Yield the records of an available range. The last batch may extend beyond its end."""

    async def close(self) -> None:
        """Disconnect."""


class AssignedPartition(Protocol):
    """The stage of a partition, and the lock for using it. ``has_new_repairs`` asks for a checkpoint."""

    stage: PartitionStage
    lock: asyncio.Lock
    has_new_repairs: bool


@dataclass(frozen=True, slots=True)
class RepairHost:
    """What the service needs from its worker.

    Attributes:
        partitions: returns the assigned partitions.
        encoder: returns the encoder for a stage.
        publish: publishes records, and returns when Kafka has acknowledged them.
        settled: is told about the corrections of each job, with the stage's lock.
        fail_stop: stops the worker with an error.
        clock: monotonic seconds.
        is_live: returns False in a bounded run.
    """

    partitions: Callable[[], Sequence[AssignedPartition]]
    encoder: Callable[[PartitionStage], CorrectionEncoder]
    publish: Callable[[list[Encoded]], Awaitable[None]]
    settled: Callable[[PartitionStage, Sequence[Correction]], None]
    fail_stop: Callable[[Exception], Awaitable[None]]
    clock: Callable[[], float]
    is_live: Callable[[], bool]


@dataclass(slots=True)
class _Pass:
    """Jobs of one partition that share their reads, by pipeline, and since when they have worked without giving way."""

    partition: AssignedPartition
    jobs: dict[str, Job]
    working_since: float


class RepairService:
    """Runs the jobs of all assigned partitions, as an async context manager. ``jobs`` is the number of finished jobs.

    Each pipeline does one job at a time. The jobs of different pipelines take turns at one thread, batch by batch, so that an
    expensive one does not hold up the others.

    In a bounded run, only the time until its end matters. Jobs then wait for the end of the backlog, because each would read the
    same windows again. Those of a partition share their reads, partitions run in parallel, and nothing gives way.
    """

    def __init__(self, host: RepairHost, source: RepairLog) -> None:
        self.jobs = 0
        self._host = host
        self._source = source
        self._job_slots = asyncio.Semaphore(MOST_JOBS)
        self._partition_slots = asyncio.Semaphore(PARALLEL_PARTITIONS)
        # By pipeline, topic and partition.
        self._job_locks = defaultdict[tuple[str, str, int], asyncio.Lock](asyncio.Lock)
        self._turn = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        # The pipelines that are in a round, or in the pause after it.
        self._busy_pipelines: set[str] = set()
        self._may_have_work = asyncio.Event()

    async def __aenter__(self) -> "RepairService":
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._source.close()

    def wake_for(self, stage: PartitionStage) -> None:
        """Start the repairs that are due in a stage. Call it whenever the stage has changed."""
        if any(repairs.due for name, repairs in repairs_in(stage).items() if name not in self._busy_pipelines):
            self._may_have_work.set()

    async def repair_all(self) -> None:
        """Return when nothing is due.

        Raises:
            FluvialError: a server does not answer, or the archive is damaged.
        """
        while self._due():
            await self._repair_partitions(least_entries=1)

    def _due(self) -> dict[str, list[AssignedPartition]]:
        """Return the partitions with work, by pipeline."""
        due = defaultdict(list)
        for partition in self._host.partitions():
            for name in _due_pipelines(partition.stage, least_entries=1):
                due[name].append(partition)
        return due

    async def _run(self) -> None:
        try:
            await (self._run_live() if self._host.is_live() else self._run_bounded())
        except Exception as e:  # noqa: BLE001 — after any error, rows would stay wrong silently
            await asyncio.shield(self._host.fail_stop(e))  # stopping the app cancels this task

    async def _run_bounded(self) -> None:
        while True:
            await asyncio.sleep(LEAST_PAUSE_SECONDS)
            try:
                await self._repair_partitions(COLLECTED_ENTRIES if self._has_backlog() else 1)
            except PublishError:
                raise
            except FluvialError as e:
                await _wait_for_retry(e)

    async def _repair_partitions(self, least_entries: int) -> None:
        """Do one job of each pipeline and partition in which at least so many entries are due."""

        async def repair_partition(partition: AssignedPartition) -> None:
            async with self._partition_slots:
                names = _due_pipelines(partition.stage, least_entries)
                for first in range(0, len(names), MOST_JOBS):
                    await self._repair(names[first : first + MOST_JOBS], partition)

        # After a failure, the others finish: cancelling one could release the lock of a stage that a thread still uses.
        errors = await asyncio.gather(*map(repair_partition, self._host.partitions()), return_exceptions=True)
        for error in filter(None, errors):
            raise error

    async def _run_live(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    self._may_have_work.clear()
                    for name, partitions in self._due().items():
                        if name not in self._busy_pipelines:
                            self._busy_pipelines.add(name)
                            group.create_task(self._round(name, partitions))
                    await self._may_have_work.wait()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from errors.exceptions[0].__cause__

    async def _round(self, name: str, partitions: Sequence[AssignedPartition]) -> None:
        """Do one job of a pipeline in each partition, and pause. A failure does not hold up the other partitions."""
        started = self._host.clock()
        failure = None
        for partition in partitions:
            repairs = repairs_in(partition.stage)[name]
            try:
                await self._repair([name], partition)
                if repairs.finds_keys_first and repairs.due:  # the first job may only have found the keys
                    await self._repair([name], partition)
            except PublishError:
                raise
            except FluvialError as e:
                failure = e
        if failure is None:
            await asyncio.sleep(min(max(self._host.clock() - started, LEAST_PAUSE_SECONDS), MOST_PAUSE_SECONDS))
        else:
            await _wait_for_retry(failure)
        self._busy_pipelines.remove(name)
        self._may_have_work.set()

    async def _repair(self, names: Sequence[str], partition: AssignedPartition) -> None:
        """Do the next job of some pipelines, which are in the order of the stage."""
        stage = partition.stage
        async with AsyncExitStack() as locks:
            for name in names:
                await locks.enter_async_context(self._job_locks[name, stage.plan.topic, stage.partition])
            await locks.enter_async_context(self._job_slots)
            current = _Pass(partition, {}, self._host.clock())
            async with partition.lock:
                for name in names:
                    if (job := await asyncio.to_thread(repairs_in(stage)[name].take_job)) is not None:
                        current.jobs[name] = job
            if not current.jobs or not self._is_assigned(partition):
                return
            if (outcomes := await self._recompute(current)) is not None:
                for name, outcome in zip(current.jobs, outcomes, strict=True):
                    await self._publish_and_settle(current, name, outcome)

    async def _publish_and_settle(self, current: _Pass, name: str, outcome: Outcome) -> None:
        partition = current.partition
        stage = partition.stage
        job = current.jobs[name]
        encoder = self._host.encoder(stage)
        corrected_rows = []
        for correction in outcome.corrections:
            await self._host.publish(await self._compute(current, encoder.encode, correction))
            if isinstance(correction, Correction):
                await self._host.publish(encoder.encode_alert_requests(correction, stage.partition))
                corrected_rows.append(correction)
        failpoints.hit("worker.between-repair-and-settle")
        async with partition.lock:
            repairs_in(stage)[name].settle(job, outcome)
            partition.has_new_repairs = True
            self._host.settled(partition.stage, corrected_rows)
        self.jobs += 1
        _report_unrepairable(job, stage.partition, outcome.unrepairable)

    async def _recompute(self, current: _Pass) -> list[Outcome] | None:
        """Return the outcome of each job; None if the partition was revoked meanwhile."""
        stage = current.partition.stage
        decoding = DecodingCache()
        recomputations = []
        for name, job in current.jobs.items():
            # After the job was taken: a replay that starts later has all of its events.
            surroundings = await self._source.surroundings(job.pipeline, stage.partition)
            recomputations.append(
                repairs_in(stage)[name].recompute(job, stage, replace(surroundings, decoding=decoding))
            )
        requests = share_reads(recomputations)
        while not isinstance(step := await self._compute(current, resume, requests), list):
            if not isinstance(step, Read):
                step.offset = await self._source.seek(stage.plan.topic, stage.partition, step.timestamp_ms)
            elif not await self._read(current, step):
                return None
        return step

    async def _read(self, current: _Pass, request: Read) -> bool:
        """Carry out a request; return False if the partition was revoked meanwhile."""
        partition = current.partition
        stage = partition.stage

        def consume(batch: FetchedBatch, end: int) -> bool:
            return request.consume(before_offset(batch.columns(), end))

        for offsets in request.ranges:
            async with aclosing(self._source.read(stage.plan.topic, stage.partition, offsets)) as batches:
                async for batch in batches:
                    if not self._is_assigned(partition):
                        return False
                    if not await self._compute(current, consume, batch, offsets[1]):
                        return True
        return True

    async def _compute(self, current: _Pass, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function in a thread, in a pipeline's turn. Then let live processing have its share, if it needs it."""
        if not self._host.is_live():
            return await asyncio.to_thread(function, *arguments)
        read_seconds = self._host.clock() - current.working_since
        async with self._turn:
            started = self._host.clock()
            result = await asyncio.to_thread(function, *arguments)
            await self._give_way(read_seconds + self._host.clock() - started)
        current.working_since = self._host.clock()
        return result

    async def _give_way(self, worked_seconds: float) -> None:
        """Pause in proportion to some work, but only while there is a backlog."""
        remaining_seconds = min(worked_seconds * (1 / BUSY_SHARE - 1), MOST_PAUSE_SECONDS)
        while remaining_seconds > 0 and self._has_backlog():
            await asyncio.sleep(min(remaining_seconds, BACKLOG_POLL_SECONDS))
            remaining_seconds -= BACKLOG_POLL_SECONDS

    def _has_backlog(self) -> bool:
        return any(partition.stage.is_backlog for partition in self._host.partitions())

    def _is_assigned(self, partition: AssignedPartition) -> bool:
        return any(other is partition for other in self._host.partitions())


def _due_pipelines(stage: PartitionStage, least_entries: int) -> list[str]:
    return [
        name
        for name, repairs in repairs_in(stage).items()
        # Part of the late events would replace a correction of the former generation that has all of them.
        if repairs.due >= least_entries and not stage.rebuilds.is_rereading(name, repairs.next_offset)
    ]


async def _wait_for_retry(failure: FluvialError) -> None:
    log.warning("late events wait for their repair: %s; retrying in %.0f s", failure, RETRY_SECONDS)
    await asyncio.sleep(RETRY_SECONDS)


def _report_unrepairable(job: Job, partition: int, entries: Table) -> None:
    if len(entries):
        log.warning(
            "%s[%d]: %s cannot repair rows from %s to %s: the log no longer has all their events, or these are in several "
            "partitions; use %s",
            job.pipeline.source,
            partition,
            job.pipeline.name,
            readable_utc(int(entries["first"].min())),
            readable_utc(int(max(entries["first"].max(), entries["last"].max()))),
            # A replay would not delete the rows under former keys.
            "`fluvial apply --rebuild` with worker.archive"
            if job.pipeline.is_selected_by_join
            else "`fluvial replay` with --archive or --across-partitions",
        )
