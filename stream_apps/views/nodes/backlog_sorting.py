"""Sorts a node's backlog by scope, if it has many keys.

In the order of the log, each batch would replace rows all over the node's state and output:

    a b c | a b c | a b c       9 lookups, 15 changes of the output, and 3 runs to merge
    a a a | b b b | c c c       3 lookups, 3 changes, and one run that grows at its end

So such input waits on disk until its epoch is complete. No row is published before that anyway. `factory` wraps the runner of
each node that `can_sort` in a `BacklogSorter`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Recompute
from fluvial.stream_apps.views.nodes.reach import is_near_in_time
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, RunnerStatus, RunnerWrapper
from fluvial.stream_apps.views.storage.changes import has_removals
from fluvial.stream_apps.views.storage.external_sort import ExternalSort
from fluvial.stream_apps.views.storage.hashing import positions_of, scopes_of
from fluvial.stream_apps.views.storage.pairs import PairIndex
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.fold_input import FoldProjection
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Sorting begins with a batch that has at least this many scopes with the same time.
MANY_SCOPES = 8_192
# It does not begin if the batch has more rows than this for each scope. Sorting them costs about as much as updating the scope.
MAX_ROWS_PER_SCOPE = 8
# A longer backlog is sorted and applied in pieces of this size.
MAX_SORTED_BYTES = 2 << 30
_LEAST_SCOPE = -(1 << 63)


def can_sort(node: Recompute, types: Mapping[str, str]) -> bool:
    """Return whether a node may gain from sorted input. One that reads a sliding range of times prefers the order of the log."""
    if not node.sorts_backlogs or not node.inputs:
        return False
    is_sliding = all(is_near_in_time(access, types) and access.position not in access.scope for access in node.accesses)
    return not is_sliding and all(access.scope for access in node.accesses)


class BacklogSorter(RunnerWrapper):
    """Sorts the input of a runner. Once a batch waits, all later ones do, so that the changes of a row keep their order."""

    _node: Recompute

    def __init__(self, inner: NodeRunner) -> None:
        super().__init__(inner)
        node = self._node
        for store in self.stores:
            store.expect_sorted_writes()
        # If the scopes include a time, rows are sorted by time first, so that each file of the node still covers few times.
        self._is_by_time = all(is_near_in_time(one, self._types) and one.position in one.scope for one in node.accesses)
        self._filling: ExternalSort | None = None
        self._draining: ExternalSort | None = None
        # The median scope of the last large batch of each input.
        self._median_scopes = np.full(len(node.inputs), _LEAST_SCOPE)

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        """Add the input to a sort on disk if it should wait, and give the inner runner the next sorted portion if one is due.

        New changes go into `_filling`. When no more can follow or that sort is full, it becomes `_draining`, which is read a
        portion at a time.
        """
        if not self._has_changes and not (self._is_worth_sorting(inputs) and context.can_wait(self._node)):
            return super().refresh(inputs, context)
        self._add(inputs)
        is_full = self._filling is not None and self._filling.added_bytes >= MAX_SORTED_BYTES
        if self._draining is None and (is_full or not context.can_wait(self._node)):
            self._draining = self._filling
            self._filling = None
        portion: Inputs = [None] * len(inputs)
        if self._draining is not None and not self._inner.status.is_behind:
            portion = self._draining.take_portion()
            if self._draining.is_finished:
                self._draining = None
        if self._has_changes:
            context = replace(context, read_input=lambda _: None)
        # Waiting would add nothing to the scopes of a portion.
        return super().refresh(portion, replace(context, is_backlog=False))

    @property
    def _has_changes(self) -> bool:
        return self._filling is not None or self._draining is not None

    @property
    def status(self) -> RunnerStatus:
        status = self._inner.status
        if not self._has_changes:
            return status
        return status._replace(is_dirty=True, is_sorting=True, is_behind=status.is_behind or self._draining is not None)

    def list_stores(self) -> Sequence[Store]:
        sorts = [sort for sort in (self._filling, self._draining) if sort is not None]
        return [*self.stores, *(store for sort in sorts for store in sort.stores)]

    def _is_worth_sorting(self, inputs: Inputs) -> bool:
        """Return whether some changes should wait, if more will follow."""
        sides = (side for side, changes in enumerate(inputs) if changes is not None and len(changes) >= MANY_SCOPES)
        return any(self._node.sorts_few_scopes or self._has_scattered_scopes(side, inputs[side]) for side in sides)

    def _has_scattered_scopes(self, side: int, changes: pa.Table) -> bool:
        """Return whether a batch has many scopes with few rows each, and does not continue the order of the batches before."""
        # The first rows are enough to tell that most batches have few scopes.
        times, scopes = self._find_keys(side, changes[: 2 * MANY_SCOPES])
        if 2 * len(PairIndex(scopes, times).first_rows) < MANY_SCOPES:
            return False
        times, scopes = self._find_keys(side, changes)
        first_rows = PairIndex(scopes, times).first_rows
        scope_count = np.unique(times[first_rows], return_counts=True)[1].max()
        if scope_count < MANY_SCOPES or scope_count * MAX_ROWS_PER_SCOPE < len(changes):
            return False
        return not self._keep_ascending(side, np.sort(scopes[first_rows]))

    def _keep_ascending(self, side: int, scopes: I64) -> bool:
        """Return whether batches arrive about in order: their keys are counters, or an earlier node has sorted them."""
        has_advanced = bool(scopes[len(scopes) // 10] > self._median_scopes[side])
        self._median_scopes[side] = scopes[len(scopes) // 2]
        if self._node.accesses[side].leading is not None:
            return has_advanced
        # Unsorted hashes span the whole range. The sides of a join would not advance together.
        is_narrow = int(scopes[-1]) - int(scopes[0]) < 0.9 * (1 << 64)
        return has_advanced and is_narrow and len(self._node.inputs) == 1

    def forget_keys(self) -> None:
        """Forget the scopes of earlier batches, because the scope of an integer key can be that key itself."""
        self._median_scopes[:] = _LEAST_SCOPE

    def _add(self, inputs: Inputs) -> None:
        """Add changes to the sort that is being filled."""
        for side, changes in enumerate(inputs):
            if changes is not None:
                self._filling = self._filling or self._open_sort()
                self._filling.add(side, changes, *self._find_keys(side, changes))

    def _open_sort(self) -> ExternalSort:
        schemas = [self._workspace.schema_of([ID, SIGN, *one.columns], self._types) for one in self._node.inputs]
        return ExternalSort(self._workspace, schemas)

    def _find_keys(self, side: int, changes: pa.Table) -> tuple[I64, I64]:
        """Return the time by which each change is sorted first, or zero, and its scope."""
        access = self._node.accesses[side]
        times = positions_of(changes, access) if self._is_by_time else np.zeros(len(changes), np.int64)
        return times, scopes_of(changes, access)

    def state(self) -> State:
        state = super().state()
        if (self._median_scopes > _LEAST_SCOPE).any():
            state["sorter.median_scopes"] = self._median_scopes.copy()
        if self._filling is not None:
            state |= with_prefix("sorter.filling", self._filling.state())
        if self._draining is not None:
            state |= with_prefix("sorter.draining", self._draining.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        super().restore(arrays)
        self._median_scopes[:] = arrays.get("sorter.median_scopes", _LEAST_SCOPE)
        self._filling = self._restore_sort(part_of("sorter.filling", arrays))
        self._draining = self._restore_sort(part_of("sorter.draining", arrays))

    def _restore_sort(self, arrays: Arrays) -> ExternalSort | None:
        if not arrays:
            return None
        sort = self._open_sort()
        sort.restore(arrays)
        return sort


class FoldSorter(BacklogSorter):
    """Sorts the events for a `Fold`. It cannot take removals, which cancel all earlier events of their groups."""

    def __init__(self, inner: NodeRunner, projection: FoldProjection) -> None:
        super().__init__(inner)
        self._projection = projection

    def _is_worth_sorting(self, inputs: Inputs) -> bool:
        [events] = inputs
        return events is not None and not has_removals(events) and super()._is_worth_sorting(inputs)

    def _open_sort(self) -> ExternalSort:
        return ExternalSort(self._workspace, [self._projection.derive_schema(self._workspace)])

    def _find_keys(self, side: int, changes: pa.Table) -> tuple[I64, I64]:
        return super()._find_keys(side, self._projection.select_groups(changes))
