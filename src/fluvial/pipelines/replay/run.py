"""A replay from start to end: plan, read, compare with the table, write what differs, wait for the sink.

Its plan is stored in the table ``replays``, so that an interrupted replay can resume.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, replace
from typing import Any

from fluvial.base.cassandra import close, connect
from fluvial.base.cassandra.future_timestamps import require_writable_generation
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, format_duration, no_report
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.query import QueryTable, describe_table
from fluvial.base.query.table_scan import WindowRange, scan_rows
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.passed_ranges import PassedRanges
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.paths import local_path, object_url
from fluvial.pipelines.operators.lookup.enrichment import Enrichment
from fluvial.pipelines.plan.topics import forwards_in
from fluvial.pipelines.repair.erased import erased_for
from fluvial.pipelines.replay.cascade import Cascade, new_encoder
from fluvial.pipelines.replay.drivers.task import ReplayCounts
from fluvial.pipelines.replay.events import PartitionReader
from fluvial.pipelines.replay.forgetting import read_forgetting
from fluvial.pipelines.replay.groups import new_drivers, partition_groups
from fluvial.pipelines.replay.lookups import load_enrichment, mark_positions
from fluvial.pipelines.replay.passes import LogPasses, ReadProgress
from fluvial.pipelines.replay.plan import (
    ReplayPlan,
    ReplayRequest,
    earliest_timestamp,
    pipeline_and_topic,
    plan_replay,
)
from fluvial.pipelines.replay.ranges import overlapping_windows
from fluvial.pipelines.replay.resuming import new_run, plan_of_run, unfinished_run
from fluvial.pipelines.replay.side_tables import SideTable, create_side_table, side_name, table_exists
from fluvial.pipelines.replay.spool import RowSpool
from fluvial.pipelines.replay.writing import (
    Destination,
    RowCounts,
    RowWriter,
    check_table_generation,
    wait_for_sink,
)
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import DONE, PARTIAL, REFUSED, ReplayError, ReplayRecord, ReplayRecords
from fluvial.stream_apps.log.sources import ArchiveSource, LogSource, TopicSource
from fluvial.stream_apps.plan.graph import Catalog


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
        self._invalid_records = 0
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
        settings = self._settings
        pipeline = self._pipeline
        started = self._settings.clients.clock()
        async with AsyncExitStack() as stack:
            registry = stack.enter_context(open_registry(settings.registry))
            session: Any = await asyncio.to_thread(
                connect, settings.cassandra, "read", keyspace=settings.cassandra.keyspace
            )
            stack.callback(close, session)
            table = describe_table(session, settings.cassandra.keyspace, pipeline.table.name)
            records = ReplayRecords(session, settings.cassandra.keyspace)
            source = await stack.enter_async_context(self._open_source())
            deployment = await asyncio.to_thread(read_deployment, settings)
            generation = deployment.generation(pipeline.name)
            self._is_held = deployment.is_held(pipeline.name)
            if resume:
                record = await asyncio.to_thread(
                    unfinished_run, records, pipeline.name, self._side or pipeline.result_topic
                )
                plan = plan_of_run(record, source.name, pipeline, self._topic)
            else:
                plan = await self._plan(source)
                record = new_run(plan, source.name, self._side or pipeline.result_topic, generation)
            self._on_plan(plan)
            if not dry:
                if self._side:
                    await asyncio.to_thread(self._make_side_table, session, table, resume)
                if not resume:
                    next_generation = await asyncio.to_thread(records.find_next_generation, record)
                    await asyncio.to_thread(
                        require_writable_generation, settings.cassandra, next_generation, "the replay"
                    )
                    record = await asyncio.to_thread(records.allocate, record)
            spool = stack.enter_context(closing(RowSpool(pipeline)))
            try:
                if not dry and not resume and not self._side:
                    # Repairs use this generation from now on. The replay must include what they have added until now.
                    plan = await self._plan(source)
                    newer = new_run(plan, source.name, record.destination, generation)
                    record = await asyncio.to_thread(records.update, replace(newer, generation=record.generation))
                scan = asyncio.create_task(self._scan(session, table, plan.span, record, spool, is_dry=dry))
                stack.push_async_callback(_cancel, scan)
                enrichment = await load_enrichment(settings.kafka, registry, plan)
                if not dry and not self._side:
                    await mark_positions(settings.kafka, plan, enrichment)
                await self._read(plan, record, source, registry, spool, enrichment)
            except ReplayError:
                if not dry and not record.finished:  # there is nothing to resume
                    await asyncio.to_thread(records.update, replace(record, status=REFUSED))
                raise
            self._report(ProgressUpdate("compare", f"with the rows of {table.name}"))
            is_settled = await scan
            destination = None if dry else await self._open_destination(stack, registry)
            merges_sessions = pipeline.window.is_merging and not self._side
            writer = RowWriter(
                pipeline,
                table,
                records,
                destination,
                # A row of a split key may be right by chance, until another partition overwrites it.
                everything=bool(self._side)
                or (not is_settled and pipeline.window.becomes_final)
                or plan.across_partitions,
                now_ms=self._settings.clients.now_ms(),
                report=self._report,
                deletes_merged=merges_sessions,
            )
            record = await writer.write(spool, record)
            in_table = (
                None if dry else await self._complete(records, record, spool, has_rows=writer.written > 0 or resume)
            )
        return ReplaySummary(
            plan=plan,
            generation=record.generation,
            destination=record.destination,
            records=plan.offsets,
            read_seconds=self._read_seconds,
            seconds=self._settings.clients.clock() - started,
            counts=spool.counts,
            bad_records=self._invalid_records,
            tally=writer.tally,
            kept=writer.unexplained_rows,
            kept_keys=tuple(writer.unexplained_keys),
            in_table=in_table,
        )

    async def _complete(
        self, records: ReplayRecords, record: ReplayRecord, spool: RowSpool, *, has_rows: bool
    ) -> bool | None:
        """Wait for the sink, and record the end of the replay. Return `ReplaySummary.in_table`."""
        in_table = await self._wait_for_sink("writes") if has_rows and not self._side else None
        status = PARTIAL if spool.counts.open_split_windows and not self._side else DONE
        await asyncio.to_thread(records.update, replace(record, status=status))
        return in_table

    def _open_source(self) -> LogSource:
        topic = self._pipeline.source
        archive = self._request.archive
        if archive is not None:
            return ArchiveSource(object_url(archive) or local_path(archive).resolve(), topic)
        return TopicSource(self._settings.kafka, topic, rate=self._request.rate)

    async def _plan(self, source: LogSource) -> ReplayPlan:
        request = self._request
        if request.begin >= request.end:
            raise ReplayError("the range is empty", hint="--from must be before --to")
        span = overlapping_windows(self._pipeline, request.begin, request.end)
        extent = await source.extent(earliest_timestamp(self._settings, self._topic, self._pipeline, span))
        return plan_replay(self._settings, request, self._pipeline, self._topic, extent)

    async def _from_first_records(self, plan: ReplayPlan, source: LogSource, partitions: list[int]) -> ReplayPlan:
        """Return a plan that reads some partitions from their first records, up to the same ends."""
        extent = await source.extent(earliest_timestamp(self._settings, self._topic, self._pipeline, plan.span))
        stretches = dict(plan.stretches)
        for partition in partitions:
            start, end = stretches[partition]
            stretches[partition] = min(start, extent.bounds[partition][0]), end
        return replace(plan, stretches=stretches)

    def _make_side_table(self, session: Any, table: QueryTable, resume: bool) -> None:
        if not resume and table_exists(session, table.keyspace, self._side):
            raise ReplayError(
                f"table {self._side} already exists",
                hint=f"`fluvial compare {table.name} {self._request.into} --drop` drops it, or use another suffix",
            )
        create_side_table(session, table, self._side)

    async def _read(
        self,
        plan: ReplayPlan,
        record: ReplayRecord,
        source: LogSource,
        registry: Registry,
        spool: RowSpool,
        enrichment: Enrichment,
    ) -> None:
        settings = self._settings
        upstream = plan.topic.upstream
        started = self._settings.clients.clock()
        upstream_partitions = (
            (await asyncio.to_thread(partition_counts, settings.kafka, {upstream}))[upstream] if upstream else 0
        )
        decoder = Decoder(self._catalog.schema_of(self._pipeline.source), registry)
        erased = await asyncio.to_thread(erased_for, settings, self._catalog, self._pipeline)
        forgetting = await asyncio.to_thread(read_forgetting, settings, plan, record.worker_generation)
        sizes = {
            partition: end - start
            for partition, (start, end) in plan.stretches.items()
            if partition not in record.finished
        }
        generation = record.worker_generation if self._pipeline.window.keeps_only_newest else record.generation
        done = 0

        async def read_group(plan: ReplayPlan, group: frozenset[int]) -> None:
            earlier_offsets = done
            later_offsets = sum(size for partition, size in sizes.items() if partition > max(group))

            def report(progress: ReadProgress) -> None:
                nonlocal done
                done = earlier_offsets + progress.done
                self._report_reading(
                    ReadProgress(done, earlier_offsets + progress.total + later_offsets, progress.per_second)
                )

            passed = PassedRanges(settings.kafka)
            readers = {
                partition: PartitionReader(
                    plan,
                    decoder,
                    settings.worker,
                    upstream_partitions,
                    erased,
                    record.worker_generation,
                    enrichment,
                    passed,
                )
                for partition in group
            }
            drivers = new_drivers(plan, group, upstream_partitions, forgetting)
            request = self._request
            passes = LogPasses(plan, readers, drivers, workers=request.workers, rate=request.rate, report=report)
            invalid_records = await passes.run(source.read)
            uncertain = [partition for partition in group if drivers[partition].needs_earlier_records(partition)]
            if uncertain and (wider := await self._from_first_records(plan, source, uncertain)) != plan:
                drivers.clear()  # frees their windows
                await read_group(wider, group)
                return
            self._invalid_records += invalid_records
            for driver in dict.fromkeys(drivers.values()):
                spool.add_recomputed(driver.task.partition, driver.finish(generation))

        for group in partition_groups(plan, record.finished, self._request.workers):
            await read_group(plan, group)
        self._read_seconds = self._settings.clients.clock() - started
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

    async def _open_destination(self, stack: AsyncExitStack, registry: Registry) -> Destination:
        settings = self._settings
        pipeline = self._pipeline
        if self._side:
            session: Any = await asyncio.to_thread(connect, settings.cassandra, "write")
            stack.callback(close, session)
            return await asyncio.to_thread(SideTable, settings, pipeline, session, self._side)
        readers = forwards_in(self._topic).get(pipeline.name, ())
        encoder = await asyncio.to_thread(
            new_encoder, settings, self._catalog, registry, self._topic, pipeline, readers
        )
        return Cascade(encoder, await stack.enter_async_context(open_publisher(settings.kafka)))

    async def _wait_for_sink(self, verb: str) -> bool:
        topic = self._pipeline.result_topic
        return not self._is_held and await wait_for_sink(self._settings, topic, verb, self._report)

    def _report_reading(self, progress: ReadProgress) -> None:
        left = progress.total - progress.done
        text = f"{progress.per_second:,.0f} records/s, {left:,} to go, {format_duration(progress.eta_seconds)} left"
        self._report(
            ProgressUpdate(
                "read", text if left else "ready: all records", progress.done, progress.total, is_finished=not left
            )
        )


async def _cancel(task: "asyncio.Task[Any]") -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
