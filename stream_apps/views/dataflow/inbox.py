"""The input that the nodes of a view have not got yet.

`EpochInput` adds changes by channel, and the `Dataflow` takes them at a refresh. The rows that the table had when the view began
come first, in portions.
"""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, SIGN, Map, Node
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.nodes.runner import NodeRunner, RunnerStatus
from fluvial.stream_apps.views.storage.changes import concat_rows, consolidate, has_removals, measure_rows
from fluvial.stream_apps.views.storage.portions import can_grow
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.fold_input import NestingProjection, can_wait, open_projection
from fluvial.stream_apps.views.tables.projection import Projection
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.worker.operators.protocol import Arrays

# The channel on which the changes of the table arrive. The channel of an exchange or another view is the number of its node.
TABLE = -1


class Inbox:
    """Holds the changes since the last refresh by channel, and the backfill: the rows that the table had when the view began.

    Changes wait for the end of the backfill, because they may remove rows that the nodes have not seen yet. All workers
    restore the same fork of the table, from the view's first checkpoint. So its files may decide where a portion ends.
    """

    def __init__(
        self,
        view: PlannedView,
        place: str,
        runners: Mapping[int, NodeRunner],
        workspace: Workspace,
        table: StoredTable | None,
    ) -> None:
        self._view = view
        self._runners = runners
        self._workspace = workspace
        self._empty_table = table
        self._fold = view.fold_of(place)
        self.projection = Projection(()) if place == SHUFFLE else open_projection(view, place)
        self.changes: dict[int, list[Segment]] = {}
        self.backfill: StoredTable | None = None
        self._next_chunk = 0
        consolidating = {view.nodes[number] for number, runner in runners.items() if runner.traits.consolidates}
        # The nodes whose changes must be consolidated, because a reader needs their net effect.
        self._consolidated = {view.nodes[-1]}.union(*(node.inputs for node in view.nodes if node not in consolidating))
        # Each of these optimizations moves the ends of portions.
        self.reads_ahead = self._collects_events = self._reads_in_file_order = False
        if view.batches_backlogs and place != SHUFFLE:
            traits = [runner.traits for runner in runners.values() if runner.stores]
            self.reads_ahead = bool(traits) and all(one.is_aggregate for one in traits)
            self._collects_events = not view.tables[place].primary_key and not all(one.is_row_by_row for one in traits)
            self._reads_in_file_order = not any(one.needs_event_order for one in traits)

    def begin_with(self, table: StoredTable) -> None:
        """Make the rows of a table the first input. It must not have received anything."""
        self.backfill = table.fork()

    def receive_rows(self, changes: pa.Table) -> None:
        """Keep changes of the table for the next refresh."""
        if len(changes):
            self.admit(TABLE, Segment(self._workspace, serialize_rows(self.projection.project(changes)), is_brief=True))

    def admit(self, channel: int, segment: Segment) -> None:
        """Keep changes for the next refresh. They come from an exchange, from another view, or from the table's `projection`."""
        self.changes.setdefault(channel, []).append(segment)

    @property
    def has_table_rows(self) -> bool:
        """Whether any rows or changes of the table wait."""
        return self.backfill is not None or TABLE in self.changes

    def take_backfill_portion(self) -> dict[int, pa.Table]:
        """Return the next rows of the backfill under their channel. It ends with its last portion."""
        table = self.backfill
        assert table is not None
        read_chunk = table.read_stored_part if self._reads_in_file_order else table.read_part
        inputs = []
        row_count = 0
        size = 0
        while self._next_chunk < table.count_parts() and can_grow(row_count, size):
            rows = read_chunk(self._next_chunk, self.projection.fields)
            self._next_chunk += 1
            if len(rows):
                inputs.append(self.projection.project(rows))
                row_count += len(rows)
                size += measure_rows(inputs[-1])
        if self._next_chunk == table.count_parts():
            self.backfill = None
        if not inputs:
            return {}
        rows = pa.concat_tables(inputs)
        return {TABLE: rows.combine_chunks() if self._reads_in_file_order else self.projection.consolidate(rows)}

    def can_collect_more(self, status: RunnerStatus) -> bool:
        """Return whether a backlog should add changes of the table first. A view often reads only a few of their columns."""
        if TABLE not in self.changes:
            return False
        if isinstance(self.projection, NestingProjection):
            return can_wait(self._open_table_changes())
        if not self._collects_events or status.is_splitting or status.is_behind:
            return False
        changes = self._open_table_changes()
        return can_grow(len(changes), measure_rows(changes))

    def find_blocking_fold(self) -> Node | None:
        """Return the node that must apply its sorted events before it can take the removals that wait here, if any."""
        if self._fold is None or TABLE not in self.changes:
            return None
        is_sorting = self._runners[self._view.nodes.index(self._fold)].status.is_sorting
        return self._fold if is_sorting and has_removals(self._open_table_changes()) else None

    def take_changes(self) -> dict[int, pa.Table]:
        """Remove and return the changes of each channel."""
        arrived = {channel: self._read_channel(channel) for channel in self.changes}
        self.changes = {}
        return arrived

    def _open_table_changes(self) -> pa.Table:
        return concat_rows([segment.open().select(self.projection.names) for segment in self.changes[TABLE]])

    def _read_channel(self, channel: int) -> pa.Table:
        if channel == TABLE:
            return self.projection.consolidate(self._open_table_changes())
        if exchange := self._view.exchanges.get(channel):
            names = [ID, SIGN, *exchange.columns]
        else:
            names = [ID, SIGN, *self._view.nodes[channel].columns, *self._runners[channel].logical_partition_columns]
        changes = concat_rows([segment.open(names) for segment in self.changes[channel]])
        # A single message is as good as the output of a node.
        is_net_effect = len(self.changes[channel]) == 1 and self._view.uses_fast_paths
        if is_net_effect or self._view.nodes[channel] not in self._consolidated:
            return changes  # their order follows from the log, unlike the order of a table's changes
        return consolidate(changes)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {
            f"inbox.{channel}.{number}": segment.state()
            for channel, segments in self.changes.items()
            for number, segment in enumerate(segments)
        }
        if self.backfill is not None:
            state["backfill.next_part"] = np.array([self._next_chunk], np.int64)
            state |= with_prefix("backfill.fork", self.backfill.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        if "backfill.next_part" in arrays:
            assert self._empty_table is not None
            self._next_chunk = arrays["backfill.next_part"].item()
            self.backfill = self._empty_table.fork()
            self.backfill.restore(part_of("backfill.fork", arrays))
        for channel, number in sorted(tuple(map(int, name.split("."))) for name in part_of("inbox", arrays)):
            if channel == TABLE or not isinstance(self._view.nodes[channel], Map):  # a map restores its own queue
                self.admit(channel, Segment.of_state(self._workspace, arrays[f"inbox.{channel}.{number}"]))
