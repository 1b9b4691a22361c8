"""Runs a view whose plan has version 1 or 2, until it is rebuilt. All that 0.3 did differently is here.

A worker of 0.3 may have published rows beyond its last checkpoint, so the next worker must repeat them exactly. 0.3 had no
epochs, a shuffle topic for each view, and a copy of the table in each view. Version 2 differs only in that it begins with epochs.

Each class overrides the few methods in which such a view differs from `EpochInput`, `ViewRunner` or `ViewOperator`.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import arrays_of, part_of, with_prefix
from fluvial.stream_apps.plan.upgrade.released_plans import ReleasedPlan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.checkpoint import StoredLimits
from fluvial.stream_apps.views.dataflow.dataflow import RefreshRequest
from fluvial.stream_apps.views.epochs.input import EpochInput
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark
from fluvial.stream_apps.views.messages.marks import EpochMark, ErasureMark, read_erasure_marks
from fluvial.stream_apps.views.messages.shuffle import Routes, Sender, name_recipient, read_pieces
from fluvial.stream_apps.views.runtime.refreshes import Refresh
from fluvial.stream_apps.views.runtime.schedule import BatchSlice
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate
from fluvial.stream_apps.views.runtime.view_operator import StoredCounts, ViewOperator
from fluvial.stream_apps.views.runtime.view_runner import StoredPosition, ViewRunner
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.upgrade.private_copies import COPY, convert_copy
from fluvial.stream_apps.worker.operators.batch import EVENT
from fluvial.stream_apps.worker.operators.protocol import Arrays, Flow
from fluvial.stream_apps.worker.shared_state import SOURCE


class _Input(EpochInput):
    """An input that holds nothing back until its first mark or barrier with an epoch."""

    def __init__(self, view: PlannedView, *arguments: Any) -> None:
        super().__init__(view, *arguments)
        self.has_epochs = cast(ReleasedPlan, view).begins_with_epochs

    def receive_mark(self, mark: EpochMark) -> None:
        self._queue_collected()
        self.has_epochs = True
        super().receive_mark(mark)

    def receive_barrier(self, sender: Sender, epoch: int, offset: int) -> bool:
        self.has_epochs = True
        return super().receive_barrier(sender, epoch, offset)

    def _must_rows_wait(self) -> bool:
        return self.has_epochs and super()._must_rows_wait()

    def _is_blocked(self, sender: Sender) -> bool:
        return self.has_epochs and super()._is_blocked(sender)

    def _end_local_epochs(self) -> None:
        """Do nothing: no view scans this one."""

    def admit_portion(self, *, is_backlog: bool) -> bool:
        if self.has_epochs:
            return super().admit_portion(is_backlog=is_backlog)
        self._queue_collected()
        self.has_purged |= self._dataflow.has_pending_purge
        return False


class _Runner(ViewRunner):
    """A runner of one generation, which publishes at every refresh until it has epochs."""

    input_class = _Input
    counts_all_records = True
    can_be_shared = False

    @property
    def _has_consistent_rows(self) -> bool:
        return not self.input.has_epochs or not self.is_dirty

    def _list_mark_generations(self) -> range:
        return range(self._context.generation, self._context.generation + 1)

    def _compute(
        self, refresh: Refresh, table: StoredTable | None, report_progress: Callable[[], None], *, is_backlog: bool
    ) -> None:
        if self.input.has_epochs:
            super()._compute(refresh, table, report_progress, is_backlog=is_backlog)
            return
        self.input.admit_portion(is_backlog=is_backlog)
        request = RefreshRequest(
            is_backlog, table=table, splits_failed_subqueries=True, find_frontiers=self.find_frontiers
        )
        computed = self.dataflow.refresh(request)
        refresh.changes = computed.last_changes
        refresh.failures = computed.failures
        refresh.messages = self.exchanges.list_messages(computed, {}, 0)


class EarlyPlanOperator(ViewOperator):
    """A view that reads the checkpoints, shuffled records and erasure marks of 0.3."""

    runner_class = _Runner

    def route_records(self, flow: Flow) -> Routes:
        routes: Routes = defaultdict(list)
        generations = flow.batch.events.longs("generation").values
        for row, piece in read_pieces(flow):
            routes[name_recipient(self.view.name, generations[row]), self.view.name].append(piece)
        return routes

    def choose_table(self, flow: Flow) -> StoredTable | None:
        """Return the table to read. At an erasure that the table applies but this view ignores, the view gets its own copy."""
        mark_rows = flow.records.offset.searchsorted(flow.batch.offset[flow.batch.kind != EVENT])
        if any(map(self._ignores, read_erasure_marks(flow.records, mark_rows).values())):
            self.separate()
        return self.table

    def store_rows(self, flow: Flow, slices: Sequence[BatchSlice]) -> list[TableUpdate]:
        own_slices = [replace(one, erasure=None) if self._ignores(one.erasure) else one for one in slices]
        return super().store_rows(flow, own_slices)

    def _ignores(self, erasure: ErasureMark | DeletionMark | None) -> bool:
        """Return whether the view ignores an erasure. A view of 0.3 could only erase by the columns that it needed."""
        if not isinstance(erasure, ErasureMark) or erasure.is_for_all_views:
            return False
        table = self.view.tables[self._step.place]
        return table.new_names.get(erasure.column, erasure.column) not in self.view.fields_of(table.name)

    def restore(self, arrays: Arrays) -> None:
        """Add the arrays that a checkpoint of 0.3 lacks, and restore the result."""
        empty = arrays_of(self.runners[-1].state())
        added = {
            "part": np.array(StoredPosition(StoredCounts(*arrays["counts"]).unrefreshed_bytes, lineage=0)),
            "nodes.limits": np.array(StoredLimits(self._context.settings.view_memory_mb, 0)),
            "epochs.flags": empty["epochs.flags"],
        }
        if "epochs.progress" not in arrays:
            added |= with_prefix("epochs", part_of("epochs", empty))
        if self.table is not None and not self.shares and not part_of(SOURCE, arrays):
            with self._locating_errors():
                convert_copy(part_of(COPY, arrays), self.table, self.workspace)
            added |= with_prefix(SOURCE, self.table.state())
        super().restore({**added, **arrays})
