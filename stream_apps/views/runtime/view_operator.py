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
import pyarrow as pa

from fluvial.diagnostics import metrics
from fluvial.errors import FluvialError, ViewMemoryError
from fluvial.formats.versions import FORMAT_FIELD
from fluvial.plan.digests import Fingerprint
from fluvial.storage.log.versions import MAX_OFFSET
from fluvial.stream_apps.checkpoints.frozen_states import summarize_frozen
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.operators.batch import EVENT, FILTERED
from fluvial.stream_apps.operators.flush import Flush, FlushReason
from fluvial.stream_apps.operators.protocol import Arrays, Flow, Operator, OperatorContext, StageOutput
from fluvial.stream_apps.shared_state import SOURCE, SOURCE_HISTORY
from fluvial.stream_apps.spare_thread import read_cpu_seconds
from fluvial.stream_apps.usage import Usage, ViewMeter
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import AlertMark, add_mark, refresh_mark, with_memory_limit
from fluvial.stream_apps.views.messages.shuffle import name_recipient
from fluvial.stream_apps.views.plan.duckdb_version import require_same_duckdb
from fluvial.stream_apps.views.plan.nodes import SHUFFLE
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.step import CLOCK_MS, ViewStep
from fluvial.stream_apps.views.runtime.graph import RunPart, SharedBatch
from fluvial.stream_apps.views.runtime.outputs import ViewOutputs
from fluvial.stream_apps.views.runtime.progress import ViewProgress
from fluvial.stream_apps.views.runtime.schedule import BatchPart, cut_batch
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, apply_parts, open_table, reject_expired
from fluvial.stream_apps.views.runtime.view_runner import PartOutcome, ViewPart
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.lost_files import naming_lost_files
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.upgrade.private_copies import COPY, convert_copy

# A new view begins with the rows of a view that it scans, if a partition has at most so many bytes of them.
MAX_SCANNED_BYTES = 64 << 20
# 0.4 would misread the barriers that follow a checkpoint, and does not check their own format.
BARRIER_CHECKPOINT_FORMAT = 3
_OUTCOMES = ("ticks", "aggregated", "duplicates", "filtered")


