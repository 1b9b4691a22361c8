"""One view as an operator of a stage: its output, its counts and its checkpoint. The `ViewGraph` does the computing.

The view has a runner for each of its parts. Views at the same offset share the table and equal runners. A view that is behind has
copies of them, and joins the others when it has caught up. Shuffled records name their "recipients": views with their
generations. A "predecessor" is the view's operator before the worker reloaded its declarations.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple, cast

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.errors import ViewMemoryError
from fluvial.stream_apps.checkpoints.frozen_states import summarize_frozen
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.duckdb_version import require_same_duckdb
from fluvial.stream_apps.plan.views.graph import list_parts
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import CLOCK_MS, HAS_IDS_BY_KEY, ID_KEY, ViewStep
from fluvial.stream_apps.views.messages.bundles import route_bundles
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.result_records import ViewChanges
from fluvial.stream_apps.views.messages.shuffle import Routes, name_recipient, parse_recipient, route_records
from fluvial.stream_apps.views.runtime.first_rows import add_scanned_rows, add_table_rows, read_published
from fluvial.stream_apps.views.runtime.frozen_rows import FrozenScan
from fluvial.stream_apps.views.runtime.mark_requests import MarkRequests
from fluvial.stream_apps.views.runtime.outputs import ViewOutputs
from fluvial.stream_apps.views.runtime.progress import ViewProgress
from fluvial.stream_apps.views.runtime.refreshes import Refresh, RunnerOutput
from fluvial.stream_apps.views.runtime.schedule import BatchSlice
from fluvial.stream_apps.views.runtime.switchover import Switchover
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, apply_slices, open_table, report_outcomes
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.lost_files import naming_lost_files
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch
from fluvial.stream_apps.worker.operators.flush import Flush
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, Operator, OperatorContext, StageOutput
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX
from fluvial.stream_apps.worker.shared_state import SOURCE, SOURCE_HISTORY
from fluvial.stream_apps.worker.spare_thread import read_cpu_seconds
from fluvial.stream_apps.worker.usage import PartitionUsage, Usage, ViewMeter

_OUTCOMES = ("ticks", "aggregated", "duplicates", "filtered")


class GraphOutput(NamedTuple):
    """What the graph has made of a batch: the updates of a table, and the outcomes of some runners by their names."""

    updates: Sequence[TableUpdate]
    outcomes: Mapping[str, RunnerOutput]


class StoredCounts(NamedTuple):
    """The outcomes of a view's records, stored as the array ``counts``. Its first field repeats that of `StoredPosition`."""

    unrefreshed_bytes: int
    ticks: int
    aggregated: int
    duplicates: int
    filtered: int


