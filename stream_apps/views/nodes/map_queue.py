"""Runs a `Map` within the limits of a statement: divides changes that exceed them, and leaves out a row that does so alone.

The ids of such rows are part of the state. So a removal is left out exactly if its addition was, also if a release with other
limits has added the row.
"""

from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.nodes.mapping import Mapper
from fluvial.stream_apps.views.plan.memory_meter import (
    DEFAULT_LIMITS,
    MAX_RESULT_ROWS,
    NO_LIMITS,
    LimitExceededError,
    Limits,
)
from fluvial.stream_apps.views.plan.nodes import ID, SIGN, Map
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

# A refresh ends after so much output, however few rows that is.
OUTPUT_BYTES = 32 << 20


class MapQueue:
    """One `Map` in one partition.

    Attributes:
        waiting: the changes that are left for the next refresh, the oldest first.
        oversized_ids: the rows of the input that are left out because they exceed a limit.
    """

    def __init__(self, node: Map, mapper: Mapper, workspace: Workspace) -> None:
        self._node = node
        self._workspace = workspace
        self._mapper = mapper
        self._columns = [ID, SIGN, *node.inputs[0].columns]
        self.waiting: list[Segment] = []
        self.oversized_ids: set[int] = set()

    def refresh(self, changes: pa.Table | None, failures: list[Failure]) -> pa.Table | None:
        """Take changes, and map the oldest ones until that has produced the rows of one refresh."""
        outputs = []
        if changes is not None and self.waiting:
            self.waiting.append(self._store(changes))
        elif changes is not None:
            outputs += self._map_or_split(changes.select(self._columns), failures)
        for _ in range(STATEMENTS_PER_REFRESH):
            if not self.waiting or sum(map(measure_rows, outputs)) > OUTPUT_BYTES:
                break
            rows = self.waiting[0].open(self._columns)
            if 2 * sum(map(len, outputs)) > _count_portion_rows(rows):
                break
            del self.waiting[0]
            outputs += self._map_or_split(rows, failures)
        return consolidate(pa.concat_tables(outputs)) if len(outputs) > 1 else next(iter(outputs), None)

    def map_again(self, parts: Iterable[pa.Table]) -> Iterator[pa.Table]:
        """Yield the output for rows that it has mapped before. Their failures were reported then."""
        for part in parts:
            rows = take_rows(part, ~np.isin(numbers_of(part, ID), list(self.oversized_ids)))
            try:
                yield self._mapper.repeat(rows, DEFAULT_LIMITS if len(rows) > 1 else NO_LIMITS)
            except LimitExceededError:
                yield from self.map_again(split_rows(rows))

    def _map_or_split(self, changes: pa.Table, failures: list[Failure]) -> list[pa.Table]:
        """Return the output, or none if the changes are left out, or now wait in parts at the front of the queue."""
        changes = self._drop_removals_of_oversized(changes)
        if not len(changes):
            return []
        limits = DEFAULT_LIMITS
        if self._node.multiplies:
            limits = Limits(result_rows=_count_portion_rows(changes) if len(changes) > 1 else MAX_RESULT_ROWS)
        try:
            return [self._mapper.apply(changes, failures, limits)]
        except LimitExceededError as error:
            reason = str(error)
        if len(changes) > 1:
            self.waiting[:0] = map(self._store, split_rows(changes))
            return []
        row_id = int(numbers_of(changes, ID)[0])
        if numbers_of(changes, SIGN)[0] == ADDED:
            self.oversized_ids.add(row_id)
            failures += self._mapper.describe_oversized(changes, reason)
            return []
        return [self._mapper.apply(changes, failures, NO_LIMITS)]

    def _drop_removals_of_oversized(self, changes: pa.Table) -> pa.Table:
        if not self.oversized_ids:
            return changes
        row_ids = numbers_of(changes, ID)
        is_dropped = np.isin(row_ids, list(self.oversized_ids)) & (numbers_of(changes, SIGN) != ADDED)
        self.oversized_ids -= set(row_ids[is_dropped].tolist())
        return take_rows(changes, ~is_dropped)

    def _store(self, changes: pa.Table) -> Segment:
        return Segment(self._workspace, serialize_rows(changes.select(self._columns)), is_brief=True)


def _count_portion_rows(changes: pa.Table) -> int:
    return count_portion_rows(measure_rows(changes) // len(changes))
