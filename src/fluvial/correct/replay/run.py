"""A replay from start to end: plan, read, compare with the table, write what differs, wait for the sink.

Its plan is stored in the table ``replays``, so that an interrupted replay can resume.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import numpy as np

from fluvial.avro.decoder import Decoder
from fluvial.avro.registry import Registry
from fluvial.cassandra import close, connect
from fluvial.columnar.records import RecordColumns, RowError, before_offset
from fluvial.correct.replay.cascade import Cascade, new_encoder
from fluvial.correct.replay.latest import LatestReplay
from fluvial.correct.replay.lookups import load_join, mark_positions
from fluvial.correct.replay.plan import (
    ReplayPlan,
    ReplayRequest,
    earliest_timestamp,
    fingerprint,
    pipeline_and_topic,
    plan_replay,
)
from fluvial.correct.replay.recompute import (
    ALL_PARTITIONS,
    AcrossPartitions,
    Lateness,
    PartitionReplay,
    ReplayCounts,
    ReplayedRows,
    SecondPass,
    WindowRange,
    new_replay,
    overlapping_windows,
)
from fluvial.correct.replay.side_tables import create, exists, side_name
from fluvial.correct.replay.writing import (
    Destination,
    RowCounts,
    RowSpool,
    RowWriter,
    SideTable,
    check_table_generation,
    scan_rows,
    wait_for_sink,
)
from fluvial.diagnostics.progress import ProgressStep, ReportProgress, format_duration, no_report
from fluvial.engine.windows import StageBatch
from fluvial.log.erased import erased_for
from fluvial.log.replays import (
    DONE,
    PARTIAL,
    READING,
    REFUSED,
    WRITING,
    ReplayError,
    ReplayRecord,
    ReplayRecords,
)
from fluvial.log.sources import ArchiveSource, LogBatch, LogSource, TopicSource
from fluvial.parsing.timestamps import datetime_from_ms, ms_from_datetime
from fluvial.paths import local_path, object_url
from fluvial.plan.graph import Catalog
from fluvial.plan.planned import PlannedPipeline
from fluvial.plan.plans import TopicPlan
from fluvial.query import QueryTable, describe_table
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.operators.lookup.enrichment import Enrichment
from fluvial.stream_apps.operators.selection import Selection
from fluvial.stream_apps.operators.windows.operator import exported_states
from fluvial.stream_apps.operators.windows.row_selection import Corrections, live_corrections, new_selection
from fluvial.stream_apps.repair.versions import Versions
from fluvial.stream_apps.validation import validate_records
from fluvial.transport.admin import partition_counts
from fluvial.transport.dead_letters import DeadLetterLimit
from fluvial.transport.deployment import read_deployment
from fluvial.transport.erased import NOTHING_ERASED, ErasedOffsets, without_erased
from fluvial.transport.publisher import Publisher

AHEAD = 2
# Small partitions are read together up to about this many offsets, because starting to read takes time.
GROUP_OFFSETS = 5_000_000
REPORT_SECONDS = 0.5

# Yields the batches of the given offset ranges, in offset order per partition.
ReadBatches = Callable[[Mapping[int, tuple[int, int]]], AsyncIterator[LogBatch]]


@dataclass(frozen=True, slots=True)
class ReplayState:
    """The states that aggregate each partition's batches, and the recomputed rows by source partition."""

    parts: Mapping[int, PartitionReplay]
    made: Mapping[int, ReplayedRows]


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