class ViewOperator(Operator):
    """One view in one partition. Its checkpoint has all that it depends on, so it can always continue without other views.

    Attributes:
        table: the stored rows that it reads. They are those of the `TableOperator` while it `shares` these, and otherwise a
            private copy. It is None in a shuffle topic.
        runners: the runners of the views that it reads, each after its inputs, and then its own. Other views may share them.
        paid_runners: the runners whose costs count in its metrics. Each runner counts for only one view.
        counts: the number of its records for each outcome, for the ledger.
    """

    runner_class = ViewRunner
    progress: ViewProgress

    def __init__(self, step: ViewStep, context: OperatorContext) -> None:
        if step.is_replaced:
            context = _with_replaced_generations(context)
        predecessor = context.predecessor
        context = replace(context, predecessor=None)  # or the operators of all revisions would stay in memory
        view = self.view = step.view
        settings = context.settings
        self.name = step.name
        self.digest = view.digest
        self.reports_lag = not step.is_replaced
        self.workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
        self._step = step
        self._context = context
        self.table: StoredTable | None = None
        if step.place != SHUFFLE:
            self.table = open_table(view.tables[step.place], self.workspace, context.partition)
        self._has_borrowed_table = False
        # The generation of the table that has other rows than the copy, so that no worker compares them again.
        self._differs_from = -1
        recipient = name_recipient(view.name, context.generation)
        parts = list_parts(view, view.topics[step.place])
        kept_runners = self._take_runners(predecessor) if isinstance(predecessor, ViewOperator) else {}
        self._kept_names = set(kept_runners)
        self.runners = [
            kept_runners.get(part.name) or self.runner_class(part, step.place, recipient, context, self.workspace)
            for part in parts
        ]
        # Its name among the recipients of each runner. For one that it has found running, that is another view's.
        self._addresses = dict.fromkeys((part.name for part in parts), recipient)
        self.paid_runners = self.runners
        steps = {number: Usage() for number, node in enumerate(view.nodes) if node.traits.place == step.place}
        self._meter = context.usage.meters.setdefault(view.name, ViewMeter(view.digest, context.generation, steps))
        self._switchover = Switchover(step, context, self.workspace)
        self.outputs = ViewOutputs(step, context, self._meter.total, self._switchover)
        self._marks = MarkRequests(step, context)
        self.counts = Counter[str]()
        self._newest_event_ms = 0
        self._update_progress()

    def _take_runners(self, predecessor: "ViewOperator") -> dict[str, ViewRunner]:
        """Return the predecessor's runners that need not be opened and restored again, by name.

        As after any restore, no two views have the same runner until the graph joins them.
        """
        context = self._context
        previous = predecessor._context
        has_same_state = predecessor.view.digest == self.view.digest and previous.generation == context.generation
        has_same_table = [step.table for step in previous.plan.tables] == [step.table for step in context.plan.tables]
        has_same_partitions = previous.partitions == context.partitions
        if self.runner_class is not ViewRunner or not (has_same_state and has_same_table and has_same_partitions):
            return {}
        parts = {part.name: part for part in self.view.parts}
        return {
            runner.view.name: runner
            for runner in predecessor.runners
            if runner.view.name in parts and runner.try_move(parts[runner.view.name], context)
        }

    def begin_with(
        self,
        table: StoredTable | None,
        running: Mapping[str, Arrays] = {},
        frozen: Mapping[str, Arrays] = {},
        scanned: Mapping[str, FrozenScan] = {},
    ) -> None:
        """Begin with the rows that its inputs have at the offset of this new operator.

        Their files decide what is published at each mark. So only store the resulting state, for all workers.

        Args:
            table: its partition of the table, unless it is in the shuffle topic.
            running: the states of the views that it continues instead of computing them; see `split_runners`. With each, it
                needs those that this one reads. If a view has exchanges, all its partitions must continue it, or none.
            frozen: frozen states at the table's horizon, by the digests of their steps.
            scanned: the frozen rows of the views that it scans, by their names.
        """
        self.table = None if table is None else table.fork()
        continued = {runner.view.name: runner for runner in self.runners if runner.view.name in running}
        for runner in self.runners:
            if runner.view.name in continued:
                self._restore_runner(runner, running[runner.view.name])
                continue
            if self.table is not None:
                add_table_rows(runner, self.table, frozen)
            add_scanned_rows(runner, continued, self.table, scanned)
        self._update_progress()

    def continue_after(self, settled: Sequence["ViewOperator"]) -> None:
        """Continue the epochs that the view has finished before a resize. ``settled`` are its operators in all old partitions."""
        for number, runner in enumerate(self.runners):
            runner.continue_after([view.runners[number] for view in settled])
        self._update_progress()

    def read_published(self) -> Iterator[ViewChanges]:
        """Yield the rows that the view has published in this partition, as additions at offset 0."""
        running = {runner.view.name: runner for runner in self.runners}
        for rows in read_published(self.runners[-1], running, self.table):
            output = StageOutput()
            self.outputs.add_results(output, self.view, RunnerOutput({0: Refresh(0, 0, rows)}))
            yield from cast(list[ViewChanges], output.changes)

    # --- its place in the graph

    def has_rows_of(self, source: TableOperator) -> bool:
        """Return whether its copy of the table equals the ``source`` table at the same offset, in the columns that it reads."""
        assert self.table is not None
        if self._differs_from == source.generation:
            return False
        projections = (runner.dataflow.inbox.projection for runner in self.runners if runner.dataflow.reads_table)
        compared = list(dict.fromkeys(column for projection in projections for column in projection.compared))
        with self._locating_errors():
            if self.table.has_same_rows(source.table, compared):
                return True
        self._differs_from = source.generation
        return False

    def share(self, source: Operator) -> None:
        assert isinstance(source, TableOperator | ViewOperator)
        self.table = source.table
        self._has_borrowed_table = True
        if isinstance(source, TableOperator):
            self.shares = source.name
            source.rescued_states = {}

    def separate(self) -> None:
        """Continue with private copies of the table and the runners, which other views may share."""
        if self.table is not None:
            self.table = self.table.fork()
            self.shares = None
            self.runners = self.paid_runners = [runner.copy_for(runner.recipients) for runner in self.runners]

    def leave_runners(self, divided: Set[ViewRunner]) -> None:
        """Replace some runners by copies that have no other recipient."""
        for number, runner in enumerate(self.runners):
            if runner in divided:
                self.runners[number] = runner.copy_for([self._addresses[runner.view.name]])

    def replace_runners(self, originals: list[ViewRunner]) -> None:
        """Continue with runners that equal its own. They send and receive for the recipients of both from now on."""
        if originals != self.runners:
            for original, copy in zip(originals, self.runners, strict=True):
                original.add_recipients(copy.recipients)
            self.runners = originals
            self._update_progress()

    @property
    def sends_for(self) -> list[tuple[str, int]]:
        recipients = {recipient for runner in self.runners if runner.view.exchanges for recipient in runner.recipients}
        return sorted(set(map(parse_recipient, recipients)) - {(self.view.name, self._context.generation)})

    def skip(self, offsets: int) -> None:
        if self.table is not None and not self.shares:
            self.separate()
            self.table.history = self.table.history.with_missing(offsets)

    # --- batches

    def route_records(self, flow: Flow) -> Routes:
        """Return the pieces of a batch of the shuffle topic, by recipient and part."""
        return route_bundles(flow) if self.view.sends_bundles else route_records(flow)

    def choose_table(self, flow: Flow) -> StoredTable | None:
        """Return the table from which it takes the changes of a batch."""
        return self.table

    def store_rows(self, flow: Flow, slices: Sequence[BatchSlice]) -> list[TableUpdate]:
        """Apply a batch to its copy of the table."""
        assert self.table is not None
        return list(apply_slices(self.table, flow, slices))

    def process(self, flow: Flow) -> None:
        """Publish what the graph has computed for this view, or raise the error that the graph has met."""
        if isinstance(flow.computed, Exception):
            with self._locating_errors():
                raise flow.computed
        updates, outcomes = cast(GraphOutput, flow.computed)
        if self.table is None:
            self._count_shuffled(flow.batch, outcomes)
        for update in updates:
            self._count_update(update)
            report_outcomes(flow, update, self.name)
        if any(outcome.has_new_progress for outcome in outcomes.values()):
            with self.measuring(), self._locating_errors():
                self._publish(flow.output, outcomes)
        elif self._newest_event_ms > self.progress.newest_change_ms:
            self.progress = replace(self.progress, newest_change_ms=self._newest_event_ms)
        if self.progress.needs_mark and not flow.is_backlog:
            self._marks.add_after_batch(self.runners, flow.output)

    def _publish(self, output: StageOutput, outcomes: Mapping[str, RunnerOutput]) -> None:
        for runner in self.runners:
            self.outputs.add_results(output, runner.view, outcomes[runner.view.name])
        self.erasures += sum(outcome.erasures for outcome in outcomes.values())
        for number, usage in self.runners[-1].dataflow.take_usage().items():
            self._meter.steps[number].cpu_seconds += usage.cpu_seconds
            self._meter.steps[number].changed_rows += usage.changed_rows
        self._update_progress()

    def flush(self, request: Flush, output: StageOutput) -> None:
        """Write the marks that ask for a refresh. Rows follow when a mark is read, so a bounded run flushes until none is due."""
        self._marks.add_at_flush(request, self.runners, output)

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Add the CPU time of some work to its costs."""
        started = read_cpu_seconds()
        try:
            yield
        finally:
            self._meter.total.cpu_seconds += read_cpu_seconds() - started

    @contextmanager
    def _locating_errors(self) -> Iterator[None]:
        topic, partition = self._context.plan.topic, self._context.partition
        problem = f"cannot compute view {self.name} in {topic}[{partition}]"
        try:
            with naming_lost_files(self.name, topic, partition):
                yield
        except ViewResourceError as error:
            raise ViewResourceError(f"{problem}: {error.message}", hint=error.hint) from None
        except ViewMemoryError as error:
            raise ViewMemoryError(f"{problem}: {error.message}", hint=error.hint, view=self.name) from None

    # --- reports

    def _count_update(self, update: TableUpdate) -> None:
        records = update.records
        self.counts["ticks"] += records.ticks
        self.counts["filtered"] += records.filtered
        if update.changes is not None:
            self._newest_event_ms = records.newest_ms
            events = len(records.event_rows) - sum(len(refusal.offsets) for refusal in update.refusals)
            aggregated = events if update.table.declared.primary_key else len(update.changes)
            self.counts.update(aggregated=aggregated, duplicates=events - aggregated)
        if update.erased is not None or update.replaced is not None:
            self._differs_from = -1  # the erased rows may have been the difference

    def _count_shuffled(self, batch: StageBatch, outcomes: Mapping[str, RunnerOutput]) -> None:
        own = len({row for outcome in outcomes.values() for row in outcome.shuffled_rows})
        new = len({row for outcome in outcomes.values() for row in outcome.new_rows})
        ticks = int(np.count_nonzero((batch.kind != EVENT) & (batch.kind != FILTERED)))
        filtered = len(batch) - ticks - own
        self.counts.update(ticks=ticks, aggregated=new, duplicates=own - new, filtered=filtered)

    def _update_progress(self) -> None:
        dirty = [runner for runner in self.runners if runner.is_dirty]
        times = (runner.activity.dirty_since_ms for runner in dirty)
        self.dirty_since_ms = min((time_ms for time_ms in times if time_ms is not None), default=None)
        self.has_temporary_files = any(runner.activity.has_sorted for runner in dirty)
        self.progress = self._marks.review(self.runners, dirty, self._newest_event_ms)

    def ledger(self) -> dict[str, int] | None:
        """Return the outcomes. ``holds_rows`` is 1 while it has dirty rows or pending alerts."""
        if self._step.is_replaced:
            return None
        counts = {outcome: self.counts[outcome] for outcome in _OUTCOMES}
        if oversized := sum(runner.dataflow.count_oversized() for runner in self.runners):
            counts["oversized"] = oversized
        offsets = self._marks.list_unpublished_offsets(self.runners)
        return counts | ({"holds_rows": 1, "published_before": min(offsets)} if offsets else {})

    def list_counters(self) -> list[tuple[metrics.MetricSpec, tuple[str, ...]]]:
        return self.outputs.list_counters()

    def gauges(self) -> Mapping[metrics.MetricSpec, float]:
        """Return the size of its stored rows."""
        return {} if self._step.is_replaced else {metrics.VIEW_BYTES: self._measure_stores()}

    def _measure_stores(self) -> int:
        by_node = (stores for runner in self.paid_runners for stores in runner.dataflow.list_stores().values())
        return sum(store.size_bytes for stores in (*by_node, self._list_copied_stores()) for store in stores)

    def _list_copied_stores(self) -> list[Store]:
        return [] if self.table is None or self.shares else list(self.table.stores.values())

    # --- checkpoints

    def state_bytes(self) -> int:
        """Return the size of what every checkpoint reads. Large segments are uploaded once, and never copied."""
        node_bytes = sum(runner.dataflow.state_bytes() for runner in self.runners)
        alert_bytes = sum(runner.alerts.state_bytes() for runner in self.runners if runner.alerts)
        return node_bytes + alert_bytes + sum(store.inline_bytes for store in self._list_copied_stores())

    def state(self) -> State:
        """Return the state. Its segments never change, so they are not copied."""
        *scanned, own = self.runners
        self._meter.total.state_bytes = self._measure_stores()
        for number, stores in own.dataflow.list_stores().items():
            self._meter.steps[number].state_bytes = sum(store.size_bytes for store in stores)
        counts = StoredCounts(own.schedule.unrefreshed_bytes, **{name: self.counts[name] for name in _OUTCOMES})
        state: State = {"counts": np.array(counts, np.int64), **own.state(), **self._switchover.state()}
        if self.table is not None and not self.shares:
            state |= with_prefix(SOURCE, self.table.state())
            state["differs_from"] = np.array([self._differs_from], np.int64)
        for number, runner in enumerate(scanned):
            address = np.frombuffer(self._addresses[runner.view.name].encode(), np.uint8)
            state |= with_prefix(f"scanned{number}", runner.state() | {"address": address})
        return state

    def summarize(self) -> dict[str, Any]:
        summary: dict[str, Any] = self._switchover.summarize()
        if self.table is not None and not self.shares:
            summary[SOURCE_HISTORY] = self.table.history.to_json()
        if self.table is not None and self.table.history.horizon_ms:
            states = dict(item for runner in self.runners for item in runner.expiry.describe_frozen().items())
            summary |= summarize_frozen(self.table.history.horizon_ms, states)
        if self.view.id_key is not None:
            summary |= {HAS_IDS_BY_KEY: True, ID_KEY: list(self.view.id_key)}
        return summary | ({CLOCK_MS: time_of(self.progress.finished_epoch)} if self.view.has_clock else {})

    def check_libraries(self, stored_digest: str) -> None:
        require_same_duckdb(self.name, stored_digest, self.view.digest)

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        counts = StoredCounts(*arrays["counts"].tolist())
        self.counts = Counter({name: getattr(counts, name) for name in _OUTCOMES})
        [self._differs_from] = map(int, arrays.get("differs_from", [-1]))
        with self._locating_errors():
            states = split_runners(self.view, self.view.topics[self._step.place], self._context.generation, arrays)
            for runner in self.runners:
                self._restore_runner(runner, states[runner.view.name])
            if self.table is not None and not self._has_borrowed_table:
                self.table.restore(part_of(SOURCE, arrays))
            self._switchover.restore(arrays)
            self._update_progress()

    def _restore_runner(self, runner: ViewRunner, arrays: Arrays) -> None:
        if runner.view.name in self._kept_names:
            self._kept_names.remove(runner.view.name)
        else:
            runner.restore(arrays)
        self._addresses[runner.view.name] = arrays["address"].tobytes().decode()


def split_runners(view: PlannedView, topic: str, generation: int, arrays: Arrays) -> dict[str, Arrays]:
    """Return the states of the runners in a view's checkpoint, by name. Unless they say otherwise, they are for that view."""
    *scanned, own = list_parts(view, topic)
    states = {part.name: part_of(f"scanned{number}", arrays) for number, part in enumerate(scanned)}
    recipient = np.frombuffer(name_recipient(view.name, generation).encode(), np.uint8)
    defaults = {"address": recipient, "recipients": recipient}
    return {name: {**defaults, **state} for name, state in (*states.items(), (own.name, arrays))}


def _with_replaced_generations(context: OperatorContext) -> OperatorContext:
    """Return the context for the replaced version of a view. It keeps its generations, and its costs are not reported."""
    rebuilds = context.deployment.rebuilds
    replaced = {
        name.removeprefix(REPLACED_VIEW_PREFIX): one
        for name, one in rebuilds.items()
        if name.startswith(REPLACED_VIEW_PREFIX)
    }
    deployment = replace(context.deployment, rebuilds={**rebuilds, **replaced})
    return replace(context, deployment=deployment, usage=PartitionUsage())
