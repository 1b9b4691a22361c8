"""Runs the nodes of one partition epoch by epoch. Like them, it follows from the log alone, and knows nothing of Kafka.

The rows of a view without exchanges depend on one partition each. Its epochs are local: each mark ends one, named by its time.
That changes for good at the first barrier that names it, because a view that reads it needs the same cut in all partitions.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.dataflow.dataflow import TABLE, Dataflow, Refreshed, RefreshRequest
from fluvial.stream_apps.views.dataflow.graph import list_ancestors
from fluvial.stream_apps.views.epochs.alignment import Aligner, Barrier, Lane
from fluvial.stream_apps.views.epochs.horizons import Horizons
from fluvial.stream_apps.views.epochs.outbox import Outbox
from fluvial.stream_apps.views.epochs.recent import RecentChanges
from fluvial.stream_apps.views.messages.epoch_numbers import time_of
from fluvial.stream_apps.views.messages.marks import LOCAL_EPOCH, EpochMark
from fluvial.stream_apps.views.plan.costs import name_stored_rows
from fluvial.stream_apps.views.plan.expiry.first_steps import skip_maps
from fluvial.stream_apps.views.plan.nodes import SHUFFLE, SIGN, Exchange, Node, ViewScan
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.changes import REMOVED, numbers_of
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import StoredTable

_TABLE_LANE = (TABLE, 0)
# An exchange with barriers only. It brings a view's own epochs to the shuffle topic, if all rows get there in other views.
EPOCH_CHANNEL = -2
# A refresh adds at most one batch to the lane of a table, so with this number it catches up.
TABLE_BATCHES_PER_REFRESH = 2
# Fewer changes stay in the table's own arrays, which all views share. Storing a batch has a fixed cost for each view.
COLLECTED_ROWS = 1_000
# Once this part of the changes of a refresh are removals, the rows of a backlog wait for its end.
HELD_REMOVAL_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class EpochStep:
    """The outcome of a refresh.

    Attributes:
        refreshed: what to publish.
        barriers: the epochs that end after these changes, by the number of the exchange.
        finished_before: if the partition has finished an epoch, the offset before which that has all records.
        ends_purge: whether that epoch has had an erasure.
    """

    refreshed: Refreshed
    barriers: Mapping[int, int] = field(default_factory=dict)
    finished_before: int | None = None
    ends_purge: bool = False


@dataclass(frozen=True, slots=True)
class _Outlet:
    """The numbers of the nodes and of the channels on which the changes for an exchange depend."""

    nodes: frozenset[int]
    channels: frozenset[int]


class EpochFlow:
    """Decides which input the `Dataflow` gets, and when its output is published.

    Attributes:
        has_epochs: False for a view of 0.3 before its first barrier, which must repeat what 0.3 has published.
        is_local: whether its epochs are.
        left_out: the last epoch that this partition of a table could not cut out of its records.
        refreshes: how many it has had in this process.
        last_barrier: the last one that this partition of a table has read in this process.
    """

    def __init__(
        self, view: PlannedView, place: str, dataflow: Dataflow, workspace: Workspace, partitions: Mapping[str, int]
    ) -> None:
        """``partitions`` has the number of partitions of the view's topics."""
        self._dataflow = dataflow
        self._view = view
        self._workspace = workspace
        #: The table as of the last received change.
        self.table: StoredTable | None = None
        self.is_local = not view.has_barriers
        self._can_be_scanned = view.has_shared_shuffle
        self._is_shuffled = place == SHUFFLE
        senders = {TABLE: 1}
        self._table_channels = frozenset(senders)
        if self._is_shuffled:
            sources = {number: node.inputs[0].traits.place for number, node in _list_exchanges(view).items()}
            senders = {number: partitions[view.topics[source]] for number, source in sources.items()}
            self._table_channels = frozenset(number for number, source in sources.items() if source != SHUFFLE)
            if _needs_epoch_channel(view):
                senders[EPOCH_CHANNEL] = 1
                self._table_channels = frozenset([EPOCH_CHANNEL])
        self.view_scans = _list_view_scans(view, place)
        senders |= dict.fromkeys(self.view_scans, 1)
        self._channels = frozenset(senders)
        self._outlets = _find_outlets(view, place, self._table_channels)
        if _needs_epoch_channel(view) and place == min(view.tables) and dataflow.partition == 0:
            self._outlets[EPOCH_CHANNEL] = _Outlet(frozenset(), self._table_channels)
        self.horizons = Horizons(view, place, senders)
        self._aligner = Aligner(workspace, senders, frozenset(self.view_scans))
        self._recent = RecentChanges(workspace, sorted(view.fields_of(place)) if dataflow.reads_table else [])
        self._collected: list[pa.Table] = []
        self._outbox = Outbox(workspace, view)
        self._holds_output = view.has_transient_rows
        self._holds_updates = view.has_transient_rows and view.batches_backlogs
        self.has_epochs = view.begins_with_epochs
        self.left_out = 0
        self.refreshes = 0
        self.last_barrier: EpochMark | None = None
        # The exchanges that have got the barrier of the goal.
        self._ended: set[int] = set()
        # Whether the nodes have run since the last finished epoch.
        self._has_begun_epoch = False
        #: Until the end of its epoch, unpublished rows and alerts may have an erased id.
        self.has_purged = False
        #: Whether the present epoch has sorted a backlog in this process. Many of its files end with it.
        self.has_sorted = False

    @property
    def is_dirty(self) -> bool:
        """Whether anything is not published yet, or not followed by its barrier."""
        is_waiting = bool(self._collected or self._recent or self._aligner or self._outbox)
        return is_waiting or self.horizons.awaits_epoch or self._has_begun_epoch or self._dataflow.is_dirty

    @property
    def is_due(self) -> bool:
        """Whether a refresh brings an epoch closer to its end, without further input."""
        aligner = self._aligner
        if not self.has_epochs or aligner.newest <= aligner.finished:
            return False
        goal = self._choose_goal()
        ended = self._ended if goal == aligner.goal else ()
        awaited = [outlet.channels for number, outlet in self._outlets.items() if number not in ended]
        return any(aligner.find_reached(channels) >= goal for channels in (*awaited, self._channels))

    @property
    def newest_epoch(self) -> int:
        """The latest epoch of which it knows."""
        return max(self._aligner.newest, self.left_out)

    @property
    def is_in_epoch(self) -> bool:
        """Whether it has a barrier of an unfinished epoch."""
        return self._aligner.newest > self._aligner.finished

    @property
    def failed_epoch(self) -> int:
        """The last epoch that it cannot finish, because it or a scanned view has left that out."""
        aligner = self._aligner
        if self.view_scans and aligner.finished < aligner.newest < self._choose_goal():
            return self.newest_epoch
        return self.left_out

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
        """See `RecentChanges`."""
        return self._recent.awaited_ms

    def read_published(self, last_node: Node, max_bytes: int) -> Iterator[pa.Table] | None:
        """Return the rows that it has published; see `Dataflow.read_output`."""
        node = skip_maps(last_node)
        number = self._view.nodes.index(node)
        stores = self._dataflow.list_stores().get(number)
        if self._outbox or not stores or "output" not in (name_stored_rows(node) or ""):
            return None
        if stores[-1].size_bytes > max_bytes or max(self._dataflow.list_busy_nodes(), default=0) > number:
            return None
        return self._dataflow.read_output(None, lambda _: ())

    # --- input

    def begin_with(self, table: StoredTable) -> None:
        """See `Dataflow.begin_with`."""
        if self._dataflow.reads_table:
            self.table = table
            self._dataflow.begin_with(table)
        else:
            self._has_begun_epoch = True

    def receive_rows(self, changes: pa.Table, store_changes: Callable[[], Segment] | None = None) -> None:
        """Take changes of the table, with the offsets and times of their records; see `TableUpdate`."""
        if store_changes is not None:
            self._store_collected()
            self._keep_rows(changes, store_changes)
        elif len(changes):
            self._collected.append(changes)
        if sum(map(len, self._collected)) >= COLLECTED_ROWS:
            self._store_collected()

    def _store_collected(self) -> None:
        if not self._collected:
            return
        changes = pa.concat_tables(rows.select(self._recent.names) for rows in self._collected).combine_chunks()
        self._collected = []
        self._keep_rows(changes, None)

    def _keep_rows(self, changes: pa.Table, store_changes: Callable[[], Segment] | None) -> None:
        self._recent.note_arrived(changes)
        if self.has_epochs and (not self.is_local or self._is_blocked(_TABLE_LANE) or self._recent):
            self._recent.append(store_changes() if store_changes else changes)
            return
        self._recent.note_taken(changes)
        if store_changes and self._dataflow.projection.only_selects:
            self._dataflow.admit(TABLE, store_changes())
        else:
            self._dataflow.receive_rows(changes)

    def receive_erasure(self, removals: pa.Table) -> None:
        """Take the rows that were erased from the table."""
        self._store_collected()
        self._pass_rows(self._recent.take_all())
        if not self._dataflow.reads_table:
            self._has_begun_epoch = True
            return
        assert self.table is not None
        if len(removals):
            self.receive(_TABLE_LANE, serialize_rows(self._dataflow.projection.project_erasure(removals, self.table)))
        self.receive(_TABLE_LANE, pa.py_buffer(b""))

    def receive(self, lane: Lane, changes: pa.Buffer) -> None:
        """Take serialized changes. No bytes mean a purge."""
        # No refresh limits how much a scanned view passes on, so that is always admitted in portions.
        if lane[0] in self.view_scans or self._is_blocked(lane):
            self._aligner.append(lane, changes)
        elif changes.size:
            self._dataflow.admit(lane[0], Segment(self._workspace, changes, is_brief=True))
        else:
            self._dataflow.purge(lane[0])

    def _is_blocked(self, lane: Lane) -> bool:
        return self._aligner.is_blocked(lane) or (self.has_epochs and self._dataflow.is_backfilling)

    def receive_barrier(self, lane: Lane, epoch: int, offset: int) -> bool:
        """Take the barrier of a sender. Return whether it was the last one for which some nodes have waited."""
        self.has_epochs = True
        reached = self._aligner.find_reached(lane[:1])
        self._aligner.add_barrier(lane, Barrier(epoch, offset + 1))
        return self._aligner.find_reached(lane[:1]) > reached and self.is_due

    def receive_mark(self, mark: EpochMark) -> None:
        """Take a mark with the header of an epoch."""
        self._store_collected()
        self.has_epochs = True
        if self._is_shuffled:
            return
        if self.is_local and self._can_be_scanned and mark.epoch != LOCAL_EPOCH:
            self._end_local_epochs()
        if self.is_local:
            if not self.is_due:
                self._end_table_epoch(max(mark.time_ms, self.newest_epoch + 1), self._recent.take_all(), mark.offset)
        elif mark.epoch > self.newest_epoch:
            self.last_barrier = mark
            batches = self._recent.take_epoch(time_of(mark.epoch), mark.max_time_ms)
            if batches is None:
                self.left_out = mark.epoch
            else:
                self._end_table_epoch(mark.epoch, batches, mark.offset)

    def _end_local_epochs(self) -> None:
        self.is_local = False
        self._has_begun_epoch = True
        self.left_out = self.newest_epoch
        self._aligner.give_up()

    def _end_table_epoch(self, epoch: int, batches: Sequence[pa.Table], offset: int) -> None:
        self._pass_rows(batches)
        next_offset = self._recent.first_offset if self._recent else offset + 1
        self._aligner.add_barrier(_TABLE_LANE, Barrier(epoch, next_offset))
        self.horizons.end_table_epoch(epoch, next_offset)

    def _pass_rows(self, batches: Sequence[pa.Table]) -> None:
        if batches and not self._dataflow.reads_table:
            self._has_begun_epoch = True
        elif batches:
            inputs = pa.concat_tables(map(self._dataflow.projection.project, batches))
            self.receive(_TABLE_LANE, serialize_rows(inputs))

    # --- refreshes

    def refresh(self, *, is_backlog: bool) -> EpochStep:
        """Give the nodes a portion of the current epoch, and run them."""
        self._store_collected()
        self.refreshes += 1
        dataflow = self._dataflow
        if not self.has_epochs:
            return EpochStep(self._run_nodes(self._channels, is_backlog=is_backlog))
        if not self._is_shuffled:
            self._advance_table(is_backlog=is_backlog)
        is_due = self.is_due
        self._admit_portion()
        aligned = self._aligner.list_aligned()
        refreshed = Refreshed()
        if dataflow.is_dirty:
            self._has_begun_epoch = not self.is_local
            refreshed = self._run_nodes(aligned, is_backlog=is_backlog and not is_due)
            self.has_sorted |= dataflow.is_sorting
        barriers = self._end_exchanges(aligned) if is_due else {}
        is_aligned = is_due and aligned == self._channels
        is_exact = (is_aligned or self.is_local) and not dataflow.is_dirty
        if is_exact and not (is_backlog and not is_due and self._expects_replacement(refreshed.last_changes)):
            refreshed.last_changes = self._outbox.release(refreshed.last_changes)
        elif self._holds_output:
            self._outbox.hold(refreshed.last_changes)
            refreshed.last_changes = None
        if not is_aligned or not is_exact or self._outbox:
            return EpochStep(refreshed, barriers)
        self._has_begun_epoch = False
        self.has_sorted = False
        ends_purge = self.has_purged
        self.has_purged = False
        return EpochStep(refreshed, barriers, self._aligner.finish(), ends_purge)

    def _expects_replacement(self, changes: pa.Table | None) -> bool:
        """Return whether the rest of a backlog will probably replace many of the rows that could be published now."""
        if not self._holds_updates:
            return False
        if changes is None or self._outbox:
            return True
        return bool(np.count_nonzero(numbers_of(changes, SIGN) == REMOVED) >= HELD_REMOVAL_SHARE * len(changes))

    def _run_nodes(self, aligned: Set[int], *, is_backlog: bool) -> Refreshed:
        self.has_purged |= self._dataflow.has_pending_purge
        is_table_ahead = self.has_epochs and (bool(self._recent) or self._aligner.has_changes(_TABLE_LANE))
        request = RefreshRequest(is_backlog, self._channels - aligned, self.table, is_table_ahead, not self.has_epochs)
        return self._dataflow.refresh(request)

    def _advance_table(self, *, is_backlog: bool) -> None:
        if self._dataflow.needs_table:
            # After an erasure, a node reads the present table again. So it first needs all changes up to that.
            self.left_out = self.newest_epoch
            self._aligner.give_up()
            self._pass_rows(self._recent.take_all())
        elif is_backlog:
            self._pass_rows(self._recent.take_all() if self.is_local else self._recent.take_settled())

    def _choose_goal(self) -> int:
        aligner = self._aligner
        # Between two epochs, it skips to the newest. Its barriers make the other receivers follow; tables would never see them.
        can_skip = self._is_shuffled and aligner.goal == aligner.finished
        return aligner.find_goal(aligner.find_reached(self._table_channels) if can_skip else 0)

    def _admit_portion(self) -> None:
        aligner = self._aligner
        if aligner.newest > aligner.finished and (goal := self._choose_goal()) != aligner.goal:
            aligner.goal = goal
            self._ended = set()
            self._dataflow.set_clock(time_of(goal))
        if self._dataflow.is_backfilling:
            return
        admitted_bytes = 0
        table_batches = 0
        for channel, segment in aligner.take_admitted():
            if segment is None:
                self._dataflow.purge(channel)
            else:
                self._dataflow.admit(channel, segment)
            if channel == TABLE:  # the sizes of its batches depend on how the log was fetched
                table_batches += 1
            elif segment is not None:
                admitted_bytes += segment.size_bytes
            if table_batches >= TABLE_BATCHES_PER_REFRESH or admitted_bytes >= portions.BYTES_PER_REFRESH:
                break

    def _end_exchanges(self, aligned: Set[int]) -> dict[int, int]:
        """Return the barriers of the exchanges that have now got all changes of the goal."""
        busy_nodes = self._dataflow.list_busy_nodes()
        ending = [
            number
            for number, outlet in self._outlets.items()
            if number not in self._ended and outlet.channels <= aligned and outlet.nodes.isdisjoint(busy_nodes)
        ]
        self._ended.update(ending)
        return dict.fromkeys(ending, self._aligner.goal)

    # --- checkpoints

    def state(self) -> State:
        """Return its state and that of the nodes, for a checkpoint."""
        self._store_collected()
        return with_prefix("nodes", self._dataflow.state()) | with_prefix("epochs", self._own_state())

    def _own_state(self) -> State:
        return {
            "progress": np.array(
                [self.has_epochs, self._has_begun_epoch, self.left_out, *sorted(self._ended)], np.int64
            ),
            "flags": np.array([self.is_local, self.has_purged], np.int64),
            **with_prefix("lanes", self._aligner.state()),
            **with_prefix("recent", self._recent.state()),
            **with_prefix("outbox", self._outbox.state()),
            **with_prefix("horizons", self.horizons.state()),
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._dataflow.restore(part_of("nodes", arrays))
        arrays = part_of("epochs", arrays)
        if not arrays:  # a checkpoint of 0.3
            self.has_epochs = False
            return
        has_epochs, has_begun_epoch, self.left_out, *ended = arrays["progress"].tolist()
        self.has_epochs = bool(has_epochs)
        self._has_begun_epoch = bool(has_begun_epoch)
        self._ended = set(ended)
        if "flags" in arrays:
            self.is_local, self.has_purged = map(bool, arrays["flags"])
        self._aligner.restore(part_of("lanes", arrays))
        self._recent.restore(part_of("recent", arrays))
        self._outbox.restore(part_of("outbox", arrays))
        self.horizons.restore(part_of("horizons", arrays))


def _list_exchanges(view: PlannedView) -> dict[int, Exchange]:
    return {number: node for number, node in enumerate(view.nodes) if isinstance(node, Exchange)}


def _list_view_scans(view: PlannedView, place: str) -> dict[int, ViewScan]:
    nodes = enumerate(view.nodes)
    return {number: node for number, node in nodes if isinstance(node, ViewScan) and node.traits.place == place}


def _needs_epoch_channel(view: PlannedView) -> bool:
    senders = {node.inputs[0].traits.place for node in _list_exchanges(view).values()}
    return bool(_list_view_scans(view, SHUFFLE)) and senders <= {SHUFFLE}


def _find_outlets(view: PlannedView, place: str, table_channels: frozenset[int]) -> dict[int, _Outlet]:
    """Return the exchanges to which a place sends. Each waits for all tables, so that one refresh serves as many as possible."""
    exchanges = _list_exchanges(view)
    ancestors = dict(zip(view.nodes, list_ancestors(view), strict=True))
    sources = {number: node.inputs[0] for number, node in exchanges.items() if node.inputs[0].traits.place == place}
    return {
        number: _Outlet(
            ancestors[source],
            table_channels | ancestors[source].intersection([*exchanges, *_list_view_scans(view, place)]),
        )
        for number, source in sources.items()
    }
