"""Runs the plan of one view in one partition.

    records ─► EpochInput ─► Dataflow ─┬─► OutputBuffer ─► published rows, and the views that read it
                                       └─► messages for the shuffle topic, or for its own input if it is the only task

Changes of the view's input wait in the `EpochInput`. A *refresh* runs the nodes of the `Dataflow` on them, and publishes what is
consistent afterwards. A runner is *dirty* while it has changes whose effect is not published yet.

Refreshes happen at offsets that the log decides. If a clock decided, a worker could publish a row that the next owner never
computes, and so never deletes. Instead, a worker with a dirty runner writes a *mark* into its partition, and whoever reads that
mark refreshes there. In a backlog, the size of the records since the last refresh decides. So all workers publish the same
changes with the same versions. docs/design.md follows one record along this way.

An exchange is a node that repartitions rows. A scanned view is one that this view reads. A purge removes the traces of an erasure
from the nodes' stores. Frozen rows and states are the results of expired events, and a horizon is the time of that expiry.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Column
from fluvial.base.formats.row_versions import MAX_OFFSET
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
    serialize_for_scan,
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
    ErasureMark,
    read_memory_limit,
    read_switchover,
)
from fluvial.stream_apps.views.messages.shuffle import (
    Barrier,
    Changes,
    Message,
    Piece,
    Purge,
    Receiver,
    Sender,
    partition_changes,
    partition_remaining_rows,
)
from fluvial.stream_apps.views.nodes.clock_filtering import ClockFilterRunner
from fluvial.stream_apps.views.nodes.logical_partitions import LogicalPartitions
from fluvial.stream_apps.views.runtime.alerts import ViewAlerts
from fluvial.stream_apps.views.runtime.frozen_rows import FrozenScan, ScanCutoffs, drop_frozen
from fluvial.stream_apps.views.runtime.schedule import (
    RefreshCause,
    RefreshSchedule,
    list_refreshes,
    sum_offsets,
    sum_pieces,
)
from fluvial.stream_apps.views.runtime.shuffle_checksums import ShuffleChecksums
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, open_table
from fluvial.stream_apps.views.storage.changes import ADDED, REMOVED, Failure, numbers_of, with_sign
from fluvial.stream_apps.views.storage.file_format import deserialize_rows, serialize_taken
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow, OperatorContext

# If this share of the changes of a refresh are removals, a backlog keeps replacing rows. They then wait for its end.
HELD_REMOVAL_SHARE = 0.1
_MAX_GENERATION = 1 << 62


@dataclass(slots=True)
class Refresh:
    """The output of one refresh.

    Attributes:
        offset: the offset of the record that has caused it, which becomes the version of the published rows.
        time_ms: the broker time of that record.
        changes: the rows to add to the view and to remove from it.
        messages: what to send through the shuffle topic, by the number of the exchange, each with its receiving partition.
        failures: the rows and groups that the nodes have left out. They become dead letters.
        finished_before: if it has finished an epoch, that epoch includes all records before this offset.
        ended_epoch: the number of that epoch, if all partitions share it; otherwise 0.
        ends_purge: whether that epoch has had an erasure.
        remaining_rows: for each erasure, the rows of the view that have survived it; see `dataflow.erasures`.
        horizons: for each table, the time before which its events have expired, as of that epoch or of its own barriers.
        next_generation: if its record is the mark of a switchover, the generation of the view that takes over.
    """

    offset: int
    time_ms: int
    changes: pa.Table | None = None
    messages: Mapping[int, Sequence[tuple[int, Message]]] = field(default_factory=dict)
    failures: Sequence[Failure] = ()
    finished_before: int | None = None
    ended_epoch: int = 0
    ends_purge: bool = False
    remaining_rows: Mapping[ErasureMark, pa.Table | None] = field(default_factory=dict)
    horizons: Mapping[str, int] = field(default_factory=dict)
    next_generation: int | None = None


@dataclass(slots=True)
class RunnerOutput:
    """What a runner has made of a batch of records. Here, a row is the index of a record in that batch.

    Attributes:
        refreshes: its refreshes, by the row of the record that has caused each.
        alerts: the alerts that fire or resolve, as columns.
        shuffled_rows: the rows of the records that carry shuffled data for this runner.
        new_rows: those of them whose data it had not received before.
        erasures: how many of the refreshes have worked on an erasure; see `Operator.erasures`.
        has_new_progress: False if the batch has at most added to the changes that wait for an epoch.
    """

    refreshes: dict[int, Refresh] = field(default_factory=dict)
    alerts: list[Mapping[str, Column]] = field(default_factory=list)
    shuffled_rows: Collection[int] = ()
    new_rows: Collection[int] = ()
    erasures: int = 0
    has_new_progress: bool = False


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
        awaits_mark: whether this process has written a mark for it, and has not read that yet.
        marked_at: the monotonic time at which this process has written its last mark.
        statement_seconds: the CPU time of the statements of its last refresh.
        published_before: while it is dirty, everything that follows from the records before this offset is published.
        dirty_since_ms: the broker time from which on it has been dirty, or None.
        refreshes: how many refreshes it has had in this process.
        has_sorted: whether it has sorted a backlog in the open epoch. Many of its files then end with that epoch.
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
        self.scanned_names = {scan.view_name for scan in self.input.view_scans.values()}
        self._holds_output = view.has_transient_rows
        self._receiver = Receiver()
        self._has_local_exchanges = (
            place == SHUFFLE
            and any(exchange.can_be_local for exchange in view.exchanges.values())
            and context.partitions[view.shuffle_topic] == 1
        )
        self._scan_cutoffs = ScanCutoffs()
        self._checksums = ShuffleChecksums(view) if view.stored_function_names and SHUFFLE in view.topics else None
        self.alerts = None
        if view.declared.alert and place == SHUFFLE:
            rebuild = context.deployment.rebuilds.get(view.name)
            self.alerts = ViewAlerts(view, context.generation, context.partition, rebuild)
            self.can_be_shared = False
        self.schedule = RefreshSchedule(REFRESH_HEADER + view.name, self._list_mark_generations())
        self.lineage = 0
        self.recipients: tuple[str, ...] = (recipient,)
        # The remaining attributes only guide marks and reports, and are in no checkpoint.
        self.awaits_mark = False
        self.marked_at = -math.inf
        self.statement_seconds = 0.0
        self.published_before = 0
        self.dirty_since_ms: int | None = None
        self.refreshes = 0
        self.has_sorted = False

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
        self._outbox = self._open_outbox()

    def _open_outbox(self) -> OutputBuffer:
        return OutputBuffer(
            self._workspace, self.view, self.dataflow.list_logical_partition_columns(len(self.view.nodes) - 1)
        )

    def _list_mark_generations(self) -> range:
        """Return the generations whose marks count: all, because a reader may outlive the one with which it began."""
        return range(self._context.deployment.worker_generation, _MAX_GENERATION)

    @property
    def is_dirty(self) -> bool:
        """Whether it has changes whose effect is not published yet, or not yet followed by a barrier."""
        return self.input.is_dirty or bool(self._outbox)

    @property
    def _has_consistent_rows(self) -> bool:
        """Whether its published rows are the result of its query, so that alerts may follow from them."""
        return not self.is_dirty

    def list_clock_filters(self) -> list[ClockFilterRunner]:
        """Return its nodes that compare rows with ``now()``."""
        runners = (runner.unwrap() for runner in self.dataflow.runners.values())
        return [runner for runner in runners if isinstance(runner, ClockFilterRunner)]

    def expect_mark(self, now: float) -> None:
        """Note that a mark for it is on its way, so that the other views which share it write no further one."""
        self.awaits_mark = True
        self.marked_at = now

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
        self.awaits_mark = False  # the mark may name another generation
        return True

    def copy_for(self, recipients: Sequence[str]) -> Self:
        """Return a runner with the same state for some recipients. The two share their files, which never change."""
        copy = type(self)(self.view, self._place, recipients[0], self._context, self._workspace)
        copy.restore(arrays_of(self.state()))
        copy.recipients = tuple(recipients)
        copy.published_before = self.published_before
        copy.dirty_since_ms = self.dirty_since_ms
        return copy

    # --- the first rows

    def begin_with(self, table: StoredTable, frozen: Mapping[str, Arrays]) -> None:
        """Give a new runner the stored rows of its table as its first input.

        ``frozen`` has the states that summarize the table's expired events, by the digests of their steps.
        """
        self.input.begin_with(table)
        digest = hashlib.blake2b(repr(table.history.to_json()).encode(), digest_size=7)
        if horizon_ms := table.history.horizon_ms:
            self.input.horizons.add_mark(-1, horizon_ms)
            self.expiry.inherit(horizon_ms, frozen)
            digest.update(repr([step in frozen for step in self.expiry.describe_frozen()]).encode())
        for page in (page for run in table.store.runs for page in run.pages):
            digest.update(page.statistics)
        self._extend_lineage(int.from_bytes(digest.digest()))

    def continue_after(self, settled: Sequence["ViewRunner"]) -> None:
        """Continue the epochs that the view has finished in all partitions of a replaced log, as after a resize.

        Runners that were equal in all of these partitions get equal lineages, and so can be shared again.
        """
        self.input.continue_after([runner.input for runner in settled])
        for runner in settled:
            self._scan_cutoffs.extend(runner._scan_cutoffs)
        lineages = repr([runner.lineage for runner in settled])
        self.lineage = int.from_bytes(hashlib.blake2b(lineages.encode(), digest_size=7).digest())
        self.dataflow.update_statuses(self.dataflow.runners)
        if self.alerts is not None:
            self.alerts.forget_offsets()

    def add_first_rows(
        self, running: Mapping[str, "ViewRunner"], table: StoredTable | None, scanned: Mapping[str, FrozenScan]
    ) -> None:
        """Give a new runner the rows of the views that it reads as its first input.

        Args:
            running: by name, the runners of those views that continue a state, and so will not publish their present rows again.
            table: its partition of the table, unless it is in the shuffle topic.
            scanned: by name, the frozen rows of the views that it reads.
        """
        for number, scan in self.input.view_scans.items():
            if (frozen := scanned.get(scan.view_name)) is not None:
                self._scan_cutoffs.add(scan.view_name, frozen.cutoffs)
                self._add_to_lineage(repr(frozen.cutoffs).encode())
                for rows in frozen.read(scan):
                    self._receive_first(number, serialize_taken(rows, np.arange(len(rows))))
            for rows in running[scan.view_name].read_published(running, table) if scan.view_name in running else ():
                self._receive_first(number, self._serialize_scanned(number, rows))

    def _receive_first(self, number: int, stream: pa.Buffer) -> None:
        self._add_to_lineage(stream)
        self.input.receive(Sender(number), Changes(stream))

    def _add_to_lineage(self, content: pa.Buffer | bytes) -> None:
        self._extend_lineage(int.from_bytes(hashlib.blake2b(content, digest_size=7).digest()))

    def read_published(self, running: Mapping[str, "ViewRunner"], table: StoredTable | None) -> Iterator[pa.Table]:
        """Yield the rows that it has published in this partition. Its plan must satisfy `can_read_output`.

        The nodes can only list their rows when they have no work left. So a copy of the runner finishes that work, and what
        this would publish is subtracted from the rows of the copy.
        """

        def read_scanned(number: int) -> Iterator[pa.Table]:
            scan = self.input.view_scans[number]
            published = running[scan.view_name].read_published(running, table)
            return (deserialize_rows(self._serialize_scanned(number, rows)) for rows in published)

        copy = self.copy_for(self.recipients)
        unpublished = self._open_outbox()
        while copy._outbox:
            unpublished.hold(copy._outbox.release(None))
        if table is not None:
            copy.input.pass_replacements(table)
        for _ in copy.input.admit_everything():
            request = RefreshRequest(
                is_backlog=False,
                table=table,
                is_table_ahead=copy.input.is_table_ahead,
                find_frontiers=self._find_frontiers,
            )
            unpublished.hold(copy.dataflow.refresh(request).last_changes)
        final_rows = copy.dataflow.read_output(table, read_scanned)
        if not unpublished:
            yield from final_rows
            return
        # Without the final rows, the net effect of the unpublished changes is the removal of all published rows.
        for rows in final_rows:
            unpublished.hold(with_sign(rows, REMOVED))
        while unpublished:
            if (removals := unpublished.release(None)) is not None:
                yield with_sign(removals, ADDED)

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
                self._extend_lineage(records.checksum)
                self.input.receive_rows(update.changes, update.store_changes)
            row = records.last_record
            self._receive_removals(update, int(flow.records.timestamp[row]))
            if update.before_expiry is not None:
                self.expiry.freeze(update.before_expiry, records.horizon_ms, flow.report_progress)
                self.input.horizons.add_mark(int(flow.records.offset[row]), records.horizon_ms)
                outcome.has_new_progress = True
            trigger = RefreshCause.BARRIER if self._receive_scanned(scanned, row) else None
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
        messages = self._receiver.receive(pieces)
        outcome = RunnerOutput(shuffled_rows=[piece.row for piece in pieces], new_rows=list(messages))
        self._extend_lineage(sum_pieces(flow, pieces))
        scanned_rows = (row for name in self.scanned_names for row in scanned[name].refreshes)
        for row in sorted({*causes, *messages, *scanned_rows}):
            outcome.has_new_progress = True
            is_triggered = self._receive_scanned(scanned, row)
            for sender, message in messages.get(row, ()):
                is_triggered |= self._receive_message(sender, message, int(flow.records.offset[row]))
            self._note_dirty(flow, row, outcome)
            if cause := causes.get(row, RefreshCause.BARRIER if is_triggered else None):
                self._refresh_at(flow, row, cause, None, outcome)
        return outcome

    def _receive_message(self, sender: Sender, message: Message, offset: int) -> bool:
        """Pass a shuffled message to the input. Return whether it is a barrier that makes a refresh due."""
        if self._checksums is not None:
            self._checksums.check(sender, message)
        match message:
            case Barrier(epoch, horizon_ms):
                self.input.horizons.add_barrier(sender, epoch, horizon_ms)
                return self.input.receive_barrier(sender, epoch, offset)
            case _:
                self.input.receive(sender, message)
                return False

    def _receive_scanned(self, scanned: Mapping[str, RunnerOutput], row: int) -> bool:
        """Take what the views that it reads have published at a record. Return whether that makes a refresh due."""
        is_triggered = False
        for number, scan in self.input.view_scans.items():
            if (refresh := scanned[scan.view_name].refreshes.get(row)) is None:
                continue
            sender = Sender(number)
            if refresh.changes is not None:
                self.input.receive(sender, Changes(self._serialize_scanned(number, refresh.changes)))
            for mark, rows in refresh.remaining_rows.items():
                self.input.receive(sender, Purge(mark, None if rows is None else self._serialize_scanned(number, rows)))
            if refresh.ends_purge:
                self.input.receive(sender, Purge())
            if refresh.ended_epoch and refresh.finished_before is not None:
                self.input.horizons.add_horizons(sender, refresh.ended_epoch, refresh.horizons)
                is_triggered |= self.input.receive_barrier(sender, refresh.ended_epoch, refresh.finished_before - 1)
        return is_triggered

    def _serialize_scanned(self, number: int, changes: pa.Table) -> pa.Buffer:
        """Return the changes of another view as input for the scan with a number."""
        scan = self.input.view_scans[number]
        changes = self._scan_cutoffs.drop_frozen(scan, changes)
        return serialize_for_scan(scan, changes, self.dataflow.list_logical_partition_columns(number))

    def _extend_lineage(self, checksum: int) -> None:
        self.lineage = (self.lineage + checksum) % (1 << 63)

    def _note_dirty(self, flow: Flow, row: int, outcome: RunnerOutput) -> None:
        if self.dirty_since_ms is None and self.is_dirty:
            self.dirty_since_ms = int(flow.records.timestamp[row])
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
        self._extend_lineage(sum_offsets(np.array([~refresh.offset], np.int64)))
        started = self._workspace.cpu_seconds
        # On a new log, offset 0 is the version of the rows that the view already has. So its changes must wait for another mark.
        if refresh.offset or not self.input.finished_epoch:
            self._compute(refresh, table, flow.report_progress, is_backlog=cause is RefreshCause.BACKLOG)
        self.statement_seconds = self._workspace.cpu_seconds - started
        if self.alerts is not None:
            outcome.alerts += self._update_alerts(self.alerts, refresh, alert_mark)
        self._note_published(refresh)
        outcome.has_new_progress = True
        outcome.erasures += self.input.has_purged or refresh.ends_purge
        flow.report_progress()

    def _read_mark(self, flow: Flow, row: int) -> AlertMark | None:
        """Apply the epoch and the memory limit of a mark. Return what it says about alerts."""
        if (epoch_mark := EpochMark.read(flow.records, row)) is not None:
            self.input.receive_mark(epoch_mark)
        if epoch_mark is None or epoch_mark.epoch == LOCAL_EPOCH:
            self.awaits_mark = False
        if memory_mb := read_memory_limit(flow.records, row):
            self.dataflow.set_memory(memory_mb)
        return AlertMark.read(flow.records, row, self.view.name, self._context.generation) if self.alerts else None

    def _compute(
        self, refresh: Refresh, table: StoredTable | None, report_progress: Callable[[], None], *, is_backlog: bool
    ) -> None:
        """Run the nodes on a portion of the current epoch, and fill ``refresh`` with what may be published."""
        rounds = [self._run_round(table, is_backlog=is_backlog)]
        while self._has_local_exchanges and self._receive_own_messages(rounds[-1], refresh.offset):
            report_progress()
            rounds.append(self._run_round(table, is_backlog=False))
        last = rounds[-1]
        has_whole_epoch = last.is_due and not last.open_channels
        is_consistent = (has_whole_epoch or self.input.is_local) and not self.dataflow.is_dirty
        changes = chain_results([one.computed for one in rounds])
        should_wait = is_backlog and not last.is_due and self._expects_replacement(changes)
        refresh.changes = self._choose_published(changes, is_ready=is_consistent and not should_wait)
        if has_whole_epoch and is_consistent and not self._outbox:
            self._finish_epoch(refresh)
        self._advance_horizons(refresh, last.barriers)
        self._pass_on_erasures(refresh)
        refresh.failures = [_locate_failure(failure, table) for one in rounds for failure in one.computed.failures]
        if not self._has_local_exchanges:
            refresh.messages = self._list_messages(last.computed, last.barriers, refresh.horizons.get(self._place, 0))

    def _choose_published(self, changes: pa.Table | None, *, is_ready: bool) -> pa.Table | None:
        """Return the changes to publish now, and keep the others in the outbox.

        Until the nodes have processed a whole epoch, some views have rows that follow from no prefix of the input.
        """
        if is_ready:
            return self._outbox.release(changes)
        if self._holds_output:
            self._outbox.hold(changes)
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
        if self.dataflow.erasures.pending and not self._outbox:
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
                can_wait, open_channels, table, self.input.is_table_ahead, find_frontiers=self._find_frontiers
            )
            computed = self.dataflow.refresh(request)
            self.has_sorted |= self.dataflow.status.is_sorting
        barriers = self.input.end_exchanges(open_channels) if is_due else {}
        return _Round(is_due, open_channels, computed, barriers)

    def _receive_own_messages(self, last_round: _Round, offset: int) -> bool:
        """Receive what a round sends, as if it had come at an offset. Return whether a further round is due."""
        is_triggered = False
        for number, messages in self._list_messages(last_round.computed, last_round.barriers, 0).items():
            for _, message in messages:
                is_triggered |= self._receive_message(Sender(number), message, offset)
        last_round.computed.exchanged.clear()  # free the memory early
        return is_triggered

    def _find_frontiers(self) -> Frontiers:
        """Return the times before which no row can change any more, as of the last finished epoch.

        If that epoch was given up, the clocks of the nodes may be earlier, and then count instead.
        """
        clocks = [clock.time_ms for clock in self.list_clock_filters()]
        return Frontiers(self.view, self.expiry.horizons, min([time_of(self.input.finished_epoch), *clocks]))

    def _expects_replacement(self, changes: pa.Table | None) -> bool:
        """Return whether the rest of a backlog will probably replace many of the rows that could be published now."""
        if not self._holds_output or not self.view.batches_backlogs:
            return False
        if changes is None or self._outbox:
            return True
        return bool(np.count_nonzero(numbers_of(changes, SIGN) == REMOVED) >= HELD_REMOVAL_SHARE * len(changes))

    def _list_messages(
        self, computed: Refreshed, barriers: Mapping[int, int], horizon_ms: int
    ) -> dict[int, list[tuple[int, Message]]]:
        """Return `Refresh.messages`. Each exchange sends its changes first, then its erasures, and last any barrier."""
        by_exchange: dict[int, list[tuple[int, Message]]] = {}
        for number in sorted({*computed.exchanged, *computed.remaining_rows, *computed.purged, *barriers}):
            partitions = self._context.partitions[self.view.shuffle_topic]
            messages = by_exchange[number] = []
            if (changes := computed.exchanged.get(number)) is not None:
                messages += partition_changes(self.view.exchanges[number], changes, partitions)
                if self._checksums is not None:
                    self._checksums.add_sent(number, changes, partitions)
            for mark, rows in computed.remaining_rows.get(number, {}).items():
                messages += partition_remaining_rows(self.view.exchanges[number], mark, rows, partitions)
            if number in computed.purged:
                messages += [(partition, Purge()) for partition in range(partitions)]
            for partition in range(partitions) if number in barriers else ():
                checksum = None if self._checksums is None else self._checksums.find_sent(number, partition)
                messages.append((partition, Barrier(barriers[number], horizon_ms, checksum)))
        return by_exchange

    def _update_alerts(
        self, alerts: ViewAlerts, refresh: Refresh, mark: AlertMark | None
    ) -> Iterator[Mapping[str, Column]]:
        """Pass the changes of a refresh to the alerts, and yield those that fire or resolve."""

        def update_through(offset: int) -> Iterator[Mapping[str, Column]]:
            if refresh.ends_purge:
                alerts.drop_vanished_rows()
            if not alerts.has_begun:
                alerts.defer_rows()
            elif columns := alerts.update(offset, refresh.offset, refresh.time_ms):
                yield columns

        if refresh.changes is not None:
            alerts.observe(drop_frozen(self.view, refresh.changes, self._context.deployment), refresh.offset)
        if refresh.finished_before is not None:
            yield from update_through(MAX_OFFSET)
        if mark is not None:
            alerts.apply_mark(mark)
            if mark.through is not None and self._has_consistent_rows:
                yield from update_through(mark.through)

    def _note_published(self, refresh: Refresh) -> None:
        """Update the attributes that report its progress."""
        self.refreshes += 1
        if refresh.finished_before is not None:
            self.has_sorted = False
            self.dirty_since_ms = refresh.time_ms
            self.published_before = refresh.finished_before
        if not self.is_dirty:
            self.dirty_since_ms = None
            if not self.input.view_scans:  # the views that it reads may still be dirty
                self.published_before = refresh.offset + 1

    # --- checkpoints

    def state(self) -> State:
        """Return the state for a checkpoint. Its files never change, so it only refers to them."""
        return {
            "part": np.array(StoredPosition(self.schedule.unrefreshed_bytes, self.lineage), np.int64),
            "recipients": np.frombuffer(",".join(self.recipients).encode(), np.uint8),
            **({"homes": self.logical_partitions.as_array()} if self.logical_partitions else {}),
            **(self.alerts.state() if self.alerts else {}),
            **self._scan_cutoffs.state(),
            **with_prefix("epochs", self.input.state()),
            **with_prefix("nodes", self.dataflow.state() | self.expiry.state()),
            **with_prefix("epochs.outbox", self._outbox.state()),
            **(with_prefix("checksums", self._checksums.state()) if self._checksums else {}),
            **(with_prefix("input", self._receiver.state()) if self._place == SHUFFLE else {}),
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
        self._scan_cutoffs.restore(arrays)
        self.dataflow.restore(part_of("nodes", arrays))
        self.expiry.restore(part_of("nodes", arrays))
        self.input.restore(part_of("epochs", arrays))
        self._outbox.restore(part_of("epochs.outbox", arrays))
        if self._checksums is not None:
            self._checksums.restore(part_of("checksums", arrays))
        if self._place == SHUFFLE:
            self._receiver.restore(part_of("input", arrays))
