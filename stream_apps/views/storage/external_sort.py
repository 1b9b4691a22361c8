"""An external merge sort of changes: each batch becomes a sorted run on disk, and all runs are read once, in portions.

Each worker may cut its files differently, but the portions decide what is published, and must be the same everywhere. So a
portion ends at a key from a sample of the input, which depends only on the batches. `BacklogSorter` sorts a node's input with it.
"""

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.checkpoints.snapshots import State, part_of, with_prefix
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import portions
from fluvial.stream_apps.views.storage.changes import measure_each_row, numbers_of, with_columns
from fluvial.stream_apps.views.storage.runs import Key
from fluvial.stream_apps.views.storage.scans import LEAST_ID
from fluvial.stream_apps.views.storage.store import KEY_COLUMNS, READ_ONCE, Store
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

SAMPLES_PER_PORTION = 64
# The last portion may be larger, because a small rest would become a run of its own in each store.
LAST_PORTION_SCALE = 1.125
# A store sorts its rows by these two columns, and then by id. Here they hold the time and the scope of a change, in that order.
_PRIMARY_SORT = SCOPE
_SECONDARY_SORT = POSITION


class ExternalSort:
    """Sorts several inputs by the same keys: a time, a scope, and the id. All batches are added before a portion is taken.

    Attributes:
        added_bytes: the size of all batches. A narrow row counts as more than its size, which bounds the rows of a portion.
    """

    def __init__(self, workspace: Workspace, schemas: Sequence[pa.Schema]) -> None:
        self._schemas = schemas
        self.stores = [Store(workspace, _derive_schema(one), is_by_time=False, policy=READ_ONCE) for one in schemas]
        self.added_bytes = 0
        self._samples: I64 = np.zeros((0, 3), np.int64)
        # Where the next portion begins; empty for the first.
        self._next_key: Key = ()
        self.is_finished = False

    def add(self, side: int, changes: pa.Table, times: I64, scopes: I64) -> None:
        """Add a batch of changes, which must not be empty, to the input with the index ``side``."""
        changes = changes.select(self._schemas[side].names)
        self._add_samples(changes, times, scopes)
        renamed = changes.rename_columns([_name_stored(name) for name in changes.schema.names])
        store = self.stores[side]
        rows = with_columns(renamed, {_PRIMARY_SORT: times, _SECONDARY_SORT: scopes})
        store.write(rows.select(store.schema.names).cast(store.schema))

    def _add_samples(self, changes: pa.Table, times: I64, scopes: I64) -> None:
        sizes = np.maximum(measure_each_row(changes), portions.BYTES_PER_REFRESH // portions.ROWS_PER_REFRESH)
        ends = sizes.cumsum()
        sample_bytes = max(portions.BYTES_PER_REFRESH // SAMPLES_PER_PORTION, 1)
        rows = ends.searchsorted(np.arange(-self.added_bytes % sample_bytes, ends[-1], sample_bytes), "right")
        samples = np.column_stack([times[rows], scopes[rows], numbers_of(changes, ID)[rows]])
        self._samples = np.concatenate([self._samples, samples])
        self.added_bytes += int(ends[-1])

    def take_portion(self) -> list[pa.Table | None]:
        """Return the next net changes of each input."""
        if not self._next_key:
            self._samples = self._samples[np.lexsort(self._samples.T[::-1])]
        end = self._take_end()
        inputs = []
        for store, schema in zip(self.stores, self._schemas, strict=True):
            rows = store.consume_range((self._next_key or None, end or None))
            changes = rows.select([_name_stored(name) for name in schema.names]).rename_columns(schema.names)
            inputs.append(changes if len(changes) else None)
        self._next_key = end
        self.is_finished = not end
        return inputs

    def _take_end(self) -> Key:
        """Return the exclusive end of the next portion, or an empty key if it is the last portion.

        A portion ends between two scopes, unless a single scope fills it.
        """
        samples = self._samples
        if len(samples) <= LAST_PORTION_SCALE * SAMPLES_PER_PORTION:
            return ()
        time, scope, row_id = samples[SAMPLES_PER_PORTION].tolist()
        first_of_scope = int(((samples[:, 0] == time) & (samples[:, 1] == scope)).argmax())
        self._samples = samples[first_of_scope or SAMPLES_PER_PORTION :]
        return time, scope, LEAST_ID if first_of_scope else row_id

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {
            "added_bytes": np.array([self.added_bytes], np.int64),
            "samples": self._samples,
            "next_key": np.array(self._next_key, np.int64),
        }
        for side, store in enumerate(self.stores):
            state |= with_prefix(f"input{side}", store.state())
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        [self.added_bytes] = arrays["added_bytes"].tolist()
        self._samples = arrays["samples"].copy()
        self._next_key = tuple(arrays["next_key"].tolist())
        for side, store in enumerate(self.stores):
            store.restore(part_of(f"input{side}", arrays))


def _name_stored(column: str) -> str:
    """Return the name under which a column of an input is stored. Its own scope and position must not replace the sort keys."""
    return f"{column}_of_input" if column in (SCOPE, POSITION) else column


def _derive_schema(schema: pa.Schema) -> pa.Schema:
    keys = [pa.field(name, pa.int8() if name == SIGN else pa.int64()) for name in KEY_COLUMNS]
    values = [field.with_name(_name_stored(field.name)) for field in schema if field.name not in (ID, SIGN)]
    return pa.schema([*keys, *values])
