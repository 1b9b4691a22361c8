"""Sorts and merges the changes that a store writes. Small batches stay serialized, so that `flat_rows` can process them.

To consolidate changes is to sort them, and to drop each addition that a removal cancels. `flat_rows` has compiled loops for rows
with only simple types.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.flat_rows import FlatRows, flatten_table
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.storage.changes import (
    REMOVED,
    consolidate,
    find_changed,
    find_versions,
    keys_of,
    numbers_of,
    take_rows,
    with_sign,
)
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.kernels import Keys, gather_keys, sort_net_changes
from fluvial.stream_apps.views.storage.page_format import KEY_COLUMNS, PageFormat
from fluvial.stream_apps.views.storage.row_streams import Content, DeferredStream
from fluvial.stream_apps.views.storage.runs import Page, are_few_and_small

# A page of at least this size is serialized directly into its file, without a copy in memory.
DEFERRED_BYTES = 1 << 20


class NetChanges(NamedTuple):
    """Consolidated changes that have not become a page yet. ``content`` is an Arrow table or its Arrow stream."""

    format: PageFormat
    content: pa.Table | pa.Buffer
    keys: Keys
    rows: int
    removals: int
    value_bytes: int

    @classmethod
    def of_sorted(cls, page_format: PageFormat, changes: pa.Table) -> "NetChanges":
        """Wrap changes that are already consolidated."""
        removals = int(np.count_nonzero(numbers_of(changes, SIGN) == REMOVED))
        return cls(page_format, changes, keys_of(changes), len(changes), removals, page_format.measure(changes))

    @classmethod
    def of_unsorted(cls, page_format: PageFormat, changes: pa.Table) -> "NetChanges":
        """Consolidate changes."""
        if page_format.flat and (flat := flatten_table(changes)) and flat.schema.header == page_format.flat.header:
            return cls._of_flat(page_format, flat)
        return cls.of_sorted(page_format, consolidate(changes))

    @classmethod
    def of_difference(cls, page_format: PageFormat, old: pa.Table, new: pa.Table, names: Sequence[str]) -> "NetChanges":
        """Return the changes that turn the old rows into the new ones, except for rows that agree in id and ``names``."""
        changes = pa.concat_tables([with_sign(old, REMOVED), new])
        flat = flatten_table(changes)
        if not flat or not page_format.flat or flat.schema.header != page_format.flat.header:
            [rows] = find_changed(find_versions(changes, names), len(old)).nonzero()
            scopes, positions, ids = keys_of(changes)
            order = sort_net_changes((scopes[rows], positions[rows], ids[rows]), rows < len(old))
            return cls.of_sorted(page_format, take_rows(changes, rows[order]))
        [rows] = find_changed(flat.find_first_equal([ID, *names]), len(old)).nonzero()
        return cls._of_flat(page_format, flat, rows)

    @classmethod
    def _of_flat(cls, page_format: PageFormat, changes: FlatRows, rows: I64 | None = None) -> "NetChanges":
        keys = changes.read_integers(len(KEY_COLUMNS))
        chosen = keys if rows is None else keys.take(rows, axis=1)
        order = sort_net_changes((chosen[0], chosen[1], chosen[2]), chosen[3] == REMOVED)
        order = order if rows is None else rows[order]
        keys, removals = gather_keys(keys, order)
        stream, text_bytes = changes.take(order)
        value_bytes = 8 * len(order) * len(page_format.names) + text_bytes
        return cls(page_format, stream, (keys[0], keys[1], keys[2]), len(order), removals, value_bytes)

    def merge_with(self, older: Sequence[Page]) -> "NetChanges":
        """Return the net effect of the changes in older pages, followed by these changes."""
        if self.format.flat and isinstance(self.content, pa.Buffer) and are_few_and_small(older):
            streams = [page.find_stream() or page.segment.read() for page in older]
            if flat := self.format.flat.open_streams([*streams, self.content]):
                return self._of_flat(self.format, flat)
        return self.of_sorted(self.format, consolidate(pa.concat_tables([*map(Page.open, older), self.as_table()])))

    def as_table(self) -> pa.Table:
        """Return the changes without copying them."""
        if self.format.flat and isinstance(self.content, pa.Buffer):
            return self.format.flat.read_table(self.content)
        return self.content

    def as_stream(self) -> Content:
        """Return the content of a segment."""
        if isinstance(self.content, pa.Buffer):
            return self.content
        return DeferredStream(self.content) if self.value_bytes >= DEFERRED_BYTES else serialize_rows(self.content)