class ViewOperator(Operator):
    """Runs the `parts` of a view on one partition of a table, or of its shuffle topic."""

    lag_metric = metrics.VIEW_LAG
    progress: ViewProgress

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
        self._table_operator: TableOperator | None = None
        self._place = step.place
        self._recipient = name_recipient(view.name, context.generation)
        #: Each follows those that it scans, so its own is the last. Other operators may hold them too.
        self.parts = [self._new_part(part) for part in view.parts if step.place in part.topics]
        self._generations = {part.name: context.deployment.generation(part.name) for part in view.parts}
        steps = {number: Usage() for number, node in enumerate(view.nodes) if node.traits.place == step.place}
        self._meter = context.usage.meters.setdefault(view.name, ViewMeter(view.digest, context.generation, steps))
        # Its CPU time outside of the parts.
        self._unrecorded_seconds = 0.0
        self._outputs = ViewOutputs(step, context, self._meter.total)
        self._counts = Counter[str]()
        self._newest_event_ms = 0
        self._timer = Flush(FlushReason.TIMER, -np.inf)
        self._update_progress()

    def _new_part(self, view: PlannedView) -> ViewPart:
        part = ViewPart(view, self._place, self._context, self._workspace, self.fork)
        part.holders.add(self._recipient)
        return part

    def begin_with(
        self,
        table: StoredTable,
        running: Mapping[str, Arrays] | None = None,
        frozen: Mapping[str, Arrays] | None = None,
    ) -> None:
        """Begin with the rows that a table has at the offset of this new operator.

        The files of the table decide what is published at each mark. So only store the resulting state, for all workers.

        Args:
            table: its partition.
            running: the states of some scanned views at the same offset, by name. It continues these, and so shares them.
            frozen: frozen states at the table's horizon, by the digests of their steps.
        """
        self.fork = table.fork()
        if table.history.horizon_ms:  # the stores of running views lack their old rows
            running = None
        scanned_rows: dict[str, list[pa.Table]] = {}
        for number, part in enumerate(self.parts):
            name = part.view.name
            can_continue = all(scanned.name in scanned_rows for scanned in part.view.parts[:-1])
            if can_continue and running and name in running and SHUFFLE not in part.view.topics:
                continued = self._new_part(part.view)
                continued.restore(running[name])
                if (rows := continued.epochs.read_published(part.view.nodes[-1], MAX_SCANNED_BYTES)) is not None:
                    self.parts[number] = continued
                    scanned_rows[name] = list(rows)
                    continue
            part.begin_with(self.fork, scanned_rows, frozen or {})
        self._update_progress()

    def can_share(self, source: Operator) -> bool:
        assert isinstance(source, TableOperator)
        assert self.fork is not None
        if self._differs_from == source.generation:
            return False
        projections = (part.dataflow.projection for part in self.parts if part.dataflow.reads_table)
        compared = list(dict.fromkeys(column for projection in projections for column in projection.compared))
        with self._naming_lost_files():
            if self.fork.has_same_rows(source.table, compared):
                return True
        self._differs_from = source.generation
        return False

    def share(self, source: Operator) -> None:
        assert isinstance(source, TableOperator)
        super().share(source)
        self._table_operator = source
        source.readers[self._recipient] = self.parts
        source.rescued_states = {}
        self.fork = None
        for part in self.parts:
            part.epochs.table = source.table

    def detach(self) -> None:
        if self._table_operator is not None:
            self._leave_table(self._table_operator.table)
        for part in self.parts:
            part.holders.discard(self._recipient)

    def _leave_table(self, table: StoredTable) -> None:
        assert self._table_operator is not None
        del self._table_operator.readers[self._recipient]
        self._table_operator = None
        self.shares = None
        self.fork = table.fork()

    def skip(self, offsets: int) -> None:
        if self.fork is not None:
            self.fork.history = self.fork.history.with_missing(offsets)

    def process(self, flow: Flow) -> None:
        """Collect the changes in a batch, and refresh at its marks.

        Raises:
            ViewResourceError, ViewMemoryError: the disk or the memory does not suffice.
        """
        started = read_cpu_seconds()
        try:
            with self._naming_lost_files():
                self._process(flow)
                if self._parts_with_work and not flow.is_backlog:
                    parts = [part for part in self._unmarked if self._is_rested(part) or part.dataflow.is_behind]
                    self._request_refresh(flow.output, parts)
        except ViewResourceError as error:
            raise ViewResourceError(self._locate(error), hint=error.hint) from None
        except ViewMemoryError as error:
            raise ViewMemoryError(self._locate(error), hint=error.hint, view=self.name) from None
        finally:
            self._unrecorded_seconds += read_cpu_seconds() - started

    def _locate(self, error: FluvialError) -> str:
        return (
            f"cannot compute view {self.name} in {self._context.plan.topic}[{self._context.partition}]: {error.message}"
        )

    def _naming_lost_files(self) -> AbstractContextManager[None]:
        return naming_lost_files(self.name, self._context.plan.topic, self._context.partition)

    def _process(self, flow: Flow) -> None:
        outcomes = self._process_shuffled(flow) if self._place == SHUFFLE else self._process_table(flow)
        # Only now: other views rely on the records that it adds, so it must not fail afterwards.
        for part in self.parts:
            self._outputs.add(flow.output, part.view, outcomes[part.view.name])
        self.erasures += sum(outcome.erasures for outcome in outcomes.values())
        if any(outcome.has_new_progress for outcome in outcomes.values()):
            self._update_progress()
        elif self._newest_event_ms > self.progress.newest_change_ms:
            self.progress = replace(self.progress, newest_change_ms=self._newest_event_ms)

    def _process_table(self, flow: Flow) -> dict[str, PartOutcome]:
        if self.shares is not None:
            applied = self._follow_table(flow, flow.shared[self.shares])
        else:
            applied = self._advance_fork(flow, cut_batch(flow, [part.schedule for part in self.parts]))
        updates = []
        for update in applied:
            updates.append(update)
            self._count_update(update)
            reject_expired(flow, update, self.name)
            flow.report_progress()
        can_share = self.shares is not None and self.view.has_shared_shuffle
        batch = SharedBatch.of(flow, self._place) if can_share else SharedBatch(flow.batch, self._place)
        return self._run_parts(batch, lambda part, scanned: part.process_updates(flow, updates, scanned))

    def _run_parts(self, batch: SharedBatch, run: RunPart) -> dict[str, PartOutcome]:
        def run_measured(part: ViewPart, scanned: Mapping[str, PartOutcome]) -> PartOutcome:
            started = read_cpu_seconds()
            try:
                return run(part, scanned)
            finally:
                # The first view that needs a part runs it, but it may count for another.
                seconds = read_cpu_seconds() - started
                part.unrecorded_seconds += seconds
                self._unrecorded_seconds -= seconds

        return batch.run_parts(self._recipient, self.parts, run_measured)

    def _follow_table(self, flow: Flow, updates: Sequence[TableUpdate]) -> Iterator[TableUpdate]:
        """Yield the updates of the shared table. At an erasure that the view ignores, continue with a fork instead."""
        for number, update in enumerate(updates):
            if update.before_erasure is None or not self._ignores_erasure(update.part):
                yield update
                continue
            self._leave_table(update.before_erasure)
            yield replace(update, erased=None, table=update.before_erasure)
            yield from self._advance_fork(flow, [later.part for later in updates[number + 1 :]])
            return

    def _advance_fork(self, flow: Flow, parts: Iterable[BatchPart]) -> Iterator[TableUpdate]:
        assert self.fork is not None
        own_parts = [replace(part, erasure=None) if self._ignores_erasure(part) else part for part in parts]
        return apply_parts(self.fork, flow, own_parts)

    def _ignores_erasure(self, part: BatchPart) -> bool:
        assert self._declared_table is not None
        if part.erasure is None or self.view.has_shared_shuffle:
            return False
        return not part.erasure.applies_to(self.view.fields_of(self._declared_table.name))

    def _count_update(self, update: TableUpdate) -> None:
        self._counts.update(ticks=update.part.ticks, filtered=update.part.filtered)
        if update.changes is not None:
            self._newest_event_ms = update.part.newest_ms
            events = len(update.part.event_rows) - len(update.refused_rows)
            aggregated = events if update.table.declared.primary_key else len(update.changes)
            self._counts.update(aggregated=aggregated, duplicates=events - aggregated)
        if update.erased is not None:
            self._differs_from = -1  # the erased rows may have been the difference

    def _process_shuffled(self, flow: Flow) -> dict[str, PartOutcome]:
        batch = flow.batch
        if self.view.has_shared_shuffle:
            shared = SharedBatch.of(flow, SHUFFLE)
            rows = {part.name: np.array(shared.list_rows(self._recipient, part), np.int64) for part in self.view.parts}
            outcomes = self._run_parts(
                shared,
                lambda part, scanned: part.process_shuffled(flow, rows[part.view.name], scanned),
            )
        else:
            is_own = (batch.kind == EVENT) & (batch.events.longs("generation").values == self._context.generation)
            rows = {self.view.name: np.flatnonzero(is_own)}
            outcomes = {self.view.name: self.parts[-1].process_shuffled(flow, rows[self.view.name], {})}
        own = sum(map(len, rows.values()))
        repeated = sum(outcome.repeated_records for outcome in outcomes.values())
        ticks = int(np.count_nonzero((batch.kind != EVENT) & (batch.kind != FILTERED)))
        self._counts.update(
            ticks=ticks, aggregated=own - repeated, duplicates=repeated, filtered=len(batch) - ticks - own
        )
        return outcomes

    # --- marks and progress

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Ask for a refresh. The rows follow when the mark is read, so a bounded run must flush until nothing comes of it."""
        if request.reason is FlushReason.TIMER:
            self._timer = request
            self._request_refresh(output, list(filter(self._is_rested, self._unmarked)))
        elif request.reason is not FlushReason.END_OF_REPAIR:
            self._request_refresh(output, self._unmarked)

    @property
    def _unmarked(self) -> list[ViewPart]:
        """The parts that need a mark, and have none on its way."""
        return [self.parts[number] for number in self._parts_with_work if not self.parts[number].awaits_mark]

    def _is_rested(self, part: ViewPart) -> bool:
        """Return whether the timer has fired since its last mark, and late enough for the cost of its last refresh."""
        if not self._timer.starts_epochs and part.epochs.is_local and not part.can_continue:
            return False
        return self._timer.now > part.marked_at + (0.0 if self._timer.is_simulated else part.rest_seconds)

    def _needs_mark(self, part: ViewPart) -> bool:
        is_own = part is self.parts[-1]
        has_work = part.epochs.is_dirty if is_own and part.epochs.is_local else part.can_continue
        return has_work or part.needs_memory_mark or self._needs_alert_mark(part)

    def _needs_alert_mark(self, part: ViewPart) -> bool:
        """Return whether alerts are pending that the end of no epoch would update."""
        if part.alerts is None or self._find_pending_alert() is None:
            return False
        return not part.alerts.has_begun or not part.epochs.is_dirty

    def _find_pending_alert(self) -> int | None:
        """Return the offset of the first change whose alert this worker must bring about."""
        if (alerts := self.parts[-1].alerts) is None:
            return None
        rebuild = self._context.deployment.rebuilds.get(self.name)
        # `fluvial apply` writes the `AlertMark`, when the rows are complete.
        is_held = rebuild is not None and rebuild.is_unfinished and not alerts.has_begun
        return None if is_held else next(iter(alerts.pending.values()), None)

    def _request_refresh(self, output: StageOutput, parts: Sequence[ViewPart]) -> None:
        context = self._context
        memory_mb = context.settings.view_memory_mb
        for part in parts:
            part.awaits_mark = True
            part.marked_at = self._timer.now
            name = part.view.name
            if self._needs_alert_mark(part):
                mark = AlertMark(MAX_OFFSET).as_record(context.plan, context.partition, name, context.generation)
            else:
                mark = refresh_mark(context.plan, context.partition, {name: self._generations[name]})
            add_mark(output.marks, mark if memory_mb == part.dataflow.memory_mb else with_memory_limit(mark, memory_mb))

    def _update_progress(self) -> None:
        *scanned, own = (part.epochs for part in self.parts)
        dirty = [part for part in self.parts if part.epochs.is_dirty]
        self._parts_with_work = [number for number, part in enumerate(self.parts) if self._needs_mark(part)]
        self.dirty_since_ms = min(
            (part.dirty_since_ms for part in dirty if part.dirty_since_ms is not None), default=None
        )
        self.has_temporary_files = any(part.epochs.has_sorted for part in dirty)
        self.progress = ViewProgress(
            view=self.view,
            place=self._place,
            partition=self._context.partition,
            generations=self._generations,
            has_barriers=not own.is_local,
            is_dirty=bool(dirty),
            is_bystander=all(part.epochs is not own and part.epochs.is_in_epoch for part in dirty),
            needs_mark=bool(self._parts_with_work),
            rest_seconds=max(part.rest_seconds for part in self.parts),
            clock_due_ms=min(part.dataflow.clock_due_ms for part in self.parts),
            newest_change_ms=max(self._newest_event_ms, *(part.epochs.newest_change_ms for part in self.parts)),
            awaited_ms=max(part.epochs.awaited_ms for part in self.parts),
            newest_scanned_epoch=max((epochs.newest_epoch for epochs in scanned), default=0),
            last_barrier=own.last_barrier,
            newest_epoch=own.newest_epoch,
            finished_epoch=own.finished_epoch,
            left_out_epoch=max(part.epochs.failed_epoch for part in self.parts),
            refreshes=sum(part.epochs.refreshes for part in self.parts if part.epochs is own or part.can_continue),
            published_before=min((part.published_before for part in dirty), default=0),
        )

    # --- reports and checkpoints

    def ledger(self) -> dict[str, int]:
        """Return the outcomes. No event is late for a view; ``holds_rows`` is 1 while it has dirty rows or pending alerts."""
        counts = {outcome: self._counts[outcome] for outcome in (*_OUTCOMES, "late")}
        if oversized := sum(part.dataflow.count_oversized() for part in self.parts):
            counts["oversized"] = oversized
        alert_offset = self._find_pending_alert()
        offsets = [] if alert_offset is None else [alert_offset]
        offsets += [part.published_before for part in self.parts if part.epochs.is_dirty or part.needs_memory_mark]
        return counts | ({"holds_rows": 1, "published_before": min(offsets)} if offsets else {})

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        return self._outputs.list_counters()

    def _pays_for(self, part: ViewPart) -> bool:
        """A shared part counts once: for the view whose own it is, or without that, for one of its holders."""
        if part is self.parts[-1]:
            return True
        owner = name_recipient(part.view.name, self._generations[part.view.name])
        return owner not in part.holders and min(part.holders, default=self._recipient) == self._recipient

    def record_usage(self) -> None:
        meter = self._meter
        meter.total.cpu_seconds += self._unrecorded_seconds
        self._unrecorded_seconds = 0.0
        for number, usage in self.parts[-1].dataflow.take_usage().items():
            meter.steps[number].cpu_seconds += usage.cpu_seconds
            meter.steps[number].changed_rows += usage.changed_rows
        for part in filter(self._pays_for, self.parts):
            meter.total.cpu_seconds += part.unrecorded_seconds
            part.unrecorded_seconds = 0.0
            part.dataflow.take_usage()

    def _record_sizes(self) -> None:
        self._meter.total.state_bytes = self._measure_stores()
        dataflow = self.parts[-1].dataflow
        for number, stores in dataflow.list_stores().items():
            self._meter.steps[number].state_bytes = sum(store.size_bytes for store in stores)

    def _measure_stores(self) -> int:
        return sum(store.size_bytes for store in self._list_stores(list(filter(self._pays_for, self.parts))))

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        """Return the size of its stored rows."""
        return {metrics.VIEW_BYTES: self._measure_stores()}

    def state_bytes(self) -> int:
        """Return the size of what every checkpoint reads. Large segments are uploaded once, and never copied."""
        dirty_bytes = sum(part.dataflow.state_bytes() for part in self.parts)
        inline_bytes = sum(store.inline_bytes for store in self._list_stores([]))
        alert_bytes = sum(part.alerts.state_bytes() for part in self.parts if part.alerts)
        return dirty_bytes + alert_bytes + inline_bytes

    def _list_stores(self, parts: Sequence[ViewPart]) -> list[Store]:
        stores = [store for part in parts for own in part.dataflow.list_stores().values() for store in own]
        fork = self.fork
        return stores if fork is None else [*stores, *fork.stores.values()]

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return the state. Its segments never change, so they are not copied."""
        self._record_sizes()
        *scanned, own = self.parts
        counts = [own.schedule.unrefreshed_bytes, *(self._counts[outcome] for outcome in _OUTCOMES)]
        state: State = {"counts": np.array(counts, np.int64), **own.state(), **self._fork_state()}
        for number, part in enumerate(scanned):
            state |= with_prefix(f"scanned{number}", part.state())
        return state

    def summarize(self) -> dict[str, Any]:
        summary: dict[str, Any] = {} if self.fork is None else {SOURCE_HISTORY: self.fork.history.to_json()}
        table = self.fork if self._table_operator is None else self._table_operator.table
        if table is not None and table.history.horizon_ms:
            by_digest = {step: one for part in self.parts for step, one in part.dataflow.describe_frozen().items()}
            summary |= summarize_frozen(table.history.horizon_ms, by_digest)
        if self.progress.has_barriers or self.view.sorts_backlogs:  # 0.4 does not know plans of version 6
            summary[FORMAT_FIELD] = BARRIER_CHECKPOINT_FORMAT
        return summary | ({CLOCK_MS: time_of(self.progress.finished_epoch)} if self.view.has_clock else {})

    def _fork_state(self) -> State:
        if self.fork is None:
            return {}
        return with_prefix(SOURCE, self.fork.state()) | {"differs_from": np.array([self._differs_from], np.int64)}

    def check_libraries(self, stored_digest: str) -> None:
        require_same_duckdb(self.name, stored_digest, self.view.digest)

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        *scanned, own = self.parts
        own.schedule.unrefreshed_bytes, *counts = arrays["counts"].tolist()
        self._counts = Counter(dict(zip(_OUTCOMES, counts, strict=True)))
        with self._naming_lost_files():
            own.restore(arrays)
            for number, part in enumerate(scanned):
                part.restore(part_of(f"scanned{number}", arrays))
            self._update_progress()
            if self.fork is not None:
                self._restore_fork(self.fork, arrays)

    def _restore_fork(self, fork: StoredTable, arrays: Arrays) -> None:
        if fork_arrays := part_of(SOURCE, arrays):
            fork.restore(fork_arrays)
        else:
            convert_copy(part_of(COPY, arrays), fork, self._workspace)
        if "differs_from" in arrays:
            [self._differs_from] = arrays["differs_from"].tolist()
