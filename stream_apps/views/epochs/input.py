"""Divides the input of a view into epochs. The result follows from the log alone, and this module knows nothing of Kafka.

Each `ViewRunner` has an `EpochInput`, which holds changes back, and admits them to the view's nodes (its `Dataflow`) one epoch at
a time, in bounded portions. The "goal" is the epoch on which the nodes work.

The rows of a view without exchanges depend on one partition each. Its epochs are local: each mark ends one, named by its time.
That changes for good at the first barrier that names the view, because a reader of it needs the same cut in all partitions.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.dataflow import Dataflow, list_ancestors
from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.epochs.alignment import Aligner, EpochEnd
from fluvial.stream_apps.views.epochs.horizons import Horizons
from fluvial.stream_apps.views.epochs.recent import RecentChanges, TakenBatch
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import LOCAL_EPOCH, EpochMark, ErasureMark
from fluvial.stream_apps.views.messages.shuffle import Changes, Purge, Sender
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.changes import concat_rows
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays

_TABLE_SENDER = Sender(TABLE)
# An exchange with barriers only. It brings a view's own epochs to the shuffle topic, if all rows get there in other views.
EPOCH_CHANNEL = -2
# A refresh adds at most one batch to the queue of a table, so with this number it catches up.
TABLE_BATCHES_PER_REFRESH = 2
# Fewer changes stay in the table's own arrays, which all views share. Storing a batch has a fixed cost for each view.
COLLECTED_ROWS = 1_000


class _StoredProgress(NamedTuple):
    """The flags and the skipped epoch of an `EpochInput`, which begin the array ``progress``. The ended exchanges follow."""

    has_epochs: int
    is_epoch_open: int
    skipped_epoch: int


class _StoredFlags(NamedTuple):
    """The flags of an `EpochInput`, stored as the array ``flags``."""

    is_local: int
    has_purged: int


@dataclass(frozen=True, slots=True)
class _Outlet:
    """The numbers of the nodes and of the channels on which the changes for an exchange depend."""

    nodes: frozenset[int]
    channels: frozenset[int]


class EpochInput:
    """Holds the input of a view in one partition, and admits it to the `Dataflow` one epoch at a time.

    Attributes:
        has_epochs: whether barriers hold input back. It is only false for plans of an earlier release.
        is_local: whether this partition ends epochs without waiting for other partitions.
        skipped_epoch: the last epoch that this partition of a table could not cut out of its records.
        last_barrier: the last barrier that this partition of a table has read in this process.
        has_purged: whether the open epoch has had an erasure. Until its end, unpublished rows and alerts may have that id.
    """

    has_epochs = True

    def __init__(
        self, view: PlannedView, place: str, dataflow: Dataflow, workspace: Workspace, partitions: Mapping[str, int]
    ) -> None:
        """``partitions`` has the number of partitions of the view's topics."""
        self._dataflow = dataflow
        self.is_local = not view.has_barriers
        self._workspace = workspace
        self._slot_bits = view.division.slot_bits
        self._is_shuffled = place == SHUFFLE
        senders = {TABLE: 1}
        self._table_channels = frozenset(senders)
        if self._is_shuffled:
            sources = {number: node.inputs[0].traits.place for number, node in view.exchanges.items()}
            senders = {number: partitions[view.topics[source]] for number, source in sources.items()}
            self._table_channels = frozenset(number for number, source in sources.items() if source != SHUFFLE)
            if _needs_epoch_channel(view):
                senders[EPOCH_CHANNEL] = 1
                self._table_channels = frozenset([EPOCH_CHANNEL])
        self.view_scans = _list_view_scans(view, place)
        senders |= dict.fromkeys(self.view_scans, 1)
        self._sender_counts = senders
        self.channels = frozenset(senders)
        self._outlets = _find_outlets(view, place, self._table_channels)
        if _needs_epoch_channel(view) and place == min(view.tables) and dataflow.partition == 0:
            self._outlets[EPOCH_CHANNEL] = _Outlet(frozenset(), self._table_channels)
        self.horizons = Horizons(view, place, senders)
        self._aligner = Aligner(workspace, senders, frozenset(self.view_scans))
        self._recent = RecentChanges(workspace, sorted(view.fields_of(place)) if dataflow.reads_table else [])
        self._collected: list[pa.Table] = []
        # The removals of replaced events, until `pass_replacements`.
        self._replaced: list[Segment] = []
        self.skipped_epoch = 0
        self.last_barrier: EpochMark | None = None
        self.has_purged = False
        # The exchanges that have got the barrier of the goal.
        self._ended: set[int] = set()
        # Whether the nodes have run since the last finished epoch.
        self._is_epoch_open = False

    @property
    def is_dirty(self) -> bool:
        """Whether any input is not processed yet, or not followed by its barrier."""
        is_waiting = bool(self._collected or self._replaced or self._recent or self._aligner)
        return is_waiting or self.horizons.awaits_epoch or self._is_epoch_open or self._dataflow.is_dirty

    @property
    def is_due(self) -> bool:
        """Whether a refresh brings an epoch closer to its end, without further input."""
        aligner = self._aligner
        if aligner.newest <= aligner.finished:
            return False
        # Choosing the goal looks at every sender, so it waits until some possible goal has all its barriers.
        earliest = max(aligner.goal, aligner.finished + 1)
        could_be_due = self._has_barriers_of(earliest) or self._has_barriers_of(earliest + 1)
        return could_be_due and self._has_barriers_of(self._choose_goal())

    def _has_barriers_of(self, goal: int) -> bool:
        """Return whether the view, or an exchange that has not ended, waits for no further barrier of an epoch."""
        aligner = self._aligner
        ended = self._ended if goal == aligner.goal else ()
        awaited = [outlet.channels for number, outlet in self._outlets.items() if number not in ended]
        return any(aligner.find_reached(channels) >= goal for channels in (*awaited, self.channels))

    @property
    def newest_epoch(self) -> int:
        """The latest epoch of which it knows."""
        return max(self._aligner.newest, self.skipped_epoch)

    @property
    def is_in_epoch(self) -> bool:
        """Whether it has a barrier of an unfinished epoch."""
        return self._aligner.newest > self._aligner.finished

    @property
    def failed_epoch(self) -> int:
        """The last epoch that it cannot finish, because it or a scanned view has skipped that."""
        aligner = self._aligner
        if self.view_scans and aligner.finished < aligner.newest < self._choose_goal():
            return self.newest_epoch
        return self.skipped_epoch

    @property
    def finished_epoch(self) -> int:
        """The last epoch that it has finished or given up."""
        return self._aligner.finished

    @property
    def newest_change_ms(self) -> int:
        """The latest broker time of a change of its table, as of the last refresh or checkpoint."""
        return self._recent.newest_ms

    @property
    def awaited_ms(self) -> int:
        """The broker time of a change for which the last epoch was too early, or 0. The next epoch should include it."""
        return self._recent.awaited_ms

    @property
    def is_table_ahead(self) -> bool:
        """Whether the table has changes that the nodes have not got."""
        return bool(self._recent) or self._aligner.has_changes(_TABLE_SENDER)

    def count_scanned_entries(self) -> int:
        """Return how many messages of the views that it reads wait for an epoch of its own."""
        return sum(self._aligner.count_entries(Sender(number)) for number in self.view_scans)

    # --- input

    def begin_with(self, table: StoredTable) -> None:
        """Give the nodes of a new view the stored rows of its table as their first input."""
        if self._dataflow.reads_table:
            self._dataflow.inbox.begin_with(table)
        else:
            self._is_epoch_open = True

    def continue_after(self, settled: Sequence["EpochInput"]) -> None:
        """Begin as if all senders had ended the last epoch of ``settled``: the inputs before a resize, with no work left."""
        epoch = max(one.finished_epoch for one in settled)
        self.has_epochs = True
        self.is_local = all(one.is_local for one in settled)
        self._aligner.begin_after(epoch)
        self.horizons.begin_with(settled[0].horizons.advance_to(epoch))

    def receive_rows(self, changes: pa.Table, store_changes: Callable[[], Segment] | None = None) -> None:
        """Take changes of the table, with the offsets and times of their records.

        If views share a large batch, ``store_changes`` returns the one segment that holds it for all of them.
        """
        if store_changes is not None:
            self._queue_collected()
            self._keep_rows(changes, store_changes)
        elif len(changes):
            self._collected.append(changes)
        if sum(map(len, self._collected)) >= COLLECTED_ROWS:
            self._queue_collected()
            self._recent.store_last()

    def _queue_collected(self) -> None:
        if not self._collected:
            return
        changes = concat_rows([rows.select(self._recent.names) for rows in self._collected]).combine_chunks()
        self._collected = []
        self._keep_rows(changes, None)

    def _keep_rows(self, changes: pa.Table, store_changes: Callable[[], Segment] | None) -> None:
        self._recent.note_arrived(changes)
        if self._must_rows_wait():
            self._recent.append(store_changes() if store_changes else changes)
            return
        self._recent.note_taken(changes)
        if store_changes and self._dataflow.inbox.projection.only_selects:
            self._dataflow.inbox.admit(TABLE, store_changes())
        else:
            self._dataflow.inbox.receive_rows(changes)

    def _must_rows_wait(self) -> bool:
        return not self.is_local or self._is_blocked(_TABLE_SENDER) or bool(self._recent)

    def receive_erasure(self, mark: ErasureMark, removals: pa.Table, table: StoredTable) -> None:
        """Take the rows that were erased from the table. A purge then removes their traces from all stores."""
        self._receive_removals(removals, table)
        if self._dataflow.reads_table:
            self.receive(_TABLE_SENDER, Purge(mark if mark.expiring_tables else None))

    def receive_deletion(self, removals: pa.Table, table: StoredTable, time_ms: int) -> None:
        """Take the events that a mark at the broker time ``time_ms`` has deleted. No earlier epoch may include the deletion."""
        self._receive_removals(removals, table)
        self._recent.note_bypassed(time_ms)

    def receive_replaced(self, removals: pa.Table) -> None:
        """Take the removals of the events that the last changes replace."""
        names = [name for name in self._recent.names if name in removals.schema.names]
        self._replaced.append(Segment(self._workspace, serialize_rows(removals.select(names)), is_brief=True))

    def pass_replacements(self, table: StoredTable) -> None:
        """Pass on the removals of replaced events with all waiting changes. Call it before each refresh, erasure and expiry.

        Removals wait because a fold (a windowed aggregate) needs the table for them, at an offset that is independent of how the
        log was fetched. No epoch and no portion divides a message, so no row is published with only half of a replacement.
        """
        if not self._replaced:
            return
        removals = concat_rows([segment.open() for segment in self._replaced]).sort_by(ID)
        self._replaced = []
        self._queue_collected()
        batches = self._recent.take_all()
        if not self._dataflow.reads_table:
            self._is_epoch_open = True
            return
        projection = self._dataflow.inbox.projection
        inputs = [*(projection.project(one.changes) for one in batches), projection.project_erasure(removals, table)]
        self.receive(_TABLE_SENDER, Changes(serialize_rows(concat_rows(inputs))))

    def _receive_removals(self, removals: pa.Table, table: StoredTable) -> None:
        self._queue_collected()
        self._pass_rows(self._recent.take_all())
        if not self._dataflow.reads_table:
            self._is_epoch_open = True
        elif len(removals):
            inputs = self._dataflow.inbox.projection.project_erasure(removals, table)
            self.receive(_TABLE_SENDER, Changes(serialize_rows(inputs)))

    def receive(self, sender: Sender, message: Changes | Purge) -> None:
        """Take a message. It waits if it follows a barrier."""
        entry = Segment(self._workspace, message.stream, is_brief=True) if isinstance(message, Changes) else message
        # No refresh limits how much a scanned view passes on, so that is always admitted in portions.
        if sender.channel in self.view_scans or self._is_blocked(sender):
            self._aligner.append(sender, entry)
        else:
            self._admit(sender, entry)

    def queue_changes(self, sender: Sender, stream: pa.Buffer) -> None:
        """Take changes that no log has. They are admitted in portions, and ahead of the next messages of their sender."""
        self._aligner.append(sender, Segment(self._workspace, stream, is_brief=True))

    def request_epoch(self) -> None:
        """Be dirty until the next epoch ends, even without changes."""
        self._is_epoch_open = True

    def _admit(self, sender: Sender, entry: Segment | Purge) -> None:
        dataflow = self._dataflow
        if isinstance(entry, Purge):
            dataflow.purge(sender.channel)
            dataflow.erasures.receive(sender, entry, self._sender_counts[sender.channel])
            return
        dataflow.inbox.admit(sender.channel, entry)
        for erasure in dataflow.erasures.pending:
            erasure.follow(sender, entry.open())

    def _is_blocked(self, sender: Sender) -> bool:
        return self._aligner.is_blocked(sender) or self._dataflow.is_backfilling

    def receive_barrier(self, sender: Sender, epoch: int, offset: int) -> bool:
        """Take the barrier of a sender. Return whether it was the last one for which some nodes have waited."""
        return self._aligner.add_barrier(sender, EpochEnd(epoch, offset + 1)) and self.is_due

    def receive_mark(self, mark: EpochMark) -> None:
        """Take a mark with the header of an epoch."""
        self._queue_collected()
        if self._is_shuffled:
            return
        if self.is_local and mark.epoch != LOCAL_EPOCH:
            self._end_local_epochs()
        if self.is_local:
            if not self.is_due:
                self._end_table_epoch(max(mark.time_ms, self.newest_epoch + 1), self._recent.take_all(), mark.offset)
        elif mark.epoch > self.newest_epoch:
            self.last_barrier = mark
            batches = self._recent.take_epoch(time_of(mark.epoch), mark.max_time_ms)
            if batches is None:
                self.skipped_epoch = mark.epoch
            else:
                self._end_table_epoch(mark.epoch, batches, mark.offset)

    def _end_local_epochs(self) -> None:
        self.is_local = False
        self._is_epoch_open = True
        self.skipped_epoch = self.newest_epoch
        self._aligner.give_up(self._aligner.newest)

    def _end_table_epoch(self, epoch: int, batches: Sequence[TakenBatch], offset: int) -> None:
        self._pass_rows(batches)
        next_offset = self._recent.first_offset >> self._slot_bits if self._recent else offset + 1
        self._aligner.add_barrier(_TABLE_SENDER, EpochEnd(epoch, next_offset))
        self.horizons.end_table_epoch(epoch, next_offset)

    def _pass_rows(self, batches: Sequence[TakenBatch]) -> None:
        inbox = self._dataflow.inbox
        if batches and not self._dataflow.reads_table:
            self._is_epoch_open = True
        elif self._can_admit_segments(batches):
            for changes, segment in batches:
                if segment is None:
                    inbox.receive_rows(changes)
                else:
                    inbox.admit(TABLE, segment)
        elif batches:
            inputs = concat_rows([inbox.projection.project(batch.changes) for batch in batches])
            self.receive(_TABLE_SENDER, Changes(serialize_rows(inputs)))

    def _can_admit_segments(self, batches: Sequence[TakenBatch]) -> bool:
        """Return whether large batches need no copy. Behind a barrier, they must wait as one, because messages are counted."""
        if not any(batch.segment is not None and not batch.segment.is_small for batch in batches):
            return False
        dataflow = self._dataflow
        return dataflow.inbox.projection.only_selects and not (
            dataflow.erasures.pending or self._is_blocked(_TABLE_SENDER)
        )

    # --- refreshes

    def admit_portion(self, *, is_backlog: bool) -> bool:
        """Give the nodes a portion of the current epoch, before they run. Return the value that `is_due` had before."""
        self._queue_collected()
        if not self._is_shuffled:
            self._advance_table(is_backlog=is_backlog)
        is_due = self.is_due
        self._admit_waiting()
        self.has_purged |= self._dataflow.has_pending_purge
        if self._dataflow.is_dirty:
            self._is_epoch_open = not self.is_local
        return is_due

    def list_open_channels(self) -> frozenset[int]:
        """Return the channels of which the nodes have not got all changes of the current epoch."""
        return self.channels - self._aligner.list_aligned()

    def finish_epoch(self) -> int:
        """Unblock the input of the next epoch. Return the offset before which the finished one has all records."""
        self._is_epoch_open = False
        self.has_purged = False
        return self._aligner.finish()

    def admit_everything(self) -> Iterator[None]:
        """Ignore all barriers, and yield until the nodes have processed all input. Only for a copy that publishes nothing."""
        self._queue_collected()
        self._pass_rows(self._recent.take_all())
        self._aligner.give_up(sys.maxsize)
        while self._aligner or self._dataflow.is_dirty:
            self._admit_waiting()
            yield

    def _advance_table(self, *, is_backlog: bool) -> None:
        if self._dataflow.needs_table:
            # After an erasure, a node reads the present table again. So it first needs all changes up to that.
            self.skipped_epoch = self.newest_epoch
            self._aligner.give_up(self._aligner.newest)
            self._pass_rows(self._recent.take_all())
        elif is_backlog:
            self._pass_rows(self._recent.take_all() if self.is_local else self._recent.take_settled())

    def _choose_goal(self) -> int:
        aligner = self._aligner
        # Between two epochs, it skips to the newest. Its barriers make the other receivers follow; tables would never see them.
        can_skip = self._is_shuffled and aligner.goal == aligner.finished
        return aligner.find_goal(aligner.find_reached(self._table_channels) if can_skip else 0)

    def _admit_waiting(self) -> None:
        aligner = self._aligner
        if aligner.newest > aligner.finished and (goal := self._choose_goal()) != aligner.goal:
            aligner.goal = goal
            self._ended = set()
            self._dataflow.set_clock(time_of(goal))
        if self._dataflow.is_backfilling:
            return
        admitted_bytes = 0
        table_batches = 0
        for sender, entry in aligner.take_admitted():
            self._admit(sender, entry)
            if sender.channel == TABLE:  # the sizes of its batches depend on how the log was fetched
                table_batches += 1
            elif isinstance(entry, Segment):
                admitted_bytes += entry.size_bytes
            if table_batches >= TABLE_BATCHES_PER_REFRESH or admitted_bytes >= portions.BYTES_PER_REFRESH:
                break

    def end_exchanges(self, open_channels: Set[int]) -> dict[int, int]:
        """End the goal in the exchanges that have now got all its changes. Return the epoch of each one's barrier."""
        busy_nodes = self._dataflow.list_busy_nodes()
        ending = [
            number
            for number, outlet in self._outlets.items()
            if number not in self._ended
            and outlet.channels.isdisjoint(open_channels)
            and outlet.nodes.isdisjoint(busy_nodes)
        ]
        self._ended.update(ending)
        return dict.fromkeys(ending, self._aligner.goal)

    # --- checkpoints

    def state(self) -> State:
        """Return the state, for a checkpoint. This may admit rows, so take the state of the nodes afterwards."""
        self._queue_collected()
        progress = _StoredProgress(self.has_epochs, self._is_epoch_open, self.skipped_epoch)
        return {
            "progress": np.array([*progress, *sorted(self._ended)], np.int64),
            "flags": np.array(_StoredFlags(self.is_local, self.has_purged), np.int64),
            **with_prefix("lanes", self._aligner.state()),
            **with_prefix("recent", self._recent.state()),
            **with_prefix("horizons", self.horizons.state()),
            **{f"replaced.{number}": segment.state() for number, segment in enumerate(self._replaced)},
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        fields, ended = np.split(arrays["progress"], [len(_StoredProgress._fields)])
        progress = _StoredProgress(*fields.tolist())
        self.has_epochs = bool(progress.has_epochs)
        self._is_epoch_open = bool(progress.is_epoch_open)
        self.skipped_epoch = progress.skipped_epoch
        self._ended = set(ended.tolist())
        self.is_local, self.has_purged = map(bool, _StoredFlags(*arrays["flags"]))
        self._aligner.restore(part_of("lanes", arrays))
        self._recent.restore(part_of("recent", arrays))
        self.horizons.restore(part_of("horizons", arrays))
        self._replaced = [Segment.of_state(self._workspace, state) for state in part_of("replaced", arrays).values()]


def _list_view_scans(view: PlannedView, place: str) -> dict[int, ViewScan]:
    nodes = enumerate(view.nodes)
    return {number: node for number, node in nodes if isinstance(node, ViewScan) and node.traits.place == place}


def _needs_epoch_channel(view: PlannedView) -> bool:
    senders = {node.inputs[0].traits.place for node in view.exchanges.values()}
    return bool(_list_view_scans(view, SHUFFLE)) and senders <= {SHUFFLE}


def _find_outlets(view: PlannedView, place: str, table_channels: frozenset[int]) -> dict[int, _Outlet]:
    """Return the exchanges to which a place sends. Each waits for all tables, so that one refresh serves as many as possible."""
    exchanges = view.exchanges
    ancestors = dict(zip(view.nodes, list_ancestors(view), strict=True))
    sources = {number: node.inputs[0] for number, node in exchanges.items() if node.inputs[0].traits.place == place}
    return {
        number: _Outlet(
            ancestors[source],
            table_channels | ancestors[source].intersection([*exchanges, *_list_view_scans(view, place)]),
        )
        for number, source in sources.items()
    }
