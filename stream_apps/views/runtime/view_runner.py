"""One part of a view in one partition: takes its input record by record, and refreshes where the log says so."""

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64, Column
from fluvial.storage.log.versions import MAX_OFFSET
from fluvial.stream_apps.checkpoints.snapshots import State, arrays_of, part_of, with_prefix
from fluvial.stream_apps.operators.batch import EVENT
from fluvial.stream_apps.operators.protocol import Arrays, Flow, OperatorContext
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, serialize_for_scan
from fluvial.stream_apps.views.epochs.flow import EpochFlow, EpochStep
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import (
    LOCAL_EPOCH,
    REFRESH_HEADER,
    AlertMark,
    EpochMark,
    read_memory_limit,
)
from fluvial.stream_apps.views.messages.shuffle import Receiver, Stream
from fluvial.stream_apps.views.plan.nodes import SHUFFLE
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.runtime.alerts import ViewAlerts
from fluvial.stream_apps.views.runtime.frozen_rows import drop_frozen
from fluvial.stream_apps.views.runtime.schedule import RefreshCause, RefreshSchedule, list_refreshes, sum_offsets
from fluvial.stream_apps.views.runtime.shuffle_checksums import ShuffleChecksums
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, open_table
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable

# The shares of its time that a partition spends on the statements of one part: while records keep arriving, and afterwards.
# So an expensive view is refreshed less often, and leaves the threads to the others.
BUSY_SHARE = 0.1
IDLE_SHARE = 0.5
_MAX_GENERATION = 1 << 62


@dataclass(frozen=True, slots=True)
class PartRefresh:
    """A refresh at a record. ``ended_epoch`` is the one that it has finished for the readers of the part, or 0.

    ``horizons`` has those of that epoch, or of the one whose barriers it sends, by table. ``checksums`` has those that
    these barriers carry, by exchange.
    """

    step: EpochStep
    offset: int
    time_ms: int
    ended_epoch: int
    horizons: Mapping[str, int]
    checksums: Mapping[int, Sequence[int]]


@dataclass(slots=True, eq=False)
class PartOutcome:
    """What a part has made of a batch.

    Attributes:
        refreshes: by the row of their record. Its offset is the version of the output, so a record causes at most one.
        repeated_records: how many shuffled records it had read before.
        erasures: see `Operator.erasures`.
        has_new_progress: False if the batch has at most added to the changes that wait for an epoch.
        recipients: the views that have added it to the output.
    """

    refreshes: dict[int, PartRefresh] = field(default_factory=dict)
    alerts: list[Mapping[str, Column]] = field(default_factory=list)
    repeated_records: int = 0
    erasures: int = 0
    has_new_progress: bool = False
    recipients: list[str] = field(default_factory=list)


