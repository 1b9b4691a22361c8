"""Feeds a view the rows that its table had when the view began, in portions.

All workers restore the same fork, from the view's first checkpoint. So its files may decide where a portion ends.
"""

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.storage.changes import measure_rows
from fluvial.stream_apps.views.storage.portions import can_grow
from fluvial.stream_apps.views.tables.projection import Projection
from fluvial.stream_apps.views.tables.stored import StoredTable


class Backfill:
    """Later changes must wait for its end, because they may remove rows that the view has not seen yet."""

    def __init__(self, fork: StoredTable, projection: Projection) -> None:
        self._fork = fork
        self._projection = projection
        self._next_part = 0

    @property
    def unread_parts(self) -> int:
        """How many parts of the fork are left."""
        return self._fork.count_parts() - self._next_part

    def take_portion(self) -> pa.Table | None:
        """Return the input of the next refresh."""
        inputs = []
        row_count = 0
        size = 0
        while self.unread_parts and can_grow(row_count, size):
            rows = self._read_part(self._next_part)
            self._next_part += 1
            if len(rows):
                inputs.append(self._projection.project(rows))
                row_count += len(rows)
                size += measure_rows(inputs[-1])
        return self._combine(pa.concat_tables(inputs)) if inputs else None

    def _read_part(self, number: int) -> pa.Table:
        return self._fork.read_part(number, self._projection.fields)

    def _combine(self, inputs: pa.Table) -> pa.Table:
        return self._projection.consolidate(inputs)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {
            "next_part": np.array([self._next_part], np.int64),
            **with_prefix("fork", self._fork.state()),
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        [self._next_part] = arrays["next_part"].tolist()
        self._fork.restore(part_of("fork", arrays))


class UnorderedBackfill(Backfill):
    """Leaves events in the order of their files, instead of sorting them by their arrival."""

    def _read_part(self, number: int) -> pa.Table:
        return self._fork.read_stored_part(number, self._projection.fields)

    def _combine(self, inputs: pa.Table) -> pa.Table:
        return inputs.combine_chunks()
