"""Runs a `Map` within the limits of a statement: divides changes that exceed them, and leaves out a row that does so alone.

`Mapper` evaluates the expressions. The ids of the rows that are left out are part of the state. So a removal is left out exactly
if its addition was, even if a release with other limits has added the row.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of
from fluvial.stream_apps.plan.views.memory_meter import (
    DEFAULT_LIMITS,
    MAX_RESULT_ROWS,
    NO_LIMITS,
    LimitExceededError,
    StatementLimits,
)
from fluvial.stream_apps.plan.views.nodes import ID, SIGN, Map
from fluvial.stream_apps.views.nodes.logical_partitions import NodeLogicalPartitions
from fluvial.stream_apps.views.nodes.mapping import Mapper
from fluvial.stream_apps.views.nodes.runner import Inputs, NodeRunner, RefreshContext, Rows, RunnerStatus, RunnerTraits
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    Failure,
    consolidate,
    measure_rows,
    numbers_of,
    split_rows,
    take_rows,
)
from fluvial.stream_apps.views.storage.portions import STATEMENTS_PER_REFRESH, count_portion_rows
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# A refresh ends after this much output, however few rows that is.
OUTPUT_BYTES = 32 << 20


class MapRunner(NodeRunner):
    """Maps changes in their order. The changes that exceed the limits of one refresh wait for the next."""

    _node: Map
    traits = RunnerTraits(is_row_by_row=True, tracks_oversized=True)

    def __init__(
        self, node: Map, types: Mapping[str, str], workspace: Workspace, logical_partitions: NodeLogicalPartitions
    ) -> None:
        super().__init__(node, types, workspace, logical_partitions)
        self._mapper = Mapper(replace(node, columns=(*node.columns, *logical_partitions.columns)), types, workspace)
        self._columns = [ID, SIGN, *node.inputs[0].columns, *logical_partitions.columns]
        self._waiting: list[Segment] = []
        self._oversized_ids: set[int] = set()

    def refresh(self, inputs: Inputs, context: RefreshContext) -> pa.Table | None:
        [changes] = inputs
        outputs = []
        if changes is not None and self._waiting:
            self._waiting.append(self._spill(changes))
        elif changes is not None:
            outputs += self._map_or_split(changes.select(self._columns), context.failures)
        for _ in range(STATEMENTS_PER_REFRESH):
            if not self._waiting or sum(map(measure_rows, outputs)) > OUTPUT_BYTES:
                break
            rows = self._waiting[0].open(self._columns)
            if 2 * sum(map(len, outputs)) > _count_portion_rows(rows):
                break
            del self._waiting[0]
            outputs += self._map_or_split(rows, context.failures)
        return consolidate(pa.concat_tables(outputs)) if len(outputs) > 1 else next(iter(outputs), None)

    @property
    def status(self) -> RunnerStatus:
        is_splitting = bool(self._waiting)
        return RunnerStatus(is_dirty=is_splitting, is_splitting=is_splitting, oversized=len(self._oversized_ids))

    def read_output(self, inputs: Sequence[Rows]) -> Rows:
        for portion in inputs[0]:
            rows = take_rows(portion, ~np.isin(numbers_of(portion, ID), list(self._oversized_ids)))
            try:
                yield self._repeat(rows, DEFAULT_LIMITS if len(rows) > 1 else NO_LIMITS)
            except LimitExceededError:
                yield from self.read_output([iter(split_rows(rows))])

    def _apply(self, changes: pa.Table, failures: list[Failure], limits: StatementLimits) -> pa.Table:
        return self._mapper.apply(changes, failures, limits)

    def _repeat(self, rows: pa.Table, limits: StatementLimits) -> pa.Table:
        """Return the output of rows that were added before. Their failures were reported then, and are ignored now."""
        return self._apply(rows, [], limits)

    def _map_or_split(self, changes: pa.Table, failures: list[Failure]) -> list[pa.Table]:
        """Return the output as a list. It is empty if the changes are left out, or were split and put first in the queue."""
        changes = self._drop_removals_of_oversized(changes)
        if not len(changes):
            return []
        limits = DEFAULT_LIMITS
        if self._node.multiplies:
            limits = StatementLimits(result_rows=_count_portion_rows(changes) if len(changes) > 1 else MAX_RESULT_ROWS)
        try:
            return [self._apply(changes, failures, limits)]
        except LimitExceededError as error:
            reason = str(error)
        if len(changes) > 1:
            self._waiting[:0] = map(self._spill, split_rows(changes))
            return []
        row_id = int(numbers_of(changes, ID)[0])
        if numbers_of(changes, SIGN)[0] == ADDED:
            self._oversized_ids.add(row_id)
            failures += self._mapper.describe_oversized(changes, reason)
            return []
        return [self._apply(changes, failures, NO_LIMITS)]

    def _drop_removals_of_oversized(self, changes: pa.Table) -> pa.Table:
        if not self._oversized_ids:
            return changes
        row_ids = numbers_of(changes, ID)
        is_dropped = np.isin(row_ids, list(self._oversized_ids)) & (numbers_of(changes, SIGN) != ADDED)
        self._oversized_ids -= set(row_ids[is_dropped].tolist())
        return take_rows(changes, ~is_dropped)

    def _spill(self, changes: pa.Table) -> Segment:
        return Segment(self._workspace, serialize_rows(changes.select(self._columns)), is_brief=True)

    def state(self) -> State:
        state: State = {f"inbox.{number}": segment.state() for number, segment in enumerate(self._waiting)}
        if self._oversized_ids:
            state["oversized_rows"] = np.array(sorted(self._oversized_ids), np.int64)
        return state

    def restore(self, arrays: Arrays) -> None:
        waiting = part_of("inbox", arrays)
        self._waiting = [Segment.of_state(self._workspace, waiting[name]) for name in sorted(waiting, key=int)]
        self._oversized_ids = set(map(int, arrays.get("oversized_rows", ())))


def _count_portion_rows(changes: pa.Table) -> int:
    return count_portion_rows(measure_rows(changes) // len(changes))
