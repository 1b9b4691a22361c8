"""Feeds a view the rows that its table had when the view began, a portion at each refresh.

All workers restore the same fork, from the view's first checkpoint. So its files may decide where a portion ends.
"""

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.nodes import portions
from fluvial.stream_apps.views.storage.changes import measure_rows
from fluvial.stream_apps.views.storage.queues import ChangeQueue
from fluvial.stream_apps.views.tables.projection import Projection
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.workspace import Workspace


class Backfill:
    """Later changes wait behind the fork, because they may remove rows that the view has not seen yet."""

    def __init__(self, fork: StoredTable, projection: Projection, workspace: Workspace) -> None:
        self._fork = fork
        self._projection = projection
        self._next_part = 0
        self._later_changes = ChangeQueue(workspace, projection.names)

    @property
    def unread_parts(self) -> int:
        """How many parts of the fork are left."""
        return self._fork.count_parts() - self._next_part

    @property
    def is_done(self) -> bool:
        """Whether the view has got all that the table has."""
        return not self.unread_parts and not self._later_changes

    def take_portion(self, new_changes: pa.Table | None) -> pa.Table | None:
        """Queue the changes since the last refresh, and return the input of this one."""
        self._later_changes.append(new_changes)
        inputs = self._read_parts()
        if not inputs and self._later_changes:
            inputs = [self._later_changes.take(self._projection.measure)]
            if self._later_changes:  # more than arrives meanwhile, or a backlog would never let it end
                inputs.append(self._later_changes.take(self._projection.measure))
        self._later_changes.spill()
        return self._projection.consolidate(pa.concat_tables(inputs)) if inputs else None

    def _read_parts(self) -> list[pa.Table]:
        inputs = []
        row_count = 0
        size = 0
        while self.unread_parts and 2 * row_count < portions.ROWS_PER_REFRESH and 2 * size < portions.BYTES_PER_REFRESH:
            rows = self._fork.read_part(self._next_part)
            self._next_part += 1
            if len(rows):
                inputs.append(self._projection.project(rows))
                row_count += len(rows)
                size += measure_rows(inputs[-1])
        return inputs

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        return {
            "next_part": np.array([self._next_part], np.int64),
            **with_prefix("fork", self._fork.state()),
            **with_prefix("later", self._later_changes.state()),
        }

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        [self._next_part] = arrays["next_part"].tolist()
        self._fork.restore(part_of("fork", arrays))
        self._later_changes.restore(part_of("later", arrays))