class PartitionReader:
    """Decodes and validates the records of one partition except for erased ones, and counts the invalid ones.

    If there are ``versions``, all records must first pass through `add_versions`.
    """

    def __init__(
        self,
        plan: ReplayPlan,
        decoder: Decoder,
        worker: WorkerSettings,
        upstream_partitions: int,
        erased: ErasedOffsets = NOTHING_ERASED,
        generation: int = 0,
        join: Enrichment | None = None,
    ) -> None:
        """``generation`` is that of the pipeline's workers, and ``join`` has its lookups."""
        self._join = join
        self._plan = plan
        self._erased = erased
        self._decoder = decoder
        self._max_ahead_ms = int(worker.max_ahead_seconds * 1000)
        self._upstream_partitions = upstream_partitions
        self._limit = DeadLetterLimit(ratio=worker.dead_letter_ratio, run=worker.dead_letter_run)
        self._generation = generation
        pipeline = plan.pipeline
        self._corrections: Corrections = "keep" if plan.lateness != "declared" else "filter"
        self.versions = None
        if pipeline.window.keeps_only_newest:
            self._corrections = live_corrections(pipeline)
        elif pipeline.rekey is not None and pipeline.reads_rows and self._corrections == "keep":
            self.versions = Versions(pipeline.rekey, generation)
        self._selection: Selection | None = None
        self._last_offset = -1
        self.bad = 0

    def add_versions(self, records: RecordColumns) -> None:
        """Take note of the corrections of upstream rows."""
        assert self.versions is not None
        self.versions.add(self._validate(without_erased(records, self._erased))[0])

    def sort(self, records: RecordColumns) -> StageBatch | None:
        """Return the valid records. The same rules apply as in a worker.

        Raises:
            DeadLetterLimitError: too many records are invalid.
        """
        records = without_erased(records, self._erased)
        if not len(records):
            return None
        upstream = self._upstream_partitions
        batch, errors = self._validate(records)
        self._limit.note(records.topic, records.partition, len(records), np.array([e.row for e in errors], np.int64))
        if self._selection is None or records.offset[0] <= self._last_offset:  # a pass begins
            self._selection = new_selection(
                self._plan.pipeline, self._corrections, generation=self._generation, upstream_partitions=upstream
            )
        self._last_offset = int(records.offset[-1])
        batch, rejections = self._selection.apply(records, batch if self._join is None else self._join.apply(batch))
        self.bad += len(errors) + sum(len(rejection.offsets) for rejection in rejections)
        return batch if self.versions is None else self.versions.filter_superseded(batch)

    def _validate(self, records: RecordColumns) -> tuple[StageBatch, list[RowError]]:
        return validate_records(
            records,
            self._decoder.decode(records),
            self._plan.topic,
            max_ahead_ms=self._max_ahead_ms,
            upstream_partitions=self._upstream_partitions,
        )


