"""The background work that views add to a worker: writing their marks and barriers, and reporting their positions.

A timer writes the due marks once a second. While the process has CPU time to spare, an early flush does so more often.

`ViewTasks` is the worker's extension that connects the other modules of this package to its timers and batches. It also writes
expiry marks, looks after the disk cache, and tunes how the worker fetches and publishes. A "flush" writes the marks that are due.
A "round" is the epochs that a worker's views begin together. A "position" says how far a view has published, and is committed
with the offsets. A view "rests" while its lag lets it wait. A "visit" is a background task for one partition.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Set
from dataclasses import replace
from functools import partial

from faust.types import TP

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.app import VIEW_COMMIT_BURST, FetchOptions
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.fetch_pace import BACKLOG_WAIT_MS
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import CheckpointError, CorruptRecordBatchError
from fluvial.stream_apps.checkpoints.snapshots import Immutable, StoredFile
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.freshness.positions import ConfirmedPositions
from fluvial.stream_apps.views.freshness.waits import WaitWatch
from fluvial.stream_apps.views.messages.marks import refresh_mark, with_memory_limit
from fluvial.stream_apps.views.runtime.progress import ViewProgress, list_positions, list_progress
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.scheduling.broker_clock import CLOCK_SKEW_SECONDS, BrokerClock
from fluvial.stream_apps.views.scheduling.cache_tasks import CacheTasks
from fluvial.stream_apps.views.scheduling.copier_watch import POLL_SECONDS, CopierWatch, list_clock_sources
from fluvial.stream_apps.views.scheduling.expiry_pacing import ExpiryPacer
from fluvial.stream_apps.views.scheduling.lags import Lags
from fluvial.stream_apps.views.scheduling.open_transactions import OpenTransactions
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer, collect_generations
from fluvial.stream_apps.views.scheduling.rounds import Round
from fluvial.stream_apps.views.scheduling.sink_watch import BACKPRESSURE_LAG_MS, SinkWatch
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.batches.fetch_sizes import FETCH_BYTES
from fluvial.stream_apps.worker.extensions import PublisherLimits, WorkerExtension
from fluvial.stream_apps.worker.operators.flush import FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.stage import PartitionStage

# At the end of a bounded run, each repartition of a view waits for the records of the one before.
BOUNDED_LINGER_MS = 5
# A view may publish a row for each event. So many keep requests full; further ones wait as columns, which take less memory.
RECORDS_IN_FLIGHT_PER_PARTITION = 8_000
# A change of a view waits for two fetches in each of its topics: that of the record, and that of the mark.
FETCH_WAIT_MS = 40
# Each of these fetches would be a batch. So events wait in the worker instead: for a mark, or else for a short time.
MARK_DELAY_SECONDS = 1.0
BATCH_DELAY_SECONDS = 0.15
# How often views are flushed while the process has CPU time to spare. A change waits for a flush in each of the view's topics.
FLUSH_SECONDS = 0.18
# How often views are flushed without spare time.
BUSY_FLUSH_SECONDS = 1.0
# How often a worker with resting views asks Kafka whether someone waits for them.
WAIT_POLL_SECONDS = 0.5
_COPIER_TASK = "copiers"
_NO_MARKS = "views are not refreshed, or events do not expire"
_LATE_COMMITS = "the events of a transaction may appear one commit late"
_UNKNOWN_COPIER = "views with now() wait until the progress of the copier is known"
_UNKNOWN_WAITS = "a wait for a view may take as long as its lag"
_UNKNOWN_SINKS = "views are not refreshed less often while their sinks are behind"


class ViewTasks(WorkerExtension):
    """Writes the marks and barriers of views, and reports their positions. ``sink_group`` is that of their sinks."""

    def __init__(self, worker: Worker, sink_group: str = "") -> None:
        self._context = context = worker.context
        self._flusher = worker.flusher
        self._publish_and_wait = worker.publishers.publish_and_wait
        self._has_views = any(plan.views for plan in context.factory.plans.values())
        self._early_flush = context.tasks.add_trigger("early-marks", FLUSH_SECONDS, self._flush_early, _NO_MARKS)
        self._pacer = EpochPacer(context.plans, context.partitions)
        self._expiry_pacer = ExpiryPacer()
        self._copiers = CopierWatch(context.kafka, context.clients.sql_clock)
        self._started_ms = int(1000 * context.clients.sql_clock())
        self._broker_clock = BrokerClock(context.clients.clock, context.clients.sql_clock)
        self._transactions = OpenTransactions()
        self._lags = Lags(context.clients.clock)
        self._waits = WaitWatch(context.kafka, context.factory.settings.group, context.clients.clock)
        self._sinks = SinkWatch(context.kafka, sink_group, context.clients.clock)
        self._has_new_batches = False
        self._round = Round()
        self._is_round_overdue = False
        self._visits: dict[PartitionState, asyncio.Task[None]] = {}
        self._positions: dict[TP, ConfirmedPositions] = {}
        worker.checkpoints.store.segments.keep = self._keep_segment
        context.tasks.repeat("marks", BUSY_FLUSH_SECONDS, self._write_marks, _NO_MARKS)
        context.tasks.repeat("transactions", BUSY_FLUSH_SECONDS, self._mark_in_advance, _LATE_COMMITS)
        context.tasks.repeat(_COPIER_TASK, POLL_SECONDS, self._poll_copiers, _UNKNOWN_COPIER)
        context.tasks.repeat("waits", WAIT_POLL_SECONDS, self._poll_waits, _UNKNOWN_WAITS)
        if sink_group:
            context.tasks.repeat("sinks", POLL_SECONDS, self._poll_sinks, _UNKNOWN_SINKS)
        self._cache_tasks = CacheTasks(worker)
        worker.app.standby_hint = "raise worker.parallelism and run `fluvial apply`"
        worker.app.early_commit.burst = VIEW_COMMIT_BURST
        worker.app.describe_commit = self._describe_commit
        worker.app.find_horizon = self._find_horizon

    async def on_assigned(self) -> None:
        self._positions = {}
        for state in self._context.list_states():
            self._open_positions(state)
            if state.stage.plan.views:
                self._context.start_visit(state, self._note_positions_between_batches)
        await self._cache_tasks.on_assigned()

    async def before_batch(self, stage: PartitionStage) -> None:
        await self._cache_tasks.wait_for_room()

    def choose_delay(self, stage: PartitionStage, batch: FetchedBatch) -> float:
        """Let the events of dirty views wait for the next mark, so that both are processed as one batch."""
        plan = stage.plan
        is_shuffled = plan.views and not plan.tables
        if is_shuffled or batch.next_offset < batch.log_end:
            return 0.0
        try:
            records = batch.keep_columns()
        except CorruptRecordBatchError:  # processing reports it
            return 0.0
        if not len(records):
            return 0.0
        if plan.views:
            self._broker_clock.note_record(int(records.timestamp[-1]))
        may_have_mark = (records.value.length < 0).any()
        if may_have_mark:
            return 0.0
        if not plan.views:
            return BATCH_DELAY_SECONDS
        return MARK_DELAY_SECONDS if _will_get_mark(stage) else 0.0

    def on_batch(self, state: PartitionState) -> None:
        self._note_positions(state)
        self._cache_tasks.on_batch()
        self._has_new_batches = True
        if state.waiting and not _will_get_mark(state.stage):  # the mark for which they were delayed has just been read
            state.waiting_is_due.set()
        if self._needs_early_flush(state.stage):
            self._early_flush.fire()
        elif state.stage.plan.views and not state.stage.is_backlog and self._context.is_live:
            # Readers wait for the positions, which count when Kafka has the output.
            for delivery in state.unfinished:
                delivery.add_done_callback(lambda _: self._context.app.early_commit.fire())

    def list_marks_for_packs(self, topic: str, tasks: Set[int]) -> list[ProducerRecord]:
        """Let cheap views without barriers refresh in the batch that brings their records.

        A mark of their own would take a further trip through Kafka, and wait for the timer although the router has just waited.
        """
        context = self._context
        if not (context.is_following and context.clients.measures_costs and context.cpu_budget.has_spare_time()):
            return []
        marks = []
        for task in sorted(tasks):
            if (state := context.states.get(TP(topic, task))) and (views := self._list_prompt_views(state.stage)):
                mark = refresh_mark(state.stage.plan, task, collect_generations(views)[topic])
                marks.append(with_memory_limit(mark, context.factory.settings.view_memory_mb))
        return marks

    def _list_prompt_views(self, stage: PartitionStage) -> list[ViewProgress]:
        """Return the views that can afford a refresh for each pack. One that is still dirty gets its mark from the timer."""
        suspended = {branch.step.name for branch in stage.branches if branch.is_suspended}
        return [
            progress
            for progress in list_progress([] if stage.is_backlog else [stage])
            if not (progress.has_barriers or progress.is_dirty or progress.view.name in suspended)
            if progress.rest_seconds <= FLUSH_SECONDS and not self._choose_lag_ms(progress.view)
        ]

    def on_skipped(self, state: PartitionState) -> None:
        if state.stage.plan.views:  # no further batch may come
            self._context.start_visit(state, self._note_positions_between_batches)

    async def _note_positions_between_batches(self, state: PartitionState) -> None:
        async with state.lock:  # old records may be processed already
            if not state.broken:
                self._note_positions(state)

    def _note_positions(self, state: PartitionState) -> None:
        if state.stage.plan.views:
            self._open_positions(state).add(list_positions(state.stage), state.unfinished)

    def _open_positions(self, state: PartitionState) -> ConfirmedPositions:
        if state.tp not in self._positions:
            table_digest = next((table.declaration_digest for table in state.stage.plan.tables), "")
            self._positions[state.tp] = ConfirmedPositions(table_digest)
        return self._positions[state.tp]

    def _describe_commit(self, tp: TP, max_bytes: int) -> str:
        return self._positions[tp].encode(max_bytes) if tp in self._positions else ""

    def _find_horizon(self, tp: TP) -> int:
        state = self._context.states.get(tp)
        tables = state.stage.operators_of(TableOperator) if state else []
        return max((operator.table.history.horizon_ms for operator in tables), default=0)

    def collect_metrics(self) -> Iterable[MetricFamily]:
        return self._cache_tasks.collect_metrics()

    def adjust_publisher(self, limits: PublisherLimits) -> PublisherLimits:
        max_in_flight = RECORDS_IN_FLIGHT_PER_PARTITION * max(self._context.factory.partitions.values())
        linger_ms = BOUNDED_LINGER_MS if self._has_views and not self._context.is_live else limits.linger_ms
        return PublisherLimits(linger_ms, min(limits.max_in_flight, max_in_flight))

    def choose_fetch_options(self) -> FetchOptions | None:
        if self._has_views and not self._context.is_live:  # nothing else happens while their marks are on their way
            return FetchOptions(FETCH_BYTES, min_bytes=1, wait_ms=BACKLOG_WAIT_MS, longest_wait_ms=BACKLOG_WAIT_MS)
        return FetchOptions.for_bursts(FETCH_BYTES, FETCH_WAIT_MS)

    async def mark_dirty_views(self) -> bool:
        """Write a mark into each partition that has dirty rows of a view; return whether there was any."""
        barriers = self._list_barriers(FlushReason.END_OF_RUN)
        await self._publish(barriers)
        # All at once: otherwise each mark would wait for the refreshes and the output that the earlier ones have caused.
        return any(await asyncio.gather(*map(self._mark_partition, self._context.list_states()))) or bool(barriers)

    async def _mark_partition(self, state: PartitionState) -> bool:
        # The ledger decides, not the output: the timer may have written the mark a moment ago.
        ledger = await self._flusher.flush_at_end(state)
        return any(ledger.get(view.name, {}).get("holds_rows") for view in state.stage.plan.views)

    def _needs_early_flush(self, stage: PartitionStage) -> bool:
        return not stage.is_backlog and self._context.needs_refresh(stage)

    async def _flush_early(self) -> None:
        """Write the due marks before the next tick of the timer, if there is CPU time for that."""
        context = self._context
        states = [state for state in context.list_states() if self._needs_early_flush(state.stage)]
        if not (states or self._is_clock_due_soon()) or not context.is_following:
            return
        self._early_flush.fire()  # until they are clean: an expensive view lets some flushes pass
        is_due = context.cpu_budget.has_spare_time() or self._is_round_overdue
        if is_due and self._round.is_worth_polling(context.clients.clock()):
            await self._write_marks()

    async def _write_marks(self) -> None:
        """Begin the next round of epochs if the last one has ended, and write the marks that continue unfinished work.

        It visits the partitions concurrently. The `Flusher` takes one after the other, which is slow if all are busy.
        """
        context = self._context
        if not context.is_following:
            return
        now = context.clients.clock()
        self._review_lags()
        starts_round = self._round.has_ended(context.list_states(), now)
        self._is_round_overdue = not starts_round and now >= self._round.started_at + BUSY_FLUSH_SECONDS / 2
        if starts_round:
            self.write_barriers()
            self._round = Round(now, self._pacer.list_started(now))
        if self._is_clock_due_soon():
            self._early_flush.fire()
        self._visits = {state: visit for state, visit in self._visits.items() if not visit.done()}
        for state in context.list_states():
            unmarked = (progress for progress in list_progress([state.stage]) if progress.needs_mark)
            if state not in self._visits and any(starts_round or progress.has_barriers for progress in unmarked):
                flush = partial(self._flusher.flush_if_due, starts_epochs=starts_round)
                self._visits[state] = context.start_visit(state, flush)

    def write_barriers(self) -> None:
        """Begin to publish the barriers that are due. An error stops the worker."""
        if barriers := self._list_barriers(FlushReason.TIMER):
            self._context.start_visit(self._context.list_states()[0], lambda _: self._publish(barriers))

    def _keep_segment(self, file: StoredFile) -> Immutable:
        if self._context.app.should_stop:
            raise CheckpointError("the worker stops before its views are restored", hint="the next start restores them")
        return cache_segment(self._context.factory.settings, file)

    async def _publish(self, barriers: list[EncodedRecords]) -> None:
        await self._publish_and_wait(barriers)
        for extension in self._context.extensions:
            extension.on_barriers()

    def _list_barriers(self, reason: FlushReason) -> list[EncodedRecords]:
        clients = self._context.clients
        request = replace(self._context.create_timer_flush(), reason=reason)
        earliest_ms = self._broker_clock.read_ms()
        waiting_views: set[str] = set()
        if reason is not FlushReason.TIMER:  # a bounded run has not copied what came later, and must end
            earliest_ms = min(earliest_ms, self._started_ms)
        elif _COPIER_TASK not in clients.omitted_tasks:
            waiting_views = self._copiers.list_waiting_views(self._list_clock_views())
        stages = self._context.stages.values()
        expiry_marks = self._expiry_pacer.list_marks(stages, self._context.partitions, earliest_ms)
        barriers = self._pacer.list_barriers(stages, request, earliest_ms, waiting_views, 1000 * clients.sql_clock())
        return [*expiry_marks, *barriers]

    def list_open_transactions(self) -> dict[PartitionId, int]:
        context = self._context
        tps = [
            state.tp for state in context.list_states() if state.stage.plan.tables and not state.stage.plan.is_routed
        ]
        offsets = {(tp.topic, tp.partition): context.app.consumer.find_open_transaction(tp) for tp in tps}
        return {place: offset for place, offset in offsets.items() if offset is not None}

    async def _mark_in_advance(self) -> None:
        """Write the marks that the events of open transactions will need; see `open_transactions`."""
        context = self._context
        if not context.is_following:
            return
        now = context.clients.clock()
        first_offsets = dict(item for one in context.extensions for item in one.list_open_transactions().items())
        self._transactions.update(first_offsets, now)
        if not (topics := self._transactions.take_due_topics(now)):
            return
        places = [place for place in first_offsets if place[0] in topics]
        if marks := [*self._list_advance_barriers(topics, now), *self._list_local_marks(places)]:
            context.start_visit(context.list_states()[0], lambda _: self._publish(marks))

    def _list_advance_barriers(self, topics: Set[str], now: float) -> list[EncodedRecords]:
        waiting_views = self._copiers.list_waiting_views(self._list_clock_views()) | self._lags.resting_views
        progresses = [
            progress
            for progress in list_progress(self._context.stages.values())
            if progress.has_barriers and progress.view.name not in waiting_views
            if any(table.topic in topics for part in progress.view.parts for table in part.tables.values())
        ]
        wall_ms = 1000 * self._context.clients.sql_clock()
        return self._pacer.list_advance_barriers(progresses, now, self._broker_clock.read_ms(), wall_ms)

    def _list_local_marks(self, places: Collection[PartitionId]) -> Iterator[EncodedRecords]:
        """Yield the refresh marks for the views without barriers. In a task topic, no transaction hides their marks."""
        for stage in self._context.stages.values():
            plan = stage.plan
            local_views = [
                progress
                for progress in list_progress([stage])
                if not progress.has_barriers
                if not progress.has_finished_within(self._lags.recent_times.get(progress.view.name, range(0)))
            ]
            if local_views and (plan.topic, stage.partition) in places:
                generations = collect_generations(local_views)[plan.topic]
                yield EncodedRecords(plan.topic, [refresh_mark(plan, stage.partition, generations)])

    def _list_clock_views(self) -> set[PlannedView]:
        return {view for plan in self._context.plans.values() for view in plan.views if view.has_clock}

    def _is_clock_due_soon(self) -> bool:
        """Return whether a view needs an epoch before the next timer."""
        soon_ms = 1000 * (self._context.clients.sql_clock() - CLOCK_SKEW_SECONDS + BUSY_FLUSH_SECONDS)
        progresses = list_progress(self._context.stages.values())
        return any(one.clock_due_ms <= soon_ms and one.view.name not in self._lags.resting_views for one in progresses)

    async def _poll_copiers(self) -> None:
        if sources := list_clock_sources(self._list_clock_views()):
            await asyncio.to_thread(self._copiers.poll, sources)

    # --- lags

    def _review_lags(self) -> None:
        context = self._context
        states = context.list_states()
        self._lags.review(
            list_progress(state.stage for state in states),
            self._choose_lag_ms,
            self._broker_clock.read_ms(),
            has_unread_records=any(state.lock.locked() or state.stage.is_backlog for state in states),
        )
        context.recent_times = self._lags.recent_times
        context.resting_views = self._lags.resting_views

    def _choose_lag_ms(self, view: PlannedView) -> int:
        """Return the lag that applies to a view now. Alerts have none, nor has a view that `fluvial apply` is changing."""
        rebuild = self._context.factory.deployment.rebuilds.get(view.name)
        if view.declared.alert or (rebuild is not None and rebuild.is_unfinished):
            return 0
        lag_ms = 0 if self._waits.is_awaited(view.result_topic) else view.declared.lag_ms
        # The lag for backpressure does not prolong a reader's wait, which cannot end before the sink has caught up.
        return max(lag_ms, BACKPRESSURE_LAG_MS) if view.result_topic in self._sinks.slow_topics else lag_ms

    async def _poll_waits(self) -> None:
        progresses = list_progress(self._context.stages.values())
        topics = {one.view.result_topic for one in progresses if one.is_dirty and one.view.declared.lag_ms}
        if topics and self._context.is_following:
            await asyncio.to_thread(self._waits.poll, sorted(topics))
            if any(map(self._waits.is_awaited, topics)):
                self._review_lags()
                self._early_flush.fire()

    async def _poll_sinks(self) -> None:
        has_traffic, self._has_new_batches = self._has_new_batches, False
        if (has_traffic or self._sinks.slow_topics) and self._context.is_following:
            topics = {view.result_topic for plan in self._context.factory.plans.values() for view in plan.views}
            await asyncio.to_thread(self._sinks.poll, topics)


def _will_get_mark(stage: PartitionStage) -> bool:
    """Return whether all views of a stage are dirty, so that none has to see new records in order to ask for a mark."""
    return all(progress.is_dirty for progress in list_progress([stage]))