class ViewPart:
    """Unless it has alerts, its state does not depend on which view runs it.

    Attributes:
        lineage: a checksum of its first rows, and of the offsets of its input and its refreshes.
        holders: the recipients that run it.
        published_before: while it is dirty, all that follows from the records before this offset is published.
        awaits_mark: whether this process has written a mark for it, at the time ``marked_at``, and has not read it yet.
        unrecorded_seconds: its CPU time, until one of its holders records it.
    """

    def __init__(
        self, view: PlannedView, place: str, context: OperatorContext, workspace: Workspace, table: StoredTable | None
    ) -> None:
        self.view = view
        self._place = place
        self._context = context
        self._workspace = workspace
        empty_table = None if table is None else open_table(table.declared, workspace, context.partition)
        self.dataflow = Dataflow(view, place, context.partition, workspace, empty_table)
        self.epochs = EpochFlow(view, place, self.dataflow, workspace, context.partitions)
        self.epochs.table = table
        self._receiver = Receiver()
        self._checksums = None
        if view.stored_function_names and SHUFFLE in view.topics:
            self._checksums = ShuffleChecksums(view, context.partitions)
        self.alerts = None
        if view.declared.alert and place == SHUFFLE:
            rebuild = context.deployment.rebuilds.get(view.name)
            self.alerts = ViewAlerts(view, context.generation, context.partition, rebuild)
        generations = range(context.generation, context.generation + 1)
        if view.has_shared_shuffle:
            generations = range(context.deployment.worker_generation, _MAX_GENERATION)
        self.schedule = RefreshSchedule(REFRESH_HEADER + view.name, generations)
        self.lineage = 0
        # The rest is in no checkpoint.
        self.holders: set[str] = set()
        self.published_before = 0
        self.dirty_since_ms: int | None = None
        self.awaits_mark = False
        self.marked_at = -math.inf
        self.unrecorded_seconds = 0.0
        self._statement_seconds = 0.0

    def copy(self) -> "ViewPart":
        """Return a part with the same state and files, which has no holder yet."""
        part = ViewPart(self.view, self._place, self._context, self._workspace, self.epochs.table)
        part.restore(arrays_of(self.state()))
        part.published_before = self.published_before
        part.dirty_since_ms = self.dirty_since_ms
        return part

    def begin_with(
        self, table: StoredTable, scanned_rows: Mapping[str, Sequence[pa.Table]], frozen: Mapping[str, Arrays]
    ) -> None:
        """Begin with the rows of the table, and with those that some of the scanned views have published before."""
        self.epochs.begin_with(table)
        digest = hashlib.blake2b(repr(table.history.to_json()).encode(), digest_size=7)
        if horizon_ms := table.history.horizon_ms:
            self.epochs.horizons.add_mark(-1, horizon_ms)
            self.dataflow.inherit(horizon_ms, frozen)
            digest.update(repr([step in frozen for step in self.dataflow.describe_frozen()]).encode())
        for page in (page for run in table.store.runs for page in run.pages):
            digest.update(page.statistics)
        for number, scan in self.epochs.view_scans.items():
            for rows in scanned_rows.get(scan.view_name, ()):
                stream = serialize_for_scan(scan, rows)
                digest.update(stream)
                self.epochs.receive((number, 0), stream)
        self.lineage = int.from_bytes(digest.digest())

    # --- batches

    def process_updates(
        self, flow: Flow, updates: Sequence[TableUpdate], scanned: Mapping[str, PartOutcome]
    ) -> PartOutcome:
        """Process a batch of a table. ``scanned`` has what the views that it scans have made of the same batch."""
        outcome = PartOutcome(has_new_progress=self.dirty_since_ms is None)
        for update in updates:
            self.epochs.table = update.table
            if update.changes is not None:
                self._extend_lineage(update.part.checksum)
                self.epochs.receive_rows(update.changes, update.store_changes)
            if update.erased is not None and update.part.erasure is not None:
                self.dataflow.erase_frozen(update.part.erasure, update.erased, update.table)
                self.epochs.receive_erasure(update.erased)
            record_row = update.part.last_record
            if update.before_expiry is not None:
                self.dataflow.freeze(update.before_expiry, update.part.horizon_ms, flow.report_progress)
                self.epochs.horizons.add_mark(int(flow.records.offset[record_row]), update.part.horizon_ms)
                outcome.has_new_progress = True
            trigger = RefreshCause.BARRIER if self._receive_scanned(scanned, record_row) else None
            self._note_dirty(flow, update.part.first_record)
            self._follow_cause(flow, record_row, update.part.refreshes.get(self.schedule, trigger), outcome)
        return outcome

    def process_shuffled(self, flow: Flow, rows: I64, scanned: Mapping[str, PartOutcome]) -> PartOutcome:
        """Like `process_updates`, for a batch of a shuffle topic in which some rows are its own."""
        batch = flow.batch
        outcome = PartOutcome()
        causes = {}
        streams = {}
        if len(rows) or not self.view.has_shared_shuffle or (batch.kind != EVENT).any():
            causes = list_refreshes(flow, self.schedule, rows if self.view.has_shared_shuffle else None)
            received, outcome.repeated_records = self._receiver.receive(batch.events, rows)
            offsets = batch.offset[[stream.row for stream in received]]
            streams = dict(zip(flow.records.offset.searchsorted(offsets).tolist(), received, strict=True))
            self._extend_lineage(sum_offsets(batch.offset[rows]))
        scanned_rows = (row for scan in self.epochs.view_scans.values() for row in scanned[scan.view_name].refreshes)
        for record_row in sorted({*causes, *streams, *scanned_rows}):
            outcome.has_new_progress = True
            is_triggered = self._receive_scanned(scanned, record_row)
            if record_row in streams:
                is_triggered |= self._receive_stream(streams[record_row], int(flow.records.offset[record_row]))
            self._note_dirty(flow, record_row)
            trigger = RefreshCause.BARRIER if is_triggered else None
            self._follow_cause(flow, record_row, causes.get(record_row, trigger), outcome)
        return outcome

    def _receive_stream(self, stream: Stream, offset: int) -> bool:
        """Return whether it is a barrier that makes a refresh due."""
        lane = (stream.exchange, stream.sender)
        if self._checksums is not None:
            self._checksums.check(stream)
        if stream.epoch is not None:
            self.epochs.horizons.add_barrier(lane, stream.epoch, stream.horizon_ms)
            return self.epochs.receive_barrier(lane, stream.epoch, offset)
        self.epochs.receive(lane, stream.content)
        return False

    def _receive_scanned(self, scanned: Mapping[str, PartOutcome], record_row: int) -> bool:
        """Take what the scanned views have published at a record. Return whether that makes a refresh due."""
        is_triggered = False
        for number, scan in self.epochs.view_scans.items():
            if (refresh := scanned[scan.view_name].refreshes.get(record_row)) is None:
                continue
            lane = (number, 0)
            step = refresh.step
            if step.refreshed.last_changes is not None:
                self.epochs.receive(lane, serialize_for_scan(scan, step.refreshed.last_changes))
            if step.ends_purge:
                self.epochs.receive(lane, pa.py_buffer(b""))
            if refresh.ended_epoch and step.finished_before is not None:
                self.epochs.horizons.add_horizons(lane, refresh.ended_epoch, refresh.horizons)
                is_triggered |= self.epochs.receive_barrier(lane, refresh.ended_epoch, step.finished_before - 1)
        return is_triggered

    def _extend_lineage(self, checksum: int) -> None:
        self.lineage = (self.lineage + checksum) % (1 << 63)

    def _note_dirty(self, flow: Flow, record_row: int) -> None:
        if self.dirty_since_ms is None and self.epochs.is_dirty:
            self.dirty_since_ms = int(flow.records.timestamp[record_row])

    def _follow_cause(self, flow: Flow, record_row: int, cause: RefreshCause | None, outcome: PartOutcome) -> None:
        if cause is None:
            return
        if cause is RefreshCause.MARK:
            self._follow_mark(flow, record_row, outcome)
        else:
            self._refresh(flow, record_row, outcome, is_backlog=cause is RefreshCause.BACKLOG)
        flow.report_progress()

    def _follow_mark(self, flow: Flow, record_row: int, outcome: PartOutcome) -> None:
        records = flow.records
        if (epoch_mark := EpochMark.read(records, record_row)) is not None:
            self.epochs.receive_mark(epoch_mark)
        if epoch_mark is None or epoch_mark.epoch == LOCAL_EPOCH:
            self.awaits_mark = False
        if memory_mb := read_memory_limit(records, record_row):
            self.dataflow.set_memory(memory_mb)
        self._refresh(flow, record_row, outcome, is_backlog=False)
        if self.alerts is None:
            return
        if (mark := AlertMark.read(records, record_row, self.view.name, self._context.generation)) is not None:
            self.alerts.apply_mark(mark)
            if mark.through is not None and not (self.epochs.has_epochs and self.epochs.is_dirty):
                self._update_alerts(outcome.refreshes[record_row], mark.through, outcome)

    def _update_alerts(self, refresh: PartRefresh, through: int, outcome: PartOutcome) -> None:
        if self.alerts is None:
            return
        if refresh.step.ends_purge:
            self.alerts.drop_vanished_rows()
        if not self.alerts.has_begun:
            self.alerts.defer_rows()
        elif alerts := self.alerts.update(through, refresh.offset, refresh.time_ms):
            outcome.alerts.append(alerts)

    def _refresh(self, flow: Flow, record_row: int, outcome: PartOutcome, *, is_backlog: bool) -> None:
        epochs = self.epochs
        offset = int(flow.records.offset[record_row])
        time_ms = int(flow.records.timestamp[record_row])
        self._extend_lineage(sum_offsets(np.array([~offset], np.int64)))
        started = self._workspace.cpu_seconds
        step = epochs.refresh(is_backlog=is_backlog)
        self._statement_seconds = self._workspace.cpu_seconds - started
        ended_epoch = 0 if step.finished_before is None or epochs.is_local else epochs.finished_epoch
        horizons = epochs.horizons.advance_to(max(step.barriers.values(), default=epochs.finished_epoch))
        if horizons and step.finished_before is not None:
            self.dataflow.expire(horizons, time_of(epochs.finished_epoch), self._context.plan.views)
        checksums = {}
        if self._checksums is not None:
            self._checksums.add_sent(step.refreshed.exchanged)
            checksums = {number: self._checksums.list_sent(number) for number in step.barriers}
        refresh = outcome.refreshes[record_row] = PartRefresh(step, offset, time_ms, ended_epoch, horizons, checksums)
        outcome.has_new_progress = True
        outcome.erasures += epochs.has_purged or step.ends_purge
        if self.alerts is not None and step.refreshed.last_changes is not None:
            self.alerts.observe(drop_frozen(self.view, step.refreshed.last_changes, self._context.deployment), offset)
        if step.finished_before is not None:
            self._update_alerts(refresh, MAX_OFFSET, outcome)
            self.dirty_since_ms = time_ms
            self.published_before = step.finished_before
        if not epochs.is_dirty:
            self.dirty_since_ms = None
            if not epochs.view_scans:  # these may still pass on what follows from earlier records
                self.published_before = offset + 1

    # --- marks

    @property
    def can_continue(self) -> bool:
        """Whether a refresh gets it further, without a new epoch."""
        return self.epochs.is_due or self.dataflow.is_behind or self.dataflow.needs_table

    @property
    def needs_memory_mark(self) -> bool:
        """Whether this worker's memory limit cannot wait for its next mark. Barriers may be those of other workers."""
        memory_mb = self._context.settings.view_memory_mb
        if not self.epochs.is_local:
            return memory_mb != self.dataflow.memory_mb
        return memory_mb > self.dataflow.memory_mb and self.dataflow.needs_memory

    @property
    def rest_seconds(self) -> float:
        """How far apart its refreshes should be, by the cost of the last."""
        is_busy = self.schedule.unrefreshed_bytes and self.epochs.is_dirty and not self.epochs.is_due
        return self._statement_seconds / (BUSY_SHARE if is_busy else IDLE_SHARE)

    # --- checkpoints

    def state(self) -> State:
        """Return the state. Its segments never change, so they are not copied."""
        return {
            "part": np.array([self.schedule.unrefreshed_bytes, self.lineage], np.int64),
            **(self.alerts.state() if self.alerts else {}),
            **self.epochs.state(),
            **(with_prefix("checksums", self._checksums.state()) if self._checksums else {}),
            **(with_prefix("input", self._receiver.state()) if self._place == SHUFFLE else {}),
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        if "part" in arrays:  # checkpoints of 0.3 lack it
            self.schedule.unrefreshed_bytes, self.lineage = arrays["part"].tolist()
        if self.alerts is not None:
            self.alerts.restore(arrays)
        self.epochs.restore(arrays)
        if self._checksums is not None:
            self._checksums.restore(part_of("checksums", arrays))
        if self._place == SHUFFLE:
            self._receiver.restore(part_of("input", arrays))
