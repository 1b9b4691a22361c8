"""The sink: a Faust app that writes every row of its topics to Cassandra and then acknowledges it.

It decodes the records of result topics, and writes or deletes their rows, with CQL or in a bulk load. It also adds each new key
to the catalogue of series. Bad records become dead letters, and a bad range pauses its partition.

In this file, a "lane" is an asyncio task that writes some fetched batches of one topic. It is unrelated to a worker's lanes. A
"slice" is the share of a lane's records that is decoded at a time. The "watchdog" stops a service whose topics make no progress.
"""

import asyncio
import contextlib
import logging
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np
from faust.types import TP

from fluvial.base.cassandra import CassandraError, close, require_answer
from fluvial.base.diagnostics import failpoints
from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.diagnostics.traces import NO_TRACING, Tracer
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, RowError, Spans
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.background import BackgroundTasks
from fluvial.base.transport.bad_ranges import BadRangeError
from fluvial.base.transport.dead_letter_limit import DeadLetterLimits
from fluvial.base.transport.deletions import is_deletion
from fluvial.base.transport.erased import ErasedOffsets, select_records
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.gaps import GAP_HINT, AcceptedGaps, Gap, GapPolicy
from fluvial.base.transport.joined_batches import EXPANSION, read_records
from fluvial.base.transport.lag import GroupMetrics
from fluvial.base.transport.offset_bitmaps import OffsetBitmaps
from fluvial.base.transport.pauses import Pauses
from fluvial.base.transport.publisher import ProducerRecord, Publisher, open_publisher, traceparents
from fluvial.base.transport.stall_clock import MeasuredPool
from fluvial.errors import FluvialError, SinkError
from fluvial.settings import CassandraSettings, KafkaSettings, SinkSettings
from fluvial.sinks.bulk.loader import BulkLoader
from fluvial.sinks.deletions import deletion_batches
from fluvial.sinks.rows import InsertPlan, ReplicaOwner, RowBatches, row_batches, writable_rows
from fluvial.sinks.series_catalogue import NewSeries, open_catalogue
from fluvial.sinks.sink_metrics import SinkMetrics
from fluvial.sinks.tables import Columns, TableTarget, prepare_insert, replica_owner, require_expiry
from fluvial.sinks.topic_records import TopicRecords
from fluvial.sinks.waiting_batches import SMALL_BYTES, SMALL_RECORDS, WaitingBatches, are_small
from fluvial.sinks.writer import SLOW_WRITE_SECONDS, create_writer

log = logging.getLogger(__name__)


# Per topic: one lane decodes while the other one writes.
LANES = 2
FETCH_BYTES = 4 << 20
BUFFERED_BATCHES = 4
BURST_CHECK_SECONDS = 0.1
HAND_OVER_SECONDS = 10.0
REGISTRY_RETRY_SECONDS = 5.0

# Called after the rows of a partition have been written. It may raise `BadRangeError`, and only block if there are errors.
MakeDeadLetters = Callable[[RecordColumns, Sequence[RowError]], Sequence[ProducerRecord]]


@dataclass(frozen=True, slots=True)
class SinkTopic:
    """A topic that the sink reads, and how its records become rows of a Cassandra table.

    Erased records are skipped. Deleting their rows is not enough: a tombstone only hides a row in the table that had it, and only
    for some days.

    Attributes:
        target: the table, and the functions that add columns, write timestamps and expiries to decoded records.
        dead_letters: returns the dead letters for records that are invalid or that Cassandra rejects.
        erased_offsets: the offsets of the erased records, by topic and partition.
        outdated: the offsets of records that newer ones had replaced, and that an erasure hides too. They are also skipped.
        select_rows: returns which records to write. If it is None, all are written.
        generation: the generation of the view for whose rows the Cassandra table is laid out.
        is_held: whether the sink commits no offsets, so that it can read the rows of the view's next generation again.
    """

    name: str
    target: TableTarget
    decoder: Decoder
    dead_letters: MakeDeadLetters
    erased_offsets: ErasedOffsets = field(default_factory=dict)
    outdated: OffsetBitmaps = field(default_factory=OffsetBitmaps)
    select_rows: Callable[[RecordColumns], Mask] | None = None
    generation: int = 0
    is_held: bool = False


