"""Holds the changes of a view until their epoch is finished. Rows that come and go meanwhile are never published.

`ViewRunner` adds the output of its last node. The changes wait in a store, and leave in portions of a bounded size. While one
epoch's changes are leaving, new ones are held in a second store.
"""

from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import drop_unchanged, numbers_of, with_columns
from fluvial.stream_apps.views.storage.hashing import hash_rows
from fluvial.stream_apps.views.storage.portions import count_portion_rows
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.scans import LEAST_ID
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, READ_ONCE, MergePolicy, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Each portion reads a page of every run, and a small cache should hold all of these.
_RARE_MERGES = replace(READ_ONCE, large_merge_factor=24)
# The stored removals are those of published rows, so no merge would get rid of them.
_USUAL_MERGES = MergePolicy(max_removed_share=1.0)
_ALL_ROWS = Regions.of_scopes(np.zeros(1, np.int64))


class OutputBuffer:
    """Holds the output of a view until it may be published. The output of a large epoch waits on disk, and leaves in portions.

    Changes leave in the order of their row ids. If the view's published ids follow from a key (`id_key`), they are first ordered
    by that key: the nodes may give the row of a key another id, and the old row's removal must not follow the new row's addition.
    """

    def __init__(
        self, workspace: Workspace, view: PlannedView, logical_partition_columns: tuple[str, ...] = ()
    ) -> None:
        columns = (*view.nodes[-1].columns, *logical_partition_columns)
        self._key = None if view.id_key is None else view.nodes[-1].traits.key
        self._names = [ID, SIGN, *columns]
        schema = workspace.schema_of([*KEY_COLUMNS, *columns], view.types)
        policy = _RARE_MERGES if view.uses_fast_paths else _USUAL_MERGES  # the runs decide where portions end
        self._new_store = partial(Store, workspace, schema, is_by_time=False, policy=policy)
        self._held = self._new_store()
        self._leaving = self._new_store()
        self._next_key: Key = ()

    def __bool__(self) -> bool:
        return bool(self._held.runs or self._leaving.runs)

    def hold(self, changes: pa.Table | None) -> None:
        """Keep changes that may not be published yet, because the rows after them may be those of no complete epoch."""
        if changes is not None:
            zeros = np.zeros(len(changes), np.int64)
            positions = (
                zeros if self._key is None else hash_rows(changes, self._key) >> 3
            )  # within the range of positions
            rows = with_columns(changes, {SCOPE: zeros, POSITION: positions})
            self._held.write(rows.select(self._held.schema.names).cast(self._held.schema))

    def release(self, changes: pa.Table | None) -> pa.Table | None:
        """Add the last changes of an epoch, and return the next ones to publish. Call it until the outbox is empty."""
        if not self:
            return changes
        self.hold(changes)
        if not self._leaving.runs:
            self._leaving, self._held = self._held, self._leaving
        count = max(count_portion_rows(self._leaving.row_bytes), 2)
        portion, self._next_key = self._leaving.read_page(_ALL_ROWS, self._next_key, count)
        if not self._next_key:
            self._leaving = self._new_store()
        else:
            portion = self._leave_split_update(portion)
        portion = drop_unchanged(portion.select(self._names))
        return portion if len(portion) else None

    def _leave_split_update(self, portion: pa.Table) -> pa.Table:
        """If a portion ends between the halves of an update, leave both to the next one."""
        scope, position, row_id = self._next_key
        positions = numbers_of(portion, POSITION)
        if positions[0] < position:
            self._next_key = (scope, position, LEAST_ID)
            return portion[: np.searchsorted(positions, position)]
        return portion[:-1] if numbers_of(portion, ID)[-1] == row_id else portion

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state = with_prefix("held", self._held.state()) | with_prefix("leaving", self._leaving.state())
        return state | ({"next_key": np.array(self._next_key, np.int64)} if self._next_key else {})

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._held.restore(part_of("held", arrays))
        self._leaving.restore(part_of("leaving", arrays))
        self._next_key = tuple(map(int, arrays.get("next_key", ())))
