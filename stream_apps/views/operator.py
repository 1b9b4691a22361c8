"""The operator of a view: collects the changes of one partition, and refreshes the view at offsets that the log decides.

If a clock decided, a worker could publish a row that its successor never computes, and so never deletes. Instead, a worker with
dirty rows writes a *mark* into its partition, and whoever reads that mark refreshes there. In a backlog, the size of the records
since the last refresh decides. So all workers publish the same changes with the same versions.
`epochs` decides which changes these are.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Self

import numpy as np

from fluvial.diagnostics import metrics
from fluvial.errors import FluvialError, ViewMemoryError
from fluvial.plan.digests import Fingerprint
from fluvial.storage.log.versions import MAX_OFFSET
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.operators.flush import Flush, FlushReason
from fluvial.stream_apps.operators.protocol import Arrays, Flow, Operator, OperatorContext, StageOutput
from fluvial.stream_apps.shared_state import SOURCE, SOURCE_HISTORY
from fluvial.stream_apps.views.alerts import ViewAlerts
from fluvial.stream_apps.views.dataflow import Dataflow
from fluvial.stream_apps.views.epochs.flow import EpochFlow
from fluvial.stream_apps.views.epochs.progress import ViewProgress
from fluvial.stream_apps.views.lost_files import naming_lost_files
from fluvial.stream_apps.views.marks import (
    REFRESH_HEADER,
    AlertMark,
    add_mark,
    read_epoch,
    read_memory_limit,
    refresh_mark,
    with_memory_limit,
)
from fluvial.stream_apps.views.outputs import ViewOutputs
from fluvial.stream_apps.views.plan.duckdb_version import require_same_duckdb
from fluvial.stream_apps.views.plan.nodes import SHUFFLE
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.stream_apps.views.schedule import BatchPart, RefreshCause, RefreshSchedule, cut_batch
from fluvial.stream_apps.views.shuffle import Receiver, Stream
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.batches import TableUpdate, apply_parts, open_table
from fluvial.stream_apps.views.tables.operator import TableOperator
from fluvial.stream_apps.views.tables.private_copies import COPY, convert_copy
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.workspace import open_workspace

# The shares of its time that a partition spends on the statements of one view: while records keep arriving, and afterwards.
# So an expensive view is refreshed less often, and leaves the threads to the others.
BUSY_SHARE = 0.1
IDLE_SHARE = 0.5
_OUTCOMES = ("ticks", "aggregated", "duplicates", "filtered")


class ViewOperator(Operator):
    """Runs the nodes of a view on one partition of a table, or of the view's own topic."""

    lag_metric = metrics.VIEW_LAG

    @classmethod
    def from_step(cls, step: ViewStep, context: OperatorContext) -> Self:
        return cls(step, context)

    def __init__(self, step: ViewStep, context: OperatorContext) -> None:
        view = step.view
        settings = context.settings
        workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        self.name = step.name
        self.fingerprint = Fingerprint(view.digest)
        self.view = view
        self._context = context
        self._workspace = workspace
        self._declared_table = view.tables.get(step.place)
        #: Its own fork of the table, while it does not share that of the `TableOperator`.
        self.fork: StoredTable | None = None
        if self._declared_table is not None:
            self.fork = open_table(self._declared_table, workspace, context.partition)
        # The generation of the table that has other rows than the fork, so that no worker compares them again.
        self._differs_from = -1
        # Those of all views that share the table, while this one is among them.
        self._shared_schedules: list[RefreshSchedule] = []
        self.dataflow = Dataflow(view, step.place, context.partition, workspace, self.fork)
        self.epochs = EpochFlow(view, step.place, self.dataflow, workspace, context.partitions)
        self._receiver = Receiver()
        self._outputs = ViewOutputs(step, context)
        self._alerts = None
        if view.declared.alert and step.place == SHUFFLE:
            self._alerts = ViewAlerts(view, context.generation, context.partition)
        self._schedule = RefreshSchedule(REFRESH_HEADER + view.name, context.generation)
        self._counts = Counter[str]()
        # Not in checkpoints: these only decide when marks are written.
        self._awaits_mark = False
        self._timer = Flush(FlushReason.TIMER, -np.inf)
        self._marked_at = -np.inf
        self._statement_seconds = 0.0
        # For the ledger: all that follows from the records before this offset is published.
        self._published_before = 0
        # Until the end of its epoch, unpublished rows and alerts may have an erased id.
        self._has_purged = False
        self.progress = self._describe_progress()

    def begin_with(self, table: StoredTable) -> None:
        """Begin with the rows that a table has at the offset of this new operator.

        The files of the table decide what is published at each mark. So only store the resulting state, for all workers.
        """
        self.fork = table.fork()
        self.dataflow.begin_with(self.fork)
        self.progress = self._describe_progress()

    def can_share(self, source: Operator) -> bool:
        assert isinstance(source, TableOperator)
        assert self.fork is not None
        if self._differs_from == source.generation:
            return False
        with self._naming_lost_files():
            if self.fork.has_same_rows(source.table, self.dataflow.projection.compared):
                return True
        self._differs_from = source.generation
        return False

    def share(self, source: Operator) -> None:
        assert isinstance(source, TableOperator)
        super().share(source)
        self._shared_schedules = source.schedules
        self._shared_schedules.append(self._schedule)
        self.fork = None
        self.dataflow.table = source.table

    def skip(self, offsets: int) -> None:
        if self.fork is not None:
            self.fork.history = self.fork.history.with_missing(offsets)

    def process(self, flow: Flow) -> None:
        """Collect the changes in a batch, and refresh at its marks.

        Raises:
            ViewResourceError, ViewMemoryError: the disk or the memory does not suffice.
        """
        try:
            with self._naming_lost_files():
                self._process(flow)
                is_behind = not flow.is_backlog and self.dataflow.is_behind
                self.progress = self._describe_progress()
        except ViewResourceError as error:
            raise ViewResourceError(self._locate(error), hint=error.hint) from None
        except ViewMemoryError as error:
            raise ViewMemoryError(self._locate(error), hint=error.hint, view=self.name) from None
        if not flow.is_backlog and (self._is_rested or is_behind):
            self._request_refresh(flow.output)

    def _locate(self, error: FluvialError) -> str:
        return (
            f"cannot compute view {self.name} in {self._context.plan.topic}[{self._context.partition}]: {error.message}"
        )

    def _naming_lost_files(self) -> AbstractContextManager[None]:
        return naming_lost_files(self.name, self._context.plan.topic, self._context.partition)

    def _process(self, flow: Flow) -> None:
        if self.shares is not None:
            updates = self._follow_table(flow, flow.shared[self.shares])
        elif self.fork is not None:
            updates = self._advance_fork(flow, cut_batch(flow, [self._schedule]))
        else:
            self._process_shuffled(flow)
            return
        for update in updates:
            self._collect_update(update)
            self._end_part(flow, update.part)

    def _follow_table(self, flow: Flow, updates: Sequence[TableUpdate]) -> Iterator[TableUpdate]:
        """Yield the updates of the shared table. At an erasure that the view ignores, continue with a fork instead."""
        for number, update in enumerate(updates):
            if update.before_erasure is None or not self._ignores_erasure(update.part):
                yield update
                continue
            self.shares = None
            self._shared_schedules.remove(self._schedule)
            self.fork = update.before_erasure.fork()
            yield replace(update, erased=None, table=update.before_erasure)
            yield from self._advance_fork(flow, [later.part for later in updates[number + 1 :]])
            return

    def _advance_fork(self, flow: Flow, parts: Iterable[BatchPart]) -> Iterator[TableUpdate]:
        assert self.fork is not None
        own_parts = [replace(part, erasure=None) if self._ignores_erasure(part) else part for part in parts]
        return apply_parts(self.fork, flow, own_parts)

    def _ignores_erasure(self, part: BatchPart) -> bool:
        assert self._declared_table is not None
        return part.erasure is not None and not part.erasure.applies_to(self.view.fields_of(self._declared_table.name))

    def _collect_update(self, update: TableUpdate) -> None:
        self.dataflow.table = update.table
        if update.changes is not None:
            self.epochs.receive_rows(update.changes)
            events = len(update.part.event_rows)
            aggregated = events if update.table.declared.primary_key else len(update.changes)
            self._counts.update(aggregated=aggregated, duplicates=events - aggregated)
        if update.erased is not None:
            self.epochs.receive_erasure(update.erased)
            self._differs_from = -1  # the erased rows may have been the difference

    def _process_shuffled(self, flow: Flow) -> None:
        batch = flow.batch
        for part in cut_batch(flow, [self._schedule]):
            rows = part.event_rows[batch.events.longs("generation").values[part.event_rows] == self._context.generation]
            streams, repeated = self._receiver.receive(batch.events, rows)
            for stream in streams:
                self._receive_stream(flow, part, stream)
            self._counts.update(
                aggregated=len(rows) - repeated, duplicates=repeated, filtered=len(part.event_rows) - len(rows)
            )
            self._end_part(flow, part)

    def _receive_stream(self, flow: Flow, part: BatchPart, stream: Stream) -> None:
        lane = (stream.exchange, stream.sender)
        offset = int(flow.batch.offset[stream.row])
        if stream.epoch is None:
            self.epochs.receive(lane, stream.content)
        elif self.epochs.receive_barrier(lane, stream.epoch, offset):
            record_row = int(flow.records.offset.searchsorted(offset))
            # The offset is the version of the output, so a record causes at most one refresh.
            if record_row != part.last_record or not part.refreshes:
                self._refresh(flow, record_row, is_backlog=False)
                flow.report_progress()

    def _end_part(self, flow: Flow, part: BatchPart) -> None:
        self._counts.update(ticks=part.ticks, filtered=part.filtered)
        if self.dirty_since_ms is None and self.epochs.is_dirty:
            self.dirty_since_ms = int(flow.records.timestamp[part.first_record])
        cause = part.refreshes.get(self._schedule)
        if cause is RefreshCause.MARK:
            self._follow_mark(flow, part.last_record)
        elif cause is not None:
            self._refresh(flow, part.last_record, is_backlog=cause is RefreshCause.BACKLOG)
        flow.report_progress()

    def _follow_mark(self, flow: Flow, record_row: int) -> None:
        records = flow.records
        if (epoch := read_epoch(records, record_row)) is not None:
            self.epochs.receive_mark(epoch, int(records.offset[record_row]), int(records.timestamp[record_row]))
        if not epoch:
            self._awaits_mark = False
        if memory_mb := read_memory_limit(records, record_row):
            self.dataflow.set_memory(memory_mb)
        self._refresh(flow, record_row, is_backlog=False)
        if self._alerts is not None and (mark := AlertMark.read(records, record_row)) is not None:
            self._alerts.apply_mark(mark)
            if mark.through is not None and not (self.epochs.has_epochs and self.epochs.is_dirty):
                self._update_alerts(flow, record_row, mark.through)

    def _update_alerts(self, flow: Flow, record_row: int, through: int) -> None:
        if self._alerts is None or not self._alerts.has_begun:
            return
        records = flow.records
        if alerts := self._alerts.update(through, int(records.offset[record_row]), int(records.timestamp[record_row])):
            flow.output.alerts.append(alerts)

    def _list_pending_alerts(self) -> list[int]:
        """Return the ascending offsets of the changes whose alerts this worker must bring about."""
        if self._alerts is None:
            return []
        rebuild = self._context.deployment.rebuilds.get(self.name)
        # `fluvial apply` writes the `AlertMark`, when the rows are complete.
        is_held = rebuild is not None and rebuild.is_unfinished and not self._alerts.has_begun
        return [] if is_held else list(self._alerts.pending.values())

    def _refresh(self, flow: Flow, record_row: int, *, is_backlog: bool) -> None:
        offset = int(flow.records.offset[record_row])
        time_ms = int(flow.records.timestamp[record_row])
        purges = self.dataflow.purges.refreshes
        started = self._workspace.cpu_seconds
        step = self.epochs.refresh(is_backlog=is_backlog)
        self._statement_seconds = self._workspace.cpu_seconds - started
        self._has_purged |= self.dataflow.purges.refreshes > purges
        self.erasures += self._has_purged
        if self._alerts is not None and step.refreshed.last_changes is not None:
            self._alerts.observe(step.refreshed.last_changes, offset)
        self._outputs.add(flow.output, step, offset, time_ms)
        if step.finished_before is not None:
            self._update_alerts(flow, record_row, MAX_OFFSET)
            self._has_purged = False
            self.dirty_since_ms = time_ms
            self._published_before = step.finished_before
        if not self.epochs.is_dirty:
            self.dirty_since_ms = None
            self._published_before = offset + 1

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Ask for a refresh. The rows follow when the mark is read, so a bounded run must flush until nothing comes of it."""
        if request.reason is FlushReason.END_OF_REPAIR:
            return
        if request.reason is FlushReason.TIMER:
            self._timer = request
        if request.reason is not FlushReason.TIMER or self._is_rested:
            self._request_refresh(output)

    @property
    def _is_rested(self) -> bool:
        """Whether the timer has fired since the last mark, and late enough for the cost of the last refresh."""
        pause = 0.0 if self._timer.is_simulated else self.progress.rest_seconds
        return self._timer.now > self._marked_at + pause

    @property
    def _needs_memory_mark(self) -> bool:
        """Whether this worker's memory limit cannot wait for its next mark. Barriers may be those of other workers."""
        memory_mb = self._context.settings.view_memory_mb
        if self.view.has_barriers:
            return memory_mb != self.dataflow.memory_mb
        return memory_mb > self.dataflow.memory_mb and self.dataflow.needs_memory

    @property
    def _needs_alert_mark(self) -> bool:
        """Whether alerts are pending that the end of no epoch would update."""
        if self._alerts is None or not self._list_pending_alerts():
            return False
        return not self._alerts.has_begun or not self.epochs.is_dirty

    def _describe_progress(self) -> ViewProgress:
        epochs = self.epochs
        is_due = epochs.is_due
        is_dirty = epochs.is_dirty
        can_continue = is_due or self.dataflow.is_behind or self.dataflow.needs_table
        has_work = can_continue if self.view.has_barriers else is_dirty
        is_busy = self._schedule.unrefreshed_bytes and not is_due and is_dirty
        return ViewProgress(
            view=self.view,
            place=SHUFFLE if self._declared_table is None else self._declared_table.name,
            partition=self._context.partition,
            generation=self._context.generation,
            is_dirty=is_dirty,
            needs_mark=has_work or self._needs_memory_mark or self._needs_alert_mark,
            rest_seconds=self._statement_seconds / (BUSY_SHARE if is_busy else IDLE_SHARE),
            newest_change_ms=epochs.newest_change_ms,
            newest_epoch=epochs.newest_epoch,
            finished_epoch=epochs.finished_epoch,
            left_out_epoch=epochs.left_out,
            refreshes=epochs.refreshes,
            published_before=self._published_before,
        )

    def _request_refresh(self, output: StageOutput) -> None:
        if self._awaits_mark or not self.progress.needs_mark:
            return
        self._awaits_mark = True
        self._marked_at = self._timer.now
        context = self._context
        if self._needs_alert_mark:
            mark = AlertMark(MAX_OFFSET).as_record(context.plan, context.partition, self.name, context.generation)
        else:
            mark = refresh_mark(context.plan, context.partition, {self.name: context.generation})
        memory_mb = context.settings.view_memory_mb
        add_mark(output.marks, mark if memory_mb == self.dataflow.memory_mb else with_memory_limit(mark, memory_mb))

    def ledger(self) -> dict[str, int]:
        """Return the outcomes. No event is late for a view; ``holds_rows`` is 1 while it has dirty rows or pending alerts."""
        counts = {outcome: self._counts[outcome] for outcome in (*_OUTCOMES, "late")}
        if oversized := self.dataflow.count_oversized():
            counts["oversized"] = oversized
        offsets = self._list_pending_alerts()[:1]
        offsets += [self._published_before] if self.epochs.is_dirty or self._needs_memory_mark else []
        return counts | ({"holds_rows": 1, "published_before": min(offsets)} if offsets else {})

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        return self._outputs.list_counters()

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        """Return the size of its stored rows."""
        return {metrics.VIEW_BYTES: sum(store.size_bytes for store in self._list_stores())}

    def state_bytes(self) -> int:
        """Return the size of what every checkpoint reads. Large segments are uploaded once, and never copied."""
        dirty_bytes = sum(one.state_bytes() for one in self.dataflow.stateful.values())
        segments = (segment for store in self._list_stores() for segment in store.segments)
        alert_bytes = self._alerts.state_bytes() if self._alerts else 0
        return dirty_bytes + alert_bytes + sum(segment.size_bytes for segment in segments if segment.is_small)

    def _list_stores(self) -> list[Store]:
        stores = [store for runner in self.dataflow.stateful.values() for store in runner.stores]
        fork = self.fork
        return stores if fork is None else [*stores, *fork.stores.values()]

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return the state. Its segments never change, so they are not copied."""
        return {
            "counts": np.array(
                [self._schedule.unrefreshed_bytes, *(self._counts[outcome] for outcome in _OUTCOMES)], np.int64
            ),
            **(self._alerts.state() if self._alerts else {}),
            **self.epochs.state(),
            **self._input_state(),
        }

    def summarize(self) -> dict[str, Any]:
        return {} if self.fork is None else {SOURCE_HISTORY: self.fork.history.to_json()}

    def _input_state(self) -> State:
        if self._declared_table is None:
            return with_prefix("input", self._receiver.state())
        if self.fork is None:
            return {}
        return with_prefix(SOURCE, self.fork.state()) | {"differs_from": np.array([self._differs_from], np.int64)}

    def check_libraries(self, stored_digest: str) -> None:
        require_same_duckdb(self.name, stored_digest, self.view.digest)

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._schedule.unrefreshed_bytes, *counts = arrays["counts"].tolist()
        self._counts = Counter(dict(zip(_OUTCOMES, counts, strict=True)))
        if self._alerts is not None:
            self._alerts.restore(arrays)
        with self._naming_lost_files():
            self.epochs.restore(arrays)
            self.progress = self._describe_progress()
        if self._declared_table is None:
            self._receiver.restore(part_of("input", arrays))
        elif self.fork is not None:
            with self._naming_lost_files():
                self._restore_fork(self.fork, arrays)

    def _restore_fork(self, fork: StoredTable, arrays: Arrays) -> None:
        if fork_arrays := part_of(SOURCE, arrays):
            fork.restore(fork_arrays)
        else:
            convert_copy(part_of(COPY, arrays), fork, self._workspace)
        if "differs_from" in arrays:
            [self._differs_from] = arrays["differs_from"].tolist()