@dataclass(frozen=True, slots=True)
class _PreparedSlice:
    """Decoded records: the rows to write and to delete, the invalid records, and the series that are new to the catalogue.

    ``source_rows`` has the row number of each record among all records of its lane. ``nulls`` counts records without a value.
    """

    records: RecordColumns
    source_rows: I64
    rows: RowBatches
    deletions: RowBatches | None
    errors: list[RowError]
    new_series: NewSeries | None
    nulls: int


@dataclass(slots=True)
class SinkCounts:
    """Processed records: read = written (or deleted) + expired + superseded + dead-lettered + nulls."""

    read: int = 0
    dead_lettered: int = 0
    nulls: int = 0


class Sink:
    """The sink of one process: `app` is its Faust app, `writer` writes to Cassandra.

    Fetched batches wait until a lane is free, and are acknowledged when Cassandra has acknowledged all of their
    rows. While Cassandra is unavailable, consumption is paused. On a rebalance, batches that do not finish soon are
    abandoned without acknowledgement, and the next owner of the partition reads them again.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        settings: SinkSettings,
        cassandra: CassandraSettings,
        session: Any,
        topics: Sequence[SinkTopic],
        *,
        from_available: AcceptedGaps | None = None,
        on_skipped: Callable[[Gap], Awaitable[None]] | None = None,
        is_settled: Callable[[Gap], bool] = lambda gap: False,
        idle_topic: str | None = None,
        limits: DeadLetterLimits | None = None,
        traces: Tracer = NO_TRACING,
    ) -> None:
        """Check the tables and prepare their statements. `close` closes the session. Blocking.

        ``from_available`` has the gaps that the operator has accepted, and ``on_skipped`` is awaited for each of them.
        ``is_settled`` says whether `fluvial apply` has already dealt with a gap. A Faust app needs a topic, so while ``topics``
        is empty, the sink reads ``idle_topic`` and ignores its records. ``limits`` must be the limits by which
        `SinkTopic.dead_letters` detects a bad range.

        Raises:
            SinkError: a table is missing, differs from its declaration, has other columns than its rows, or keeps them for too
                long.
        """
        self._kafka = kafka
        self._traces = traces
        self._keyspace = cassandra.keyspace
        self._settings = settings
        self._session = session
        self._wall_ms = kafka.clients.now_ms
        clients = kafka.clients
        self._cassandra = cassandra
        self._owner: ReplicaOwner | None = replica_owner(session, cassandra.keyspace)
        self._topics = {t.name: t for t in topics}
        self._plans = self._prepare_tables(topics)
        self.writer = create_writer(session, cassandra, settings.max_in_flight)
        self.writer.on_slow_progress = self._report_progress
        self._catalogue = open_catalogue(session, cassandra, self._owner, max_in_flight=settings.max_in_flight)
        if self._catalogue is not None:
            self._catalogue.writer.on_slow_progress = self._report_progress
            if cassandra.bulk_load:
                self._catalogue.enable_bulk_loads(self._open_loader)
        self._loaders = self._open_loaders(self._plans)
        self._idle_topics = [idle_topic] if idle_topic else []
        self.counts = SinkCounts()
        self._publisher: Publisher | None = None
        self._pool = MeasuredPool(2, "fluvial-rows")
        #: Whether a worker on the same processors is about to publish many more rows to a topic. Then small batches would
        #: only slow it down.
        self.expects_more: Callable[[str], bool] = lambda topic: False
        self._waiting = WaitingBatches(clients.clock)
        self._lanes: list[asyncio.Task[None]] = []
        self._lanes_of_topic = Counter[str]()
        self._released = asyncio.Event()
        self._paused = False
        self._warned_expired: set[str] = set()
        self.app: BatchApp = (clients.app or batch_app)(
            settings.group,
            kafka,
            topics=[BatchTopic(name) for name in self._topics or self._idle_topics],
            on_revoked=self._on_revoked,
            gaps=GapPolicy(
                from_available or AcceptedGaps(),
                on_skipped,
                hint=gap_hint,
                rereads=True,
                needs_whole_log=lambda topic: topic in self._topics,
                is_settled=is_settled,
            ),
            instance_id=settings.instance_id,
            web_port=settings.web_port,
            fetch_bytes=FETCH_BYTES,
            buffered_batches=BUFFERED_BATCHES,
        )
        catalogue = self._catalogue.writer if self._catalogue is not None else None
        self.metrics = SinkMetrics(self.writer, tuple(self._topics), catalogue)
        self.group_metrics = GroupMetrics(self.app)
        for name in self._topics or self._idle_topics:
            self.app.agent(self.app.batch_topic(name), name=f"fluvial.sink.{name}")(self._agent)
        self.tasks = tasks = BackgroundTasks(self.app, clients.clock)
        self.pauses = Pauses(self.app, tasks, limits or DeadLetterLimits(ratio=1.0, run=sys.maxsize), clients.clock)
        self._judging = asyncio.Lock()
        tasks.repeat("outages", 1.0, self._follow_pauses, "the sink does not follow outages of Cassandra")
        tasks.repeat("lanes", 1.0, self._start_all_lanes, "rows wait in the sink")
        self._burst_check = tasks.add_trigger("bursts", BURST_CHECK_SECONDS, self._start_all_lanes, "rows wait longer")

    @property
    def topics(self) -> Mapping[str, SinkTopic]:
        """The topics whose rows it writes, by name."""
        return self._topics

    async def reload(self, topics: Sequence[SinkTopic]) -> None:
        """Switch to another list of topics. Afterwards, no row is written to the table of a topic that is not in the list.

        Raises:
            SinkError: the table of a new or rebuilt view is missing, or does not fit its declaration or its rows.
        """
        generations = {name: topic.generation for name, topic in self._topics.items()}
        new_topics = [topic for topic in topics if generations.get(topic.name) != topic.generation]
        by_name = {topic.name: topic for topic in topics}
        self.pauses.retry_soon()
        if not new_topics and by_name.keys() == self._topics.keys():
            self._topics = by_name
            return
        await asyncio.to_thread(self._refresh_tables, new_topics)
        plans = await asyncio.to_thread(self._prepare_tables, new_topics)
        loaders = self._open_loaders(plans)
        self.metrics.add_topics(plans)

        def switch() -> None:
            self._topics = by_name
            self._plans = {name: plan for name, plan in (self._plans | plans).items() if name in by_name}
            self._loaders = {name: loader for name, loader in (self._loaders | loaders).items() if name in by_name}

        await self.app.resubscribe([BatchTopic(name) for name in by_name or self._idle_topics], self._agent, switch)

    def _refresh_tables(self, topics: Sequence[SinkTopic]) -> None:
        """Make the driver read the schemas of tables now. By itself, it learns of a change only after some seconds."""
        for topic in topics:
            self._session.cluster.refresh_table_metadata(self._keyspace, topic.target.table.name)

    def _prepare_tables(self, topics: Sequence[SinkTopic]) -> dict[str, InsertPlan]:
        plans = {t.name: prepare_insert(self._session, self._keyspace, t.target.table) for t in topics}
        require_expiry(self._session, [topic.target.table for topic in topics], self._wall_ms())
        for topic in topics:
            self._warm_up(topic, plans[topic.name])
        return plans

    def _open_loaders(self, plans: Mapping[str, InsertPlan]) -> dict[str, BulkLoader]:
        return {name: self._open_loader(plan) for name, plan in plans.items() if self._cassandra.bulk_load}

    def _open_loader(self, plan: InsertPlan) -> BulkLoader:
        return BulkLoader(self._session, plan, self._cassandra.request_timeout_seconds, self._kafka.clients.clock)

    def _warm_up(self, topic: SinkTopic, plan: InsertPlan) -> None:
        """Process an empty batch, which compiles the loops and finds errors before the first row."""
        none = np.zeros(0, np.int64)
        empty = Spans(np.zeros(0, np.uint8), none, none)
        events = topic.decoder.decode(RecordColumns(topic.name, 0, none, none, empty, empty, none, 0))
        columns, stamps = topic.target.rows(events.columns)
        unknown = [name for name in columns if name not in dict(plan.columns)]
        if unknown:
            raise SinkError(
                f"rows of {topic.name} have {', '.join(unknown)}, which table {plan.keyspace}.{plan.name} lacks",
                hint="run `fluvial apply` if a view has changed",
            )
        row_batches(plan, columns, none, stamps, now_ms=0, rows_per_batch=1, owner=self._owner)

    def close(self) -> None:
        """Close the session and the threads, after the app has stopped."""
        self._pool.shutdown()
        close(self._session)

    async def _agent(self, stream: Any) -> None:
        async for batch in stream:
            if batch.topic in self._idle_topics:
                continue
            batch.hold()
            if await self._wait_for_room(batch.topic):
                self._waiting.add(batch)
                # After the other batches of this fetch have been added.
                asyncio.get_running_loop().call_soon(self._start_lanes, batch.topic)

    async def _wait_for_room(self, topic: str) -> bool:
        """Wait until another batch fits; return false if a rebalance has started: then the batch will be read again."""
        while not self._waiting.has_room(topic) and self.app.flow_control.is_active():
            self._released.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.5):
                    await self._released.wait()
        return bool(self.app.flow_control.is_active())

    async def _start_all_lanes(self) -> None:
        for topic in self._topics:
            with isolated(topic):
                self._start_lanes(topic)

    def _start_lanes(self, topic: str) -> None:
        """Start writing waiting batches of a topic, unless all of its lanes are busy or it is better to wait for more."""
        while self._waiting.is_waiting(topic) and self._lanes_of_topic[topic] < self._count_allowed_lanes(topic):
            if self.app.failure is not None or (self.expects_more(topic) and self._waiting.can_wait(topic)):
                return
            if self._awaits_rest_of_burst(topic):
                self._burst_check.fire()
                return
            batches = self._waiting.take(topic)
            lane = asyncio.create_task(self._handle(batches))
            self._lanes.append(lane)
            self._lanes_of_topic[topic] += 1
            lane.add_done_callback(partial(self._end_lane, batches))

    def _count_allowed_lanes(self, topic: str) -> int:
        """Allow only one lane during a bad range: a batch that overtook the retry would seem to end the pause."""
        return 1 if any(tp.topic == topic for tp in self.pauses.list_bad_ranges()) else LANES

    def _awaits_rest_of_burst(self, topic: str) -> bool:
        """Return whether to wait for more records, because they arrive so quickly that a bulk load will be possible.

        A large epoch of a view should become a few SSTables. If it were written as it arrives, most of it would need CQL.
        """
        return topic in self._loaders and self._waiting.is_filling_quickly(topic)

    @contextlib.asynccontextmanager
    async def collecting_streams(self) -> AsyncIterator[None]:
        """Within the block, let batches wait while their topic still gets records, so that bulk loads are as large as possible.

        Topics without bulk loads do not wait. This overwrites `expects_more`, and resets it at the end.
        """
        self.expects_more = lambda topic: topic in self._loaders and self._waiting.is_filling(topic)
        await self._start_all_lanes()
        try:
            yield
        finally:
            self.expects_more = lambda topic: False
        await self._start_all_lanes()

    def _end_lane(self, batches: Sequence[FetchedBatch], lane: "asyncio.Task[None]") -> None:
        topic = batches[0].topic
        self._lanes.remove(lane)
        self._lanes_of_topic[topic] -= 1
        self._waiting.release(batches)
        self._released.set()
        if not lane.cancelled():
            self._start_lanes(topic)
            if not self._lanes:
                self.app.early_commit.fire()

    async def _handle(self, batches: Sequence[FetchedBatch]) -> None:
        """Write the batches of one `WaitingBatches.take`, and acknowledge them."""
        try:
            topic = self._topics[batches[0].topic]
            if not (batches := list(filter(self.pauses.admit, batches))):
                return
            read = partial(_read_partitions, batches, topic)
            records = read() if are_small(batches) else await self._in_thread(read)
            all_errors = await self._write_slices(records, partial(self._acknowledge_part, topic, batches[0]))
            for part, errors in records.split_errors(all_errors):
                first_batch = next(batch for batch in batches if batch.partition == part.partition)
                if (letters := await self._create_dead_letters(first_batch, part, errors)) is None:
                    batches = [batch for batch in batches if batch.partition != part.partition]
                    continue
                await self._publish_dead_letters(part, letters)
                if len(part):
                    self.group_metrics.handled(topic.name, part.partition, int(part.timestamp[-1]))
            failpoints.hit("sink.between-write-and-commit")
            for batch in batches:
                if self._topics[topic.name].is_held:
                    self.app.consumer.prefixes[TP(topic.name, batch.partition)].limit_commits(batch.first_offset)
                batch.ack()
        except asyncio.CancelledError:
            raise
        except Exception as e:
            await self.app.fail_stop(e)
            if not isinstance(e, FluvialError):
                raise

    def _acknowledge_part(self, topic: SinkTopic, first_batch: FetchedBatch, end_offset: int) -> None:
        """Allow commits up to ``end_offset`` while the rest of a lane's records is still being written.

        If Cassandra is slow, a write takes minutes. Commands would see no progress, and each rebalance would repeat the write.
        """
        prefix = self.app.consumer.prefixes.get(TP(topic.name, first_batch.partition))
        if prefix is not None and not (topic.is_held or self._topics[topic.name].is_held):
            prefix.finish_part(first_batch.first_offset, end_offset)

    def _report_progress(self, table: str) -> None:
        """Tell the watchdog that the topics of a table advance: a single slice can take minutes while Cassandra is slow."""
        topics = [topic for topic, plan in self._plans.items() if plan.name == table]
        self.app.advancing_topics.update(topics or self._topics)  # all topics write to the catalogue

    async def _report_bulk_load(self, topic: str) -> None:
        """Keep the watchdog from ending a load, each of whose steps has its own time limit."""
        while True:
            await asyncio.sleep(SLOW_WRITE_SECONDS)
            self.app.advancing_topics.add(topic)

    async def _write_slices(self, taken: TopicRecords, on_progress: Callable[[int], None]) -> list[RowError]:
        """Write the records; return the errors of those that are invalid or that Cassandra rejects.

        ``on_progress`` gets offsets before which all records are written, and need no dead letter.
        """
        errors: list[RowError] = []
        records = taken.joined
        if loaded_slices := await self._try_bulk_load(records, taken.slices):
            for prepared in loaded_slices:
                self.writer.counts.add_bulk_loaded(prepared.rows)
                errors += await self._finish_slice(records, prepared, [])
            return errors
        # Each slice is prepared just before its write, even after a failed load: its times to live count from then.
        for number, rows in enumerate(taken.slices):
            if number and not errors and len(taken.parts) == 1:
                on_progress(int(records.offset[min(unwritten.min() for unwritten in taken.slices[number:])]))
            prepared = await self._prepare_slice(records, rows)
            with contextlib.ExitStack() as spans:
                if self._traces.on:
                    for part in taken.parts if len(taken.parts) > 1 else [prepared.records]:
                        spans.enter_context(self._trace_write(part, prepared.rows.rows))
                rejected = await self.writer.try_write(prepared.rows)
            errors += await self._finish_slice(records, prepared, rejected)
        return errors

    async def _try_bulk_load(self, records: RecordColumns, slices: Sequence[I64]) -> list[_PreparedSlice]:
        """Store the rows of all slices as one SSTable, and return the slices. Return an empty list if CQL must write them."""
        loader = self._loaders.get(records.topic)
        if loader is None or self._away or not loader.accepts(len(records)):
            return []
        now_ms = self._wall_ms()
        prepared_slices = [await self._prepare_slice(records, rows, now_ms) for rows in slices]
        reporting = asyncio.create_task(self._report_bulk_load(records.topic))
        try:
            with self._trace_write(records, sum(prepared.rows.rows for prepared in prepared_slices)):
                is_loaded = await loader.try_load([prepared.rows for prepared in prepared_slices], now_ms)
            return await self._load_series(prepared_slices, now_ms) if is_loaded else []
        finally:
            reporting.cancel()

    async def _load_series(self, slices: list[_PreparedSlice], now_ms: int) -> list[_PreparedSlice]:
        """Try to bulk-load the new series of some slices. Return the slices, without their new series if that has succeeded.

        In a view with many keys, each row has a new series, so the catalogue needs bulk loads too.
        """
        parts = [prepared.new_series for prepared in slices if prepared.new_series is not None]
        if self._catalogue is None or not await self._catalogue.try_load(parts, now_ms):
            return slices
        return [replace(prepared, new_series=None) for prepared in slices]

    async def _prepare_slice(self, records: RecordColumns, rows: I64, now_ms: int | None = None) -> _PreparedSlice:
        def prepare() -> _PreparedSlice:
            return self._prepare(select_records(records, rows), rows, now_ms or self._wall_ms())

        # The way to a thread and back would cost more than a few rows. But the event loop must not wait for the registry.
        is_small = len(records) <= SMALL_RECORDS and len(records.value.buffer) <= EXPANSION * SMALL_BYTES
        if is_small and self._topics[records.topic].decoder.knows_schemas(records):
            return prepare()
        while True:
            try:
                return await self._in_thread(prepare)
            except RegistryUnavailableError as e:
                log.warning("%s: retrying in %.0f s", e, REGISTRY_RETRY_SECONDS)
                with self.app.expected_wait("the schema registry is unavailable"):
                    await asyncio.sleep(REGISTRY_RETRY_SECONDS)

    async def _finish_slice(
        self, records: RecordColumns, prepared: _PreparedSlice, rejected: list[RowError]
    ) -> list[RowError]:
        """Write the deletions and series of a slice whose rows are stored or ``rejected``; return all of its errors."""
        self.counts.read += len(prepared.records)
        self.counts.nulls += prepared.nulls
        if prepared.deletions is not None:
            rejected += await self.writer.try_write(prepared.deletions)
        if prepared.new_series is not None and self._catalogue is not None:
            await self._catalogue.write(prepared.new_series)
        written_rows = (
            np.setdiff1d(prepared.rows.source, [e.row for e in rejected]) if rejected else prepared.rows.source
        )
        table = self._topics[records.topic].target.table.name
        self.metrics.count_written(
            records.topic, table, len(prepared.records), prepared.records.timestamp[written_rows]
        )
        if len(prepared.records) < len(records) or self._waiting.is_waiting(records.topic):
            # Under overload, a partition can wait for minutes until it has had its turn and is acknowledged.
            self.app.advancing_topics.add(records.topic)
        return [replace(error, row=int(prepared.source_rows[error.row])) for error in (*prepared.errors, *rejected)]

    @contextlib.contextmanager
    def _trace_write(self, records: RecordColumns, rows: int) -> Iterator[None]:
        span = None
        if self._traces.on and len(records):
            span = self._traces.processing(
                self._settings.group,
                records.topic,
                records.partition,
                len(records),
                int(records.offset.min()),
                traceparents(records),
            )
        if span is None:
            yield
            return
        table = self._topics[records.topic].target.table.name
        with span, self._traces.writing(span, self._keyspace, table, rows):
            yield

    async def _create_dead_letters(
        self, first_batch: FetchedBatch, records: RecordColumns, errors: Sequence[RowError]
    ) -> Sequence[ProducerRecord] | None:
        """Return the dead letters of one partition's records, which begin with ``first_batch``; None if the partition is paused.

        The valid rows among the records stay written in either case.
        """
        create_letters = partial(self._topics[records.topic].dead_letters, records, errors)
        async with self._judging:
            if not self.pauses.admit(first_batch):  # the other lane has met a bad range meanwhile
                return None
            try:
                letters = await self._in_thread(create_letters) if errors else create_letters()
            except BadRangeError as error:
                self.pauses.stop(first_batch, error)
                return None
        self.counts.dead_lettered += len(errors)
        return letters

    async def _publish_dead_letters(self, records: RecordColumns, letters: Sequence[ProducerRecord]) -> None:
        self.metrics.count_dead_letters(records.topic, len(letters))
        if letters:
            message = "%s[%d]: sending %d bad records of %d to the dead-letter topic"
            log.error(message, records.topic, records.partition, len(letters), len(records))
            publisher = await self._ensure_publisher()
            await (await publisher.publish_records(f"{records.topic}.dead-letter", letters))

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._pool, call)

    def not_ready_reason(self) -> str | None:
        """Return why the sink is not ready; None if it is. Blocking."""
        if self.writer.paused:
            return f"Cassandra has been unavailable for {self.writer.paused_seconds:.0f} s: the sink pauses and keeps its offsets"
        if (reason := self.group_metrics.not_ready_reason()) is not None:
            return reason
        try:
            require_answer(self._session)
        except CassandraError as e:
            return e.message
        return None

    def _prepare(self, records: RecordColumns, source_rows: I64, now_ms: int) -> _PreparedSlice:
        """Decode a slice, and encode its inserts and deletions for Cassandra."""
        topic, plan = self._topics[records.topic], self._plans[records.topic]
        if topic.select_rows is not None and not (is_selected := topic.select_rows(records)).all():
            records = select_records(records, np.flatnonzero(is_selected))
            source_rows = source_rows[is_selected]
        events = topic.decoder.decode(records)
        columns, stamps = topic.target.rows(events.columns)
        good = events.ok & writable_rows(columns, plan)
        errors = [*events.errors]
        bad_key = f"the key or time is not valid in table {plan.name}"
        errors += (RowError(row, "process", "BadKey", bad_key) for row in np.flatnonzero(events.ok & ~good).tolist())
        deletes = good & is_deletion(records)
        chosen = np.flatnonzero(good & ~deletes)
        rows = row_batches(
            plan,
            columns,
            chosen,
            stamps,
            now_ms=now_ms,
            rows_per_batch=self._settings.rows_per_batch,
            owner=self._owner,
        )
        deletions = None
        if deletes.any():
            assert plan.delete is not None
            deletions = deletion_batches(
                plan.delete,
                columns,
                np.flatnonzero(deletes),
                stamps.written,
                rows_per_batch=self._settings.rows_per_batch,
            )
        nulls = int((~events.ok).sum()) - len(events.errors)
        self._warn_expired(topic.name, topic, rows.expired)
        new_series = self._find_new_series(topic, columns, chosen)
        return _PreparedSlice(records, source_rows, rows, deletions, errors, new_series, nulls)

    def _find_new_series(self, topic: SinkTopic, columns: Columns, rows: I64) -> NewSeries | None:
        target = topic.target
        if self._catalogue is None or not target.time:
            return None
        plan = self._plans[topic.name]
        return self._catalogue.find_new(
            plan, target.time, columns, rows, target.series_key, target.catalogued_ms, target.indexed_bucket
        )

    def _warn_expired(self, name: str, topic: SinkTopic, expired: int) -> None:
        """Warn once per topic about rows that are too old for their table; `CassandraWriter.counts` has their number."""
        if expired and name not in self._warned_expired:
            self._warned_expired.add(name)
            log.warning("%s: skipping rows older than the retention of %s", name, topic.target.table.name)

    async def _on_revoked(self, tps: frozenset[TP]) -> None:
        """At a rebalance, drop the waiting batches, and give the running lanes a limited time to finish."""
        self._waiting.discard_waiting()
        if self._lanes and not self._away:
            await asyncio.wait(set(self._lanes), timeout=HAND_OVER_SECONDS)
        given_up = [lane for lane in self._lanes if not lane.done()]
        for lane in given_up:
            lane.cancel()
        if given_up:
            log.info("%d unfinished batches will be read again", len(given_up))
            await asyncio.gather(*given_up, return_exceptions=True)

    async def _follow_pauses(self) -> None:
        """Pause consumption while Cassandra is unavailable; Faust itself resumes partitions after a rebalance.

        It does not pause if a rebalance has abandoned all batches: only a further batch can find out whether Cassandra is back.
        """
        consumer = self.app.consumer
        if self._away and self._lanes:
            consumer.pause_partitions(consumer.assignment())
            self._paused = True
        elif self._paused and consumer.flow_active and not self.app.rebalancing:
            consumer.resume_partitions(consumer.assignment())
            self._paused = False

    @property
    def _away(self) -> bool:
        """Whether Cassandra is unavailable for the writer of rows or for the writer of the catalogue."""
        return self.writer.paused or (self._catalogue is not None and self._catalogue.paused)

    async def _ensure_publisher(self) -> Publisher:
        if self._publisher is None:
            self._publisher = await self.app.add_async_context(open_publisher(self._kafka))
        return self._publisher


def _read_partitions(batches: Sequence[FetchedBatch], topic: SinkTopic) -> TopicRecords:
    by_partition = groupby(batches, lambda batch: batch.partition)
    return TopicRecords([_drop_erased(read_records(list(own)), topic) for _, own in by_partition])


def _drop_erased(records: RecordColumns, topic: SinkTopic) -> RecordColumns:
    is_erased = topic.outdated.contains(records)
    if (offsets := topic.erased_offsets.get((records.topic, records.partition))) is not None:
        is_erased |= np.isin(records.offset, offsets)
    if is_erased.any():
        # Deletions are never skipped: a backup, or a worker that repeats its output, can have brought their rows back.
        records = select_records(records, np.flatnonzero(is_deletion(records) | ~is_erased))
    return records


def gap_hint(gaps: Sequence[Gap]) -> str:
    """Return the advice in the error about offsets that the sink needs, but that Kafka does not have."""
    if any(gap.lost for gap in gaps):
        return GAP_HINT
    options = " ".join(f"--from-available {gap.choice}" for gap in gaps)
    return f"write all rows that the topic has now, which never replaces newer ones: fluvial sink {options}"