class RangeReader:
    """Reads the offset ranges of a plan into the parts of a `ReplayState`."""

    def __init__(
        self,
        plan: ReplayPlan,
        readers: Mapping[int, PartitionReader],
        parts: Mapping[int, PartitionReplay],
        *,
        workers: int,
        rate: float,
        report: Callable[[ReadProgress], None],
    ) -> None:
        self._plan = plan
        self._readers = readers
        self._parts = parts
        self._repeating = {p: part for p, part in parts.items() if isinstance(part, SecondPass)}
        self._workers = workers
        self._throttle = Throttle(rate)
        self._report = report
        self._done = self._total = 0
        self._started = self._reported = 0.0

    async def read(self, read: ReadBatches) -> None:
        """Read all records once, and some of them again if late events require it.

        Raises:
            FluvialError: reading or aggregating failed.
        """
        stretches = {p: s for p, s in self._plan.stretches.items() if p in self._parts}
        self._total = sum(end - start for start, end in stretches.values())
        self._started = time.monotonic()
        if versions := [reader.versions for reader in self._readers.values() if reader.versions is not None]:
            self._total *= 2
            await self._pass(read, stretches, self._add_versions)
            for some in versions:
                some.finish()
        if self._plan.across_partitions:
            for p, stretch in sorted(stretches.items()):
                await self._pass(read, {p: stretch}, self._fold)
        else:
            await self._pass(read, stretches, self._fold)
        again = {p: s for p, r in self._repeating.items() if (s := r.second_pass()) is not None}
        self._total += sum(end - start for start, end in again.values())
        await self._pass(read, again, self._fold_again)
        self._tell(last=True)

    async def _pass(
        self, read: ReadBatches, stretches: Mapping[int, tuple[int, int]], fold: Callable[[int, LogBatch, int], None]
    ) -> None:
        """Process batches in threads, those of one partition in order. The first exception is raised."""
        try:
            await self._work(read, stretches, fold)
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _work(
        self, read: ReadBatches, stretches: Mapping[int, tuple[int, int]], fold: Callable[[int, LogBatch, int], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        room = asyncio.Semaphore(AHEAD * self._workers)
        latest: dict[int, asyncio.Task[None]] = {}

        async def work(before: "asyncio.Task[None] | None", batch: LogBatch) -> None:
            try:
                if before is not None:
                    await before
                await loop.run_in_executor(pool, fold, batch.partition, batch, stretches[batch.partition][1])
            finally:
                room.release()
            self._tell()

        with ThreadPoolExecutor(self._workers, "fluvial-replay") as pool:
            async with asyncio.TaskGroup() as group:
                async for batch in read(stretches):
                    await room.acquire()
                    p = batch.partition
                    latest[p] = group.create_task(work(latest.get(p), batch))
                    records = min(batch.next_offset, stretches[p][1]) - batch.first_offset
                    self._done += records
                    wait = self._throttle.wait_seconds(records)
                    if wait > 0:
                        await asyncio.sleep(wait)

    def _add_versions(self, partition: int, batch: LogBatch, end: int) -> None:
        self._readers[partition].add_versions(before_offset(batch.columns(), end))

    def _fold(self, partition: int, batch: LogBatch, end: int) -> None:
        found = self._readers[partition].sort(before_offset(batch.columns(), end))
        if found is not None:
            self._parts[partition].process(found)

    def _fold_again(self, partition: int, batch: LogBatch, end: int) -> None:
        before = self._readers[partition].bad
        found = self._readers[partition].sort(before_offset(batch.columns(), end))
        self._readers[partition].bad = before
        if found is not None:
            self._repeating[partition].process_second_pass(found)

    def _tell(self, *, last: bool = False) -> None:
        now = time.monotonic()
        if last or now - self._reported >= REPORT_SECONDS:
            self._reported = now
            took = max(now - self._started, 1e-9)
            self._report(ReadProgress(self._done, self._total, self._done / took))


def partition_groups(plan: ReplayPlan, finished: frozenset[int], workers: int) -> Iterator[frozenset[int]]:
    """Yield the unfinished partitions in groups whose states are in memory at the same time."""
    group, offsets = set[int](), 0
    for p, (start, end) in sorted(plan.stretches.items()):
        if p in finished or ALL_PARTITIONS in finished:
            continue
        group.add(p)
        offsets += end - start
        if len(group) >= workers and offsets >= GROUP_OFFSETS and not plan.across_partitions:
            yield frozenset(group)
            group, offsets = set(), 0
    if group:
        yield frozenset(group)


def new_replay_state(plan: ReplayPlan, partitions: frozenset[int], upstream_partitions: int) -> ReplayState:
    """Return new states: one per given partition, or a common one for all."""
    p, span = plan.pipeline, plan.span
    firsts = {n: 0 if plan.accepts_gaps else first for n, (first, _) in plan.stretches.items()}
    exported = exported_states(plan.topic.forwards.get(p.name, ()))
    if plan.across_partitions:
        ends = {n: end for n, (_, end) in plan.stretches.items()}
        whole = AcrossPartitions(
            p,
            span,
            ends,
            upstream_partitions=upstream_partitions,
            first_offset=max(firsts.values(), default=0),
            exported=exported,
        )
        return ReplayState({n: whole.partition(n) for n in ends}, {ALL_PARTITIONS: whole})
    if p.window.keeps_only_newest:
        latest = {n: LatestReplay(p, n, span, upstream_partitions) for n in plan.stretches if n in partitions}
        return ReplayState(latest, latest)
    replays = {
        n: new_replay(
            p,
            n,
            span,
            plan.lateness,
            end=end,
            upstream_partitions=upstream_partitions,
            first_offset=firsts[n],
            exported=exported,
        )
        for n, (_, end) in plan.stretches.items()
        if n in partitions
    }
    return ReplayState(replays, replays)


@dataclass(frozen=True, slots=True)
class ReplaySummary:
    """The result of a replay or dry run.

    ``kept`` counts final rows in the range that the replay did not produce; they remain unchanged, and ``kept_keys``
    has examples. ``in_table`` is None if no rows had to go through the sink, False if no sink has written them.
    """

    plan: ReplayPlan
    generation: int
    destination: str
    records: int
    read_seconds: float
    seconds: float
    counts: ReplayCounts
    bad_records: int
    tally: RowCounts
    kept: int
    kept_keys: tuple[str, ...]
    in_table: bool | None


class ReplayRun:
    """One run of `fluvial replay`. ``on_plan`` receives the plan before reading starts, ``report`` the progress."""

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        request: ReplayRequest,
        *,
        report: ReportProgress = no_report,
        on_plan: Callable[[ReplayPlan], None] = lambda _: None,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._request = request
        self._report = report
        self._on_plan = on_plan
        self._pipeline, self._topic = pipeline_and_topic(settings, catalog, request.pipeline)
        self._side = side_name(self._pipeline.table.name, request.into) if request.into else ""
        self._bad = 0
        self._read_seconds = 0.0
        self._has_read = asyncio.Event()
        # During a rebuild, sinks may leave the rows in the result topic.
        self._is_held = False

    async def run(self, *, dry: bool = False, resume: bool = False) -> ReplaySummary:
        """Run the replay. ``dry`` writes nothing, ``resume`` continues the newest unfinished replay.

        Raises:
            ReplayError: the request is invalid, or cannot be fulfilled.
            TransportError, QueryError, CassandraError, SchemaError, PublishError: a server failed.
        """
        s, p = self._settings, self._pipeline
        started = time.monotonic()
        async with AsyncExitStack() as stack:
            registry = stack.enter_context(Registry(s.registry))
            session: Any = await asyncio.to_thread(connect, s.cassandra, "read", keyspace=s.cassandra.keyspace)
            stack.callback(close, session)
            table = describe_table(session, s.cassandra.keyspace, p.table.name)
            records = ReplayRecords(session, s.cassandra.keyspace)
            source = await stack.enter_async_context(self._source())
            deployment = await asyncio.to_thread(read_deployment, s)
            generation, self._is_held = deployment.generation(p.name), deployment.is_held(p.name)
            if resume:
                record = await asyncio.to_thread(unfinished_run, records, p.name, self._side or p.result_topic)
                plan = plan_of_run(record, source.name, p, self._topic)
            else:
                plan = await self._plan(source)
                record = new_run(plan, source.name, self._side or p.result_topic, generation)
            self._on_plan(plan)
            if not dry:
                if self._side:
                    await asyncio.to_thread(self._make_side_table, session, table, resume)
                if not resume:
                    record = await asyncio.to_thread(records.allocate, record)
            spool = stack.enter_context(closing(RowSpool(p)))
            try:
                if not dry and not resume and not self._side:
                    # Repairs use this generation from now on. The replay must include what they have added until now.
                    plan = await self._plan(source)
                    newer = new_run(plan, source.name, record.destination, generation)
                    record = await asyncio.to_thread(records.update, replace(newer, generation=record.generation))
                scan = asyncio.create_task(self._scan(session, table, plan.span, record, spool, is_dry=dry))
                stack.push_async_callback(_cancel, scan)
                join = await load_join(s.kafka, registry, plan)
                if not dry and not self._side:
                    await mark_positions(s.kafka, plan, join)
                await self._read(plan, record, source, registry, spool, join)
            except ReplayError:
                if not dry and not record.finished:  # there is nothing to resume
                    await asyncio.to_thread(records.update, replace(record, status=REFUSED))
                raise
            self._report(ProgressStep("compare", f"with the rows of {table.name}"))
            settled = await scan
            destination = None if dry else await self._destination(stack, registry)
            merges_sessions = p.window.is_merging and not self._side
            writer = RowWriter(
                p,
                table,
                records,
                destination,
                # A row of a split key may be right by chance, until another partition overwrites it.
                everything=bool(self._side) or (not settled and p.window.becomes_final) or plan.across_partitions,
                now_ms=int(time.time() * 1000),
                report=self._report,
                deletes_merged=merges_sessions,
            )
            record = await writer.write(spool, record)
            in_table = None
            if not dry:
                if not self._side and (writer.written or resume):
                    in_table = await self._wait_for_sink("writes")
                status = PARTIAL if spool.counts.open_split_windows and not self._side else DONE
                await asyncio.to_thread(records.update, replace(record, status=status))
        return ReplaySummary(
            plan, record.generation, record.destination, plan.offsets, self._read_seconds, time.monotonic() - started,
            spool.counts, self._bad, writer.tally, *writer.not_recomputed(), in_table,
        )  # fmt: skip

    def _source(self) -> LogSource:
        topic, archive = self._pipeline.source, self._request.archive
        if archive is not None:
            return ArchiveSource(object_url(archive) or local_path(archive).resolve(), topic)
        return TopicSource(self._settings.kafka, topic, rate=self._request.rate)

    async def _plan(self, source: LogSource) -> ReplayPlan:
        r = self._request
        if r.begin >= r.end:
            raise ReplayError("the range is empty", hint="--from must be before --to")
        span = overlapping_windows(self._pipeline, r.begin, r.end)
        found = await source.extent(earliest_timestamp(self._settings, self._topic, self._pipeline, span))
        return plan_replay(self._settings, r, self._pipeline, self._topic, found)

    def _make_side_table(self, session: Any, table: QueryTable, resume: bool) -> None:
        if not resume and exists(session, table.keyspace, self._side):
            raise ReplayError(
                f"table {self._side} already exists",
                hint=f"`fluvial compare {table.name} {self._request.into} --drop` drops it, or use another suffix",
            )
        create(session, table, self._side)

    async def _read(
        self,
        plan: ReplayPlan,
        record: ReplayRecord,
        source: LogSource,
        registry: Registry,
        spool: RowSpool,
        join: Enrichment,
    ) -> None:
        s, upstream, started = self._settings, plan.topic.upstream, time.monotonic()
        count = (await asyncio.to_thread(partition_counts, s.kafka, {upstream}))[upstream] if upstream else 0
        decoder = Decoder(self._catalog.schema_of(self._pipeline.source), registry)
        erased = await asyncio.to_thread(erased_for, s, self._catalog, self._pipeline)
        sizes = {p: end - start for p, (start, end) in plan.stretches.items() if p not in record.finished}
        generation = record.worker_generation if self._pipeline.window.keeps_only_newest else record.generation
        done = 0

        async def read_group(group: frozenset[int]) -> None:
            before, later = done, sum(size for p, size in sizes.items() if p > max(group))

            def report(progress: ReadProgress) -> None:
                nonlocal done
                done = before + progress.done
                self._reading(ReadProgress(done, before + progress.total + later, progress.per_second))

            readers = {
                p: PartitionReader(plan, decoder, s.worker, count, erased, record.worker_generation, join)
                for p in group
            }
            state, r = new_replay_state(plan, group, count), self._request
            await RangeReader(plan, readers, state.parts, workers=r.workers, rate=r.rate, report=report).read(
                source.read
            )
            self._bad += sum(reader.bad for reader in readers.values())
            for p, rows in sorted(state.made.items()):
                spool.add_recomputed(p, rows, generation)

        for group in partition_groups(plan, record.finished, self._request.workers):
            await read_group(group)
        self._read_seconds = time.monotonic() - started
        self._has_read.set()

    async def _scan(
        self, session: Any, table: QueryTable, span: WindowRange, record: ReplayRecord, spool: RowSpool, *, is_dry: bool
    ) -> bool:
        """Read the table's rows while the log is read. Return whether the sink had written all rows before."""
        if self._pipeline.window.is_merging:
            # Only sessions that are in the table by then can be deleted as parts of longer ones.
            await self._has_read.wait()
        # Rows that the sink has not written yet may still change the table, so no row can be skipped as unchanged.
        is_settled = is_dry or bool(self._side) or await self._wait_for_sink("first writes")
        parts = scan_rows(session, table, span)
        while (present := await asyncio.to_thread(next, parts, None)) is not None:
            check_table_generation(present, record)
            spool.add_present(present)
            if self._has_read.is_set():
                spool.assign_present()  # now, while Cassandra reads the next rows
        return is_settled

    async def _destination(self, stack: AsyncExitStack, registry: Registry) -> Destination:
        s, p = self._settings, self._pipeline
        if self._side:
            session: Any = await asyncio.to_thread(connect, s.cassandra, "write")
            stack.callback(close, session)
            return await asyncio.to_thread(SideTable, s, p, session, self._side)
        readers = self._topic.forwards.get(p.name, ())
        encoder = await asyncio.to_thread(new_encoder, s, self._catalog, registry, self._topic, p, readers)
        return Cascade(encoder, await stack.enter_async_context(Publisher(s.kafka)))

    async def _wait_for_sink(self, verb: str) -> bool:
        topic = self._pipeline.result_topic
        return not self._is_held and await wait_for_sink(self._settings, topic, verb, self._report)

    def _reading(self, progress: ReadProgress) -> None:
        left = progress.total - progress.done
        text = f"{progress.per_second:,.0f} records/s, {left:,} to go, {format_duration(progress.eta_seconds)} left"
        self._report(ProgressStep("read", text if left else "ready: all records", progress.done, progress.total))


async def _cancel(task: "asyncio.Task[Any]") -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def new_run(plan: ReplayPlan, origin: str, destination: str, worker_generation: int) -> ReplayRecord:
    """Return the record of a new replay. Its generation is allocated later."""
    now = datetime.now(UTC)
    return ReplayRecord(
        pipeline=plan.pipeline.name, generation=0, status=READING, origin=origin, destination=destination,
        range_begin=datetime_from_ms(plan.span.begin), range_end=datetime_from_ms(plan.span.end), lateness=str(plan.lateness),
        across_partitions=plan.across_partitions, starts={p: start for p, (start, _) in plan.stretches.items()},
        ends={p: end for p, (_, end) in plan.stretches.items()}, worker_generation=worker_generation,
        fingerprint=fingerprint(plan), finished=frozenset(), changed=0, added=0, unchanged=0, started_at=now, updated_at=now,
    )  # fmt: skip


def unfinished_run(records: ReplayRecords, pipeline: str, destination: str) -> ReplayRecord:
    """Return the newest unfinished replay into a destination. Blocking.

    Raises:
        ReplayError: there is none.
    """
    for record in records.of(pipeline):
        # A promotion reads no partitions. It is repeated, not resumed.
        if record.status in (READING, WRITING) and record.destination == destination and record.ends:
            return record
    raise ReplayError(
        f"there is no unfinished replay of {pipeline} into {destination}", hint="remove --resume to start one"
    )


def plan_of_run(record: ReplayRecord, origin: str, pipeline: PlannedPipeline, topic: TopicPlan) -> ReplayPlan:
    """Return the plan with which a replay was started.

    Raises:
        ReplayError: the source is different, or fluvial or the declaration has changed, so that rows could differ.
    """
    if record.origin != origin:
        raise ReplayError(
            f"generation {record.generation} was started from {record.origin}", hint="resume it from the same source"
        )
    lateness: Lateness = (
        "declared" if record.lateness == "declared"
        else "unlimited" if record.lateness == "unlimited"
        else int(record.lateness)
    )  # fmt: skip
    span = WindowRange(ms_from_datetime(record.range_begin), ms_from_datetime(record.range_end))
    stretches = {p: (record.starts[p], end) for p, end in record.ends.items()}
    note = f"resuming generation {record.generation}, started {record.started_at:%Y-%m-%d %H:%M:%S} UTC"
    plan = ReplayPlan(pipeline, topic, span, lateness, stretches, (note,), record.across_partitions)
    if fingerprint(plan) != record.fingerprint:
        raise ReplayError(
            f"fluvial or {record.pipeline}'s declaration has changed since generation {record.generation} was started",
            hint="start a new replay without --resume: all rows of a generation must be computed alike",
        )
    return plan
