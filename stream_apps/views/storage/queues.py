"""Changes that a node has received, but not applied yet.

A node takes them a portion at a time. Batches that have to wait become segments, which checkpoints include.
"""

from collections import deque

import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.changes import measure_rows
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays


class ChangeQueue:
    """A queue of batches with the columns ``names``. Most batches are taken at once; `spill` turns the others into segments."""

    def __init__(self, workspace: Workspace, names: list[str]) -> None:
        self._workspace = workspace
        self._names = names
        self._batches = deque[pa.Table | Segment]()

    def __len__(self) -> int:
        return len(self._batches)

    def append(self, changes: pa.Table | None) -> None:
        """Add the newest batch, unless it is empty."""
        if changes is not None and len(changes):
            self._batches.append(changes.select(self._names))

    def put_back(self, changes: pa.Table) -> None:
        """Add what remains of the batches that were taken last."""
        self._batches.appendleft(changes.select(self._names))

    def peek(self) -> pa.Table:
        """Return the oldest batch."""
        batch = self._batches[0]
        return batch.open(self._names) if isinstance(batch, Segment) else batch

    def take(self) -> pa.Table:
        """Remove the oldest batches, about a portion of them, and return their changes in order."""
        batches = []
        size = 0
        while self._batches and 2 * size < portions.BYTES_PER_REFRESH:
            batches.append(self.peek())
            self._batches.popleft()
            if self._batches:
                size += measure_rows(batches[-1])
        return pa.concat_tables(batches)

    def spill(self) -> None:
        """Turn the waiting batches into segments, which obey the limits of memory and disk. Call it after each refresh."""
        self._batches = deque(
            batch if isinstance(batch, Segment) else Segment(self._workspace, serialize_rows(batch), is_brief=True)
            for batch in self._batches
        )

    def state(self) -> State:
        """Return the segments, for a checkpoint."""
        return {str(number): batch.state() for number, batch in enumerate(self._batches)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._batches = deque(Segment.of_state(self._workspace, arrays[name]) for name in sorted(arrays, key=int))
