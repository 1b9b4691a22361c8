"""Runs the plan of one view in one partition.

    changes of its table ──────────┐                            ┌─► OutputBuffer ─► published rows, and `ViewAlerts`
    ViewScans: views that it reads ┼─► EpochInput ─► Dataflow ──┤
    Exchanges: shuffled messages ──┘                            └─► Exchanges ─► messages for the shuffle topic

Changes of the view's input wait in the `EpochInput`. A *refresh* runs the nodes of the `Dataflow` on them, and publishes what is
consistent afterwards.

Refreshes happen at offsets that the log decides. If a clock decided, a worker could publish a row that the next owner never
computes, and so never deletes. Instead, a worker with a dirty runner writes a *mark* into its partition, and whoever reads that
mark refreshes there. In a backlog, the size of the records since the last refresh decides. So all workers publish the same
changes with the same versions. docs/design.md follows one record along this way.

`ViewOperator` owns the runners, and `ViewGraph` drives them. `first_rows` gives a new runner the rows that its inputs have
already.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.errors import FluvialError
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.plan.views.expiry.frontiers import Frontiers
from fluvial.stream_apps.plan.views.graph import Vertex
from fluvial.stream_apps.plan.views.nodes import SHUFFLE, SIGN
from fluvial.stream_apps.plan.views.placement import explain_unsafe_ids
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.dataflow import (
    Dataflow,
    Refreshed,
    RefreshRequest,
    chain_results,
)
from fluvial.stream_apps.views.dataflow.expiry import NodeExpiry, read_horizons
from fluvial.stream_apps.views.epochs.alignment import read_finished_epoch
from fluvial.stream_apps.views.epochs.input import EpochInput
from fluvial.stream_apps.views.epochs.outbox import OutputBuffer
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import (
    LOCAL_EPOCH,
    REFRESH_HEADER,
    AlertMark,
    EpochMark,
    read_memory_limit,
    read_switchover,
)
from fluvial.stream_apps.views.messages.shuffle import (
    Piece,
)
from fluvial.stream_apps.views.nodes.clock_filtering import ClockFilterRunner
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions
from fluvial.stream_apps.views.runtime.activity import RunnerActivity
from fluvial.stream_apps.views.runtime.alerts import ViewAlerts
from fluvial.stream_apps.views.runtime.exchanges import Exchanges
from fluvial.stream_apps.views.runtime.refreshes import Refresh, RunnerOutput
from fluvial.stream_apps.views.runtime.schedule import (
    RefreshCause,
    RefreshSchedule,
    list_refreshes,
    sum_offsets,
    sum_pieces,
)
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, open_table
from fluvial.stream_apps.views.runtime.view_scans import ViewScans
from fluvial.stream_apps.views.storage.changes import REMOVED, Failure, numbers_of
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, OperatorContext

# If this share of the changes of a refresh are removals, a backlog keeps replacing rows. They then wait for its end.
HELD_REMOVAL_SHARE = 0.1
_MAX_GENERATION = 1 << 62


class _Round(NamedTuple):
    """One run of the nodes. A refresh has several if the runner receives its own shuffled messages.

    Attributes:
        is_due: whether the barriers have arrived that let an exchange, or the whole view, end the current epoch.
        open_channels: the inputs from which the nodes have yet to get changes of that epoch.
        computed: what the nodes have returned.
        barriers: the epoch that each exchange ends after these changes.
    """

    is_due: bool
    open_channels: frozenset[int]
    computed: Refreshed
    barriers: Mapping[int, int]


class StoredPosition(NamedTuple):
    """The array ``part`` of a checkpoint: the bytes that a runner has read since its last refresh, and its lineage."""

    unrefreshed_bytes: int
    lineage: int


def read_applied_times(arrays: Arrays) -> tuple[dict[str, int], int]:
    """Return the horizons that the nodes in the state of a runner have applied, and the time of its last epoch."""
    return read_horizons(part_of("nodes", arrays)), time_of(read_finished_epoch(part_of("epochs.lanes", arrays)))


def compute_checksum(contents: Iterable[pa.Buffer | bytes]) -> int:
    """Return a checksum of some bytes, for the lineage of a runner."""
    digest = hashlib.blake2b(digest_size=7)
    for content in contents:
        digest.update(content)
    return int.from_bytes(digest.digest())


def _locate_failure(failure: Failure, table: StoredTable | None) -> Failure:
    """Return a failure with the offset of its event, in place of the number by which the nodes know that."""
    if table is None or failure.offset is None:
        return failure
    return replace(failure, offset=table.offset_of(failure.offset))


def _describe_plan(view: PlannedView) -> tuple[object, ...]:
    """Return all that a runner uses of a view. The digest would not do, because it leaves out the names of columns."""
    return view.digest, view.declared, view.upstream, view.tables, view.outputs, view.division


class ViewRunner:
    """Runs the plan of one view in one partition, as a vertex of the `ViewGraph`.

    A view also runs the plans of the views that it reads, so several views may need the same runner. They can share it, because
    its state and its output depend only on the log.

    Attributes:
        lineage: a checksum of the rows with which it began, and of the offsets of its input and its refreshes. Two runners of one
            plan with the same lineage have the same state, so one can replace the other.
        recipients: the views, with their generations, for which it sends and receives shuffled records; see `ViewGraph`.
        schedule: decides at which records it refreshes.
        alerts: the state of its alerts, if its rows are alerts.
        activity: its recent marks and refreshes in this process.
    """

    input_class: type[EpochInput] = EpochInput
    #: Whether the shuffled records for other runners count towards the bytes after which it refreshes.
    counts_all_records = False
    #: Whether several views can share it, because its output does not depend on their generations.
    can_be_shared = True

    def __init__(
        self, view: PlannedView, place: str, recipient: str, context: OperatorContext, workspace: Workspace
    ) -> None:
        """Create a runner without rows. ``place`` is a table or `SHUFFLE`, and ``recipient`` the view that it runs for."""
        if view.division.is_routed and (obstacle := explain_unsafe_ids(view)):
            raise FluvialError(obstacle, hint=APPLY_HINT)
        self.view = view
        self.vertex = Vertex(view.name, view.digest, view.outputs)
        self._place = place
        self._context = context
        self._workspace = workspace
        self.set_logical_partitions(None)
        self._holds_output = view.has_transient_rows
        self.alerts = None
        if view.declared.alert and place == SHUFFLE:
            rebuild = context.deployment.rebuilds.get(view.name)
            self.alerts = ViewAlerts(view, context.generation, context.partition, rebuild)
            self.can_be_shared = False
        self.schedule = RefreshSchedule(REFRESH_HEADER + view.name, self._list_mark_generations())
        self.lineage = 0
        self.recipients: tuple[str, ...] = (recipient,)
        self.activity = RunnerActivity()

    @property
    def logical_partitions(self) -> LogicalPartitions | None:
        """The logical partitions that its rows belong to, which keep their ids through a resize; None in division 0."""
        return self.dataflow.logical_partitions

    def set_logical_partitions(self, logical_partitions: LogicalPartitions | None) -> None:
        """Replace its nodes by empty ones with some logical partitions. None chooses those of a new view."""
        view = self.view
        place = self._place
        context = self._context
        workspace = self._workspace
        # While a view is rebuilt, its replaced version may have an outdated declaration of the table.
        declared = next((step.table for step in context.plan.tables), view.tables.get(place))
        table = None if declared is None else open_table(declared, workspace, context.partition)
        self.dataflow = Dataflow(view, place, context.partition, workspace, table, logical_partitions)
        self.expiry = NodeExpiry(view, place, self.dataflow, workspace)
        self.input = self.input_class(view, place, self.dataflow, workspace, context.partitions)
        self.scans = ViewScans(self.input, self.dataflow)
        self.exchanges = Exchanges(view, place, self.input, context.partitions)
        self.outbox = self.open_outbox()

    def open_outbox(self) -> OutputBuffer:
        """Return an empty buffer for the changes of its last node."""
        return OutputBuffer(
            self._workspace, self.view, self.dataflow.list_logical_partition_columns(len(self.view.nodes) - 1)
        )

    def _list_mark_generations(self) -> range:
        """Return the generations whose marks count: all, because a reader may outlive the one with which it began."""
        return range(self._context.deployment.worker_generation, _MAX_GENERATION)

    @property
    def is_dirty(self) -> bool:
        """Whether it has changes whose effect is not published yet, or not yet followed by a barrier."""
        return self.input.is_dirty or bool(self.outbox)

    @property
    def _has_consistent_rows(self) -> bool:
        """Whether its published rows are the result of its query, so that alerts may follow from them."""
        return not self.is_dirty

    def list_clock_filters(self) -> list[ClockFilterRunner]:
        """Return its nodes that compare rows with ``now()``."""
        runners = (runner.unwrap() for runner in self.dataflow.runners.values())
        return [runner for runner in runners if isinstance(runner, ClockFilterRunner)]

    def add_recipients(self, recipients: Sequence[str]) -> None:
        """Also send and receive for the recipients of an equal runner, which this one replaces."""
        self.recipients = tuple(dict.fromkeys([*self.recipients, *recipients]))

    def try_move(self, view: PlannedView, context: OperatorContext) -> bool:
        """Move into the stage of a new revision, which saves restoring it there. Return whether that is possible.

        Its view must be unchanged in that revision, and no other operator may have taken it along already.
        """
        is_taken = self._context.plan is context.plan
        is_unchanged = _describe_plan(view) == _describe_plan(self.view)
        # Alerts depend on the status of their rebuild, which a revision may change.
        if is_taken or not is_unchanged or self.alerts is not None:
            return False
        self._context = context
        self.activity.awaits_mark = False  # the mark may name another generation
        return True

    def copy_for(self, recipients: Sequence[str]) -> Self:
        """Return a runner with the same state for some recipients. The two share their files, which never change."""
        copy = type(self)(self.view, self._place, recipients[0], self._context, self._workspace)
        copy.restore(arrays_of(self.state()))
        copy.recipients = tuple(recipients)
        copy.activity.published_before = self.activity.published_before
        copy.activity.dirty_since_ms = self.activity.dirty_since_ms
        return copy

    def continue_after(self, settled: Sequence["ViewRunner"]) -> None:
        """Continue the epochs that the view has finished in all partitions of a replaced log, as after a resize.

        Runners that were equal in all of these partitions get equal lineages, and so can be shared again.
        """
        self.input.continue_after([runner.input for runner in settled])
        for runner in settled:
            self.scans.cutoffs.extend(runner.scans.cutoffs)
        self.lineage = compute_checksum([repr([runner.lineage for runner in settled]).encode()])
        self.dataflow.update_statuses(self.dataflow.runners)
        if self.alerts is not None:
            self.alerts.forget_offsets()

    # --- batches

    def process_updates(
        self, flow: Flow, updates: Sequence[TableUpdate], scanned: Mapping[str, RunnerOutput]
    ) -> RunnerOutput:
        """Process a batch of its table's topic, which the table has turned into ``updates``.

        ``scanned`` has what the views that it reads have made of the same batch, by their names.
        """
        outcome = RunnerOutput()
        for update in updates:
            records = update.records
            if update.changes is not None:
                self.extend_lineage(records.checksum)
                self.input.receive_rows(update.changes, update.store_changes)
            row = records.last_record
            self._receive_removals(update, int(flow.records.timestamp[row]))
            if update.before_expiry is not None:
                self.expiry.freeze(update.before_expiry, records.horizon_ms, flow.report_progress)
                self.input.horizons.add_mark(int(flow.records.offset[row]), records.horizon_ms)
                outcome.has_new_progress = True
            trigger = RefreshCause.BARRIER if self.scans.receive(scanned, row) else None
            self._note_dirty(flow, records.first_record, outcome)
            if cause := records.refreshes.get(self.schedule, trigger):
                self.input.pass_replacements(update.table)
                self._refresh_at(flow, row, cause, update.table, outcome)
        return outcome

    def _receive_removals(self, update: TableUpdate, time_ms: int) -> None:
        """Take the rows that an update has replaced, erased or deleted. ``time_ms`` is the broker time of its last record."""
        if update.replaced is not None:
            self.expiry.erase_frozen(None, update.replaced)
            self.input.receive_replaced(update.replaced)
        if update.erased is not None or update.before_expiry is not None:
            self.input.pass_replacements(update.before_expiry or update.table)
        if update.erased is not None and (mark := update.records.erasure) is not None:
            removals = update.open_erased()
            self.expiry.erase_frozen(mark, removals)
            if isinstance(mark, DeletionMark):
                self.input.receive_deletion(removals, update.table, time_ms)
            else:
                self.input.receive_erasure(mark, removals, update.table)

    def process_shuffled(
        self, flow: Flow, pieces: Sequence[Piece], scanned: Mapping[str, RunnerOutput]
    ) -> RunnerOutput:
        """Process a batch of a shuffle topic. ``pieces`` are the parts of its records that are meant for this runner.

        ``scanned`` has what the views that it reads have made of the same batch, by their names.
        """
        causes = list_refreshes(flow, self.schedule, None if self.counts_all_records else pieces)
        messages = self.exchanges.assemble(pieces)
        outcome = RunnerOutput(shuffled_rows=[piece.row for piece in pieces], new_rows=list(messages))
        self.extend_lineage(sum_pieces(flow, pieces))
        scanned_rows = (row for name in self.scans.names for row in scanned[name].refreshes)
        for row in sorted({*causes, *messages, *scanned_rows}):
            outcome.has_new_progress = True
            is_triggered = self.scans.receive(scanned, row)
            for sender, message in messages.get(row, ()):
                is_triggered |= self.exchanges.receive(sender, message, int(flow.records.offset[row]))
            self._note_dirty(flow, row, outcome)
            if cause := causes.get(row, RefreshCause.BARRIER if is_triggered else None):
                self._refresh_at(flow, row, cause, None, outcome)
        return outcome

    def extend_lineage(self, checksum: int) -> None:
        """Add the checksum of some input to its lineage."""
        self.lineage = (self.lineage + checksum) % (1 << 63)

    def _note_dirty(self, flow: Flow, row: int, outcome: RunnerOutput) -> None:
        if self.activity.dirty_since_ms is None and self.is_dirty:
            self.activity.dirty_since_ms = int(flow.records.timestamp[row])
            outcome.has_new_progress = True

    # --- refreshes

    def _refresh_at(
        self, flow: Flow, row: int, cause: RefreshCause, table: StoredTable | None, outcome: RunnerOutput
    ) -> None:
        """Refresh at the record in a row of the batch, and add the result to ``outcome``."""
        refresh = outcome.refreshes[row] = Refresh(int(flow.records.offset[row]), int(flow.records.timestamp[row]))
        alert_mark = None
        if cause is RefreshCause.MARK:
            alert_mark = self._read_mark(flow, row)
            refresh.next_generation = read_switchover(flow.records, row, self.view.name)
        self.extend_lineage(sum_offsets(np.array([~refresh.offset], np.int64)))
        started = self._workspace.cpu_seconds
        # On a new log, offset 0 is the version of the rows that the view already has. So its changes must wait for another mark.
        if refresh.offset or not self.input.finished_epoch:
            self._compute(refresh, table, flow.report_progress, is_backlog=cause is RefreshCause.BACKLOG)
        self.activity.statement_seconds = self._workspace.cpu_seconds - started
        if self.alerts is not None:
            deployment = self._context.deployment
            outcome.alerts += self.alerts.follow(
                refresh, alert_mark, deployment, is_consistent=self._has_consistent_rows
            )
        self.activity.note_refresh(refresh, is_dirty=self.is_dirty, reads_views=bool(self.scans.names))
        outcome.has_new_progress = True
        outcome.erasures += self.input.has_purged or refresh.ends_purge
        flow.report_progress()

    def _read_mark(self, flow: Flow, row: int) -> AlertMark | None:
        """Apply the epoch and the memory limit of a mark. Return what it says about alerts."""
        if (epoch_mark := EpochMark.read(flow.records, row)) is not None:
            self.input.receive_mark(epoch_mark)
        if epoch_mark is None or epoch_mark.epoch == LOCAL_EPOCH:
            self.activity.awaits_mark = False
        if memory_mb := read_memory_limit(flow.records, row):
            self.dataflow.set_memory(memory_mb)
        return AlertMark.read(flow.records, row, self.view.name, self._context.generation) if self.alerts else None

    def _compute(
        self, refresh: Refresh, table: StoredTable | None, report_progress: Callable[[], None], *, is_backlog: bool
    ) -> None:
        """Run the nodes on a portion of the current epoch, and fill ``refresh`` with what may be published."""
        last = self._run_round(table, is_backlog=is_backlog)
        rounds = [last]
        while self.exchanges.are_local and self.exchanges.receive_own(last.computed, last.barriers, refresh.offset):
            report_progress()
            last = self._run_round(table, is_backlog=False)
            rounds.append(last)
        has_whole_epoch = last.is_due and not last.open_channels
        is_consistent = (has_whole_epoch or self.input.is_local) and not self.dataflow.is_dirty
        changes = chain_results([one.computed for one in rounds])
        should_wait = is_backlog and not last.is_due and self._expects_replacement(changes)
        refresh.changes = self._choose_published(changes, is_ready=is_consistent and not should_wait)
        if has_whole_epoch and is_consistent and not self.outbox:
            self._finish_epoch(refresh)
        self._advance_horizons(refresh, last.barriers)
        self._pass_on_erasures(refresh)
        refresh.failures = [_locate_failure(failure, table) for one in rounds for failure in one.computed.failures]
        if not self.exchanges.are_local:
            horizon_ms = refresh.horizons.get(self._place, 0)
            refresh.messages = self.exchanges.list_messages(last.computed, last.barriers, horizon_ms)

    def _choose_published(self, changes: pa.Table | None, *, is_ready: bool) -> pa.Table | None:
        """Return the changes to publish now, and keep the others in the outbox.

        Until the nodes have processed a whole epoch, some views have rows that follow from no prefix of the input.
        """
        if is_ready:
            return self.outbox.release(changes)
        if self._holds_output:
            self.outbox.hold(changes)
            return None
        return changes

    def _finish_epoch(self, refresh: Refresh) -> None:
        refresh.ends_purge = self.input.has_purged
        refresh.finished_before = self.input.finish_epoch()
        refresh.ended_epoch = 0 if self.input.is_local else self.input.finished_epoch

    def _advance_horizons(self, refresh: Refresh, barriers: Mapping[int, int]) -> None:
        """Note which events have expired. At the end of an epoch, the nodes drop the rows that only these could reach."""
        refresh.horizons = self.input.horizons.advance_to(max(barriers.values(), default=self.input.finished_epoch))
        if refresh.horizons and refresh.finished_before is not None:
            self.expiry.expire(refresh.horizons, time_of(self.input.finished_epoch), self._context.plan.views)

    def _pass_on_erasures(self, refresh: Refresh) -> None:
        """Tell its readers which rows have survived the pending erasures, once all earlier changes are published."""
        if self.dataflow.erasures.pending and not self.outbox:
            refresh.remaining_rows = self.dataflow.erasures.take_output()
            if refresh.finished_before is not None:
                self.dataflow.erasures.end_epoch(time_of(self.input.finished_epoch))

    def _run_round(self, table: StoredTable | None, *, is_backlog: bool) -> _Round:
        """Admit the next portion of the input, and run the nodes that have work."""
        is_due = self.input.admit_portion(is_backlog=is_backlog)
        open_channels = self.input.list_open_channels()
        computed = Refreshed()
        if self.dataflow.is_dirty:
            can_wait = is_backlog and not is_due
            request = RefreshRequest(
                can_wait, open_channels, table, self.input.is_table_ahead, find_frontiers=self.find_frontiers
            )
            computed = self.dataflow.refresh(request)
            self.activity.has_sorted |= self.dataflow.status.is_sorting
        barriers = self.input.end_exchanges(open_channels) if is_due else {}
        return _Round(is_due, open_channels, computed, barriers)

    def find_frontiers(self) -> Frontiers:
        """Return the times before which no row can change any more, as of the last finished epoch.

        If that epoch was given up, the clocks of the nodes may be earlier, and then count instead.
        """
        clocks = [clock.time_ms for clock in self.list_clock_filters()]
        return Frontiers(self.view, self.expiry.horizons, min([time_of(self.input.finished_epoch), *clocks]))

    def _expects_replacement(self, changes: pa.Table | None) -> bool:
        """Return whether the rest of a backlog will probably replace many of the rows that could be published now."""
        if not self._holds_output or not self.view.batches_backlogs:
            return False
        if changes is None or self.outbox:
            return True
        return bool(np.count_nonzero(numbers_of(changes, SIGN) == REMOVED) >= HELD_REMOVAL_SHARE * len(changes))

    # --- checkpoints

    def state(self) -> State:
        """Return the state for a checkpoint. Its files never change, so it only refers to them."""
        return {
            "part": np.array(StoredPosition(self.schedule.unrefreshed_bytes, self.lineage), np.int64),
            "recipients": np.frombuffer(",".join(self.recipients).encode(), np.uint8),
            **({"homes": self.logical_partitions.as_array()} if self.logical_partitions else {}),
            **(self.alerts.state() if self.alerts else {}),
            **self.scans.cutoffs.state(),
            **with_prefix("epochs", self.input.state()),
            **with_prefix("nodes", self.dataflow.state() | self.expiry.state()),
            **with_prefix("epochs.outbox", self.outbox.state()),
            **self.exchanges.state(),
        }

    def restore(self, arrays: Arrays) -> None:
        """Continue with a state that `state` has returned."""
        if (
            "homes" in arrays
            and (logical_partitions := LogicalPartitions.from_array(arrays["homes"])) != self.logical_partitions
        ):
            self.set_logical_partitions(logical_partitions)
        self.schedule.unrefreshed_bytes, self.lineage = StoredPosition(*arrays["part"].tolist())
        self.recipients = tuple(arrays["recipients"].tobytes().decode().split(","))
        if self.alerts is not None:
            self.alerts.restore(arrays)
        self.scans.cutoffs.restore(arrays)
        self.dataflow.restore(part_of("nodes", arrays))
        self.expiry.restore(part_of("nodes", arrays))
        self.input.restore(part_of("epochs", arrays))
        self.outbox.restore(part_of("epochs.outbox", arrays))
        self.exchanges.restore(arrays)
