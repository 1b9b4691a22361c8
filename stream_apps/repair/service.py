"""The task of a worker that repairs its partitions in the background."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Protocol

from fluvial.columnar.records import before_offset
from fluvial.diagnostics import failpoints
from fluvial.engine.layout import Table
from fluvial.errors import FluvialError, PublishError
from fluvial.parsing.timestamps import readable_utc
from fluvial.plan.planned import PlannedPipeline
from fluvial.stream_apps.repair.corrections import CorrectionEncoder, Encoded
from fluvial.stream_apps.repair.protocol import Correction, Job, Outcome
from fluvial.stream_apps.repair.slices import Offsets, Read, Surroundings, resume
from fluvial.stream_apps.stage import PartitionStage
from fluvial.transport.fetch import FetchedBatch

log = logging.getLogger(__name__)

# Late events are collected between two rounds of a pipeline, for as long as the last one took, within these limits.
LEAST_PAUSE_SECONDS = 1.0
MOST_PAUSE_SECONDS = 10.0
# Limits memory: an operator only limits that of one job.
MOST_JOBS = 3
RETRY_SECONDS = 10.0
# While live processing has a backlog, repairs get this share of the time.
BUSY_SHARE = 0.1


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
    """

    partitions: Callable[[], Sequence[AssignedPartition]]
    encoder: Callable[[PartitionStage], CorrectionEncoder]
    publish: Callable[[list[Encoded]], Awaitable[None]]
    settled: Callable[[PartitionStage, Sequence[Correction]], None]
    fail_stop: Callable[[Exception], Awaitable[None]]
    clock: Callable[[], float]


class RepairService:
    """Runs the jobs of all assigned partitions, as an async context manager. ``jobs`` is the number of finished jobs.

    Each pipeline does one job at a time. The jobs of different pipelines take turns at one thread, batch by batch, so that an
    expensive one does not hold up the others.
    """

    def __init__(self, host: RepairHost, source: RepairLog) -> None:
        self.jobs = 0
        self._host = host
        self._source = source
        self._job_slots = asyncio.Semaphore(MOST_JOBS)
        self._pipeline_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._turn = asyncio.Lock()
        # By pipeline: since when its job has worked without giving way.
        self._working_since: dict[str, float] = {}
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
        if any(repairs.due for name, repairs in stage.repairs.items() if name not in self._busy_pipelines):
            self._may_have_work.set()

    async def repair_all(self) -> None:
        """Return when nothing is due.

        Raises:
            FluvialError: a server does not answer, or the archive is damaged.
        """
        while due := self._due():
            for name, partitions in due.items():
                for partition in partitions:
                    await self._repair(name, partition)

    def _due(self) -> dict[str, list[AssignedPartition]]:
        """Return the partitions with work, by pipeline."""
        due = defaultdict(list)
        for partition in self._host.partitions():
            for name, repairs in partition.stage.repairs.items():
                # Part of the late events would replace a correction of the former generation that has all of them.
                if repairs.due and not partition.stage.rebuilds.is_rereading(name, repairs.next_offset):
                    due[name].append(partition)
        return due

    async def _run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    self._may_have_work.clear()
                    for name, partitions in self._due().items():
                        if name not in self._busy_pipelines:
                            self._busy_pipelines.add(name)
                            group.create_task(self._round(name, partitions))
                    await self._may_have_work.wait()
        except ExceptionGroup as errors:  # rows would stay wrong silently
            await asyncio.shield(self._host.fail_stop(errors.exceptions[0]))  # stopping the app cancels this task

    async def _round(self, name: str, partitions: Sequence[AssignedPartition]) -> None:
        """Do one job of a pipeline in each partition, and pause. A failure does not hold up the other partitions."""
        started = self._host.clock()
        failure = None
        for partition in partitions:
            repairs = partition.stage.repairs[name]
            try:
                await self._repair(name, partition)
                if repairs.finds_keys_first and repairs.due:  # the first job may only have found the keys
                    await self._repair(name, partition)
            except PublishError:
                raise
            except FluvialError as e:
                failure = e
        if failure is not None:
            log.warning("late events wait for their repair: %s; retrying in %.0f s", failure, RETRY_SECONDS)
        pause_seconds = min(max(self._host.clock() - started, LEAST_PAUSE_SECONDS), MOST_PAUSE_SECONDS)
        await asyncio.sleep(RETRY_SECONDS if failure else pause_seconds)
        self._busy_pipelines.remove(name)
        self._may_have_work.set()

    async def _repair(self, name: str, partition: AssignedPartition) -> None:
        stage = partition.stage
        repairs = partition.stage.repairs[name]
        async with self._pipeline_locks[name], self._job_slots:
            self._working_since[name] = self._host.clock()
            async with partition.lock:
                job = await asyncio.to_thread(repairs.take_job)
            if job is None or not self._is_assigned(partition):
                return
            if (outcome := await self._recompute(name, partition, job)) is None:
                return
            encoder = self._host.encoder(stage)
            corrected_rows = []
            for correction in outcome.corrections:
                await self._host.publish(await self._compute(name, encoder.encode, correction))
                if isinstance(correction, Correction):
                    await self._host.publish(encoder.encode_alert_requests(correction, stage.partition))
                    corrected_rows.append(correction)
            failpoints.hit("worker.between-repair-and-settle")
            async with partition.lock:
                repairs.settle(job, outcome)
                partition.has_new_repairs = True
                self._host.settled(stage, corrected_rows)
            self.jobs += 1
            _report_unrepairable(job, stage.partition, outcome.unrepairable)

    async def _recompute(self, name: str, partition: AssignedPartition, job: Job) -> Outcome | None:
        """Return the outcome of a job; None if the partition was revoked meanwhile."""
        stage = partition.stage
        # After the job was taken: a replay that starts later has all of its events.
        surroundings = await self._source.surroundings(job.pipeline, stage.partition)
        requests = stage.repairs[name].recompute(job, stage, surroundings)
        while not isinstance(step := await self._compute(name, resume, requests), Outcome):
            if not isinstance(step, Read):
                step.offset = await self._source.seek(stage.plan.topic, stage.partition, step.timestamp_ms)
            elif not await self._read(name, partition, step):
                return None
        return step

    async def _read(self, name: str, partition: AssignedPartition, request: Read) -> bool:
        """Carry out a request; return False if the partition was revoked meanwhile."""
        stage = partition.stage

        def consume(batch: FetchedBatch, end: int) -> bool:
            return request.consume(before_offset(batch.columns(), end))

        for offsets in request.ranges:
            async with aclosing(self._source.read(stage.plan.topic, stage.partition, offsets)) as batches:
                async for batch in batches:
                    if not self._is_assigned(partition):
                        return False
                    if not await self._compute(name, consume, batch, offsets[1]):
                        return True
        return True

    async def _compute(self, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function in a thread, in a pipeline's turn. Then let live processing have its share, if it needs it."""
        read_seconds = self._host.clock() - self._working_since[name]
        async with self._turn:
            started = self._host.clock()
            result = await asyncio.to_thread(function, *arguments)
            if any(partition.stage.is_backlog for partition in self._host.partitions()):
                worked = read_seconds + self._host.clock() - started
                await asyncio.sleep(min(worked * (1 / BUSY_SHARE - 1), MOST_PAUSE_SECONDS))
        self._working_since[name] = self._host.clock()
        return result

    def _is_assigned(self, partition: AssignedPartition) -> bool:
        return any(other is partition for other in self._host.partitions())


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
