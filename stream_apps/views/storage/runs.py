"""The pages of a run: segments with changes in the order of their keys, and their statistics."""

import math
import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.columns import read_only
from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import segments
from fluvial.stream_apps.views.storage.cache import Budget
from fluvial.stream_apps.views.storage.changes import REMOVED, keys_of, numbers_of, starts_of
from fluvial.stream_apps.views.storage.kernels import Keys, mark_slots
from fluvial.stream_apps.views.storage.page_format import PageFormat, match_positions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.segments import Segment

# Scope, position and id.
Key = tuple[int, ...]
# The first key, and the one after the last. None is no limit.
KeyRange = tuple[Key | None, Key | None]

# If positions are times, a slot has about a minute, and the slots repeat after three days.
_SLOT_BITS = 26
_SLOTS = 4096
# In checkpoints: rows, value bytes, removals, least and greatest position, first and last key, and the slots.
_STATISTICS = struct.Struct(f"<11q{_SLOTS // 8}s")
SORT_COLUMNS = (SCOPE, POSITION, ID)
# A page gets an index if it has so many rows for each pair of scope and position.
INDEXED_GROUP_ROWS = 32
# A page that is looked up gets a copy in memory if it has at most so many times the size of a small segment.
COPIED_PAGE_SCALE = 8
# Smaller pages have no blocks. Lookups decode them whole, and mostly keep them in memory.
MIN_BLOCKED_BYTES = 512 << 10
# A block has about so many decoded bytes. Each costs some 50 bytes per column in the file.
BLOCK_BYTES = 24 << 10
# About what Arrow's and NumPy's objects take for each column of an open page.
_OPEN_COLUMN_BYTES = 640
# Searching an open page for so many regions is cheaper than selecting some of them first.
_FEW_REGIONS = 256


class KeyedRows(NamedTuple):
    """Stored changes, and their keys and signs as arrays."""

    rows: pa.Table
    keys: Keys
    signs: I64

    @classmethod
    def of(cls, rows: pa.Table) -> "KeyedRows":
        """Return rows with their arrays."""
        return cls(rows, keys_of(rows), numbers_of(rows, SIGN))


class Extent(NamedTuple):
    """Which positions some ranges may have. ``slots`` are those of `find_slots`."""

    least: int
    greatest: int
    slots: int


def compute_statistics(changes: KeyedRows, value_bytes: int) -> bytes:
    """Return what a `Page` knows about its rows."""
    scopes, positions, ids = changes.keys
    extent = find_extent(positions, positions)
    return _STATISTICS.pack(
        len(ids),
        value_bytes,
        np.count_nonzero(changes.signs == REMOVED),
        extent.least,
        extent.greatest,
        *(scopes[0], positions[0], ids[0]),
        *(scopes[-1], positions[-1], ids[-1]),
        extent.slots.to_bytes(_SLOTS // 8, "little"),
    )


def choose_block_rows(rows: int, size_bytes: int) -> int | None:
    """Return the rows of each block of a page; None if it gets no blocks."""
    if size_bytes <= MIN_BLOCKED_BYTES:
        return None
    # Parquet encodes differences in groups whose size is a power of two.
    return 1 << round(math.log2(max(BLOCK_BYTES * rows / size_bytes, 1)))


class Page:
    """A segment of a run, and what is known without opening it. Small pages stay open as far as ``memory`` has room."""

    def __init__(self, segment: Segment, statistics: bytes, page_format: PageFormat, memory: Budget) -> None:
        self.segment = segment
        self.statistics = statistics
        self._format = page_format
        self._memory = memory
        self._open_rows: KeyedRows | None = None
        *fields, slots = _STATISTICS.unpack(statistics)
        numbers: list[int] = fields
        self.rows, self.value_bytes, self.removals, self.least_position, self.greatest_position = numbers[:5]
        self.first_key: Key = tuple(numbers[5:8])
        self.last_key: Key = tuple(numbers[8:])
        self.slots = int.from_bytes(slots, "little")
        # The scope, position and first row of each group, and then the number of rows.
        self._index: tuple[I64, I64, I64] | None = None
        self._may_get_index = not segment.is_small
        self._may_have_blocks = segment.size_bytes > MIN_BLOCKED_BYTES and not segment.is_in_memory

    def open(self, columns: Sequence[str] | None = None) -> pa.Table:
        """Return its rows. With ``columns``, decode only these, and add nothing to the cache."""
        if self._open_rows is not None:
            return self._open_rows.rows if columns is None else self._open_rows.rows.select(columns)
        if columns is None:
            return self._format.deserialize(self.segment.read())
        adapt = self._format.adapt
        if adapt is match_positions and not set(columns) <= set(SORT_COLUMNS):
            return adapt(self.segment.open_once(), self._format.schema).select(columns)
        names = {SIGN, *columns}  # it may have none of the others
        schema = pa.schema(field for field in self._format.schema if field.name in names)
        return adapt(self.segment.open_once(names), schema).select(columns)

    def keep_open(self, changes: KeyedRows, copied_bytes: int = 0) -> None:
        """Keep its decoded rows if there is room. They must not refer to a file, which the cache could then not evict."""
        if self._memory.reserve(copied_bytes + _OPEN_COLUMN_BYTES * len(self._format.names), self):
            self._open_rows = changes

    def _open_for_lookup(self) -> KeyedRows:
        content = self.segment.read_for_lookup()
        # Copies leave half of the room to the pages that need none.
        is_copied = (
            not self.segment.is_in_memory
            and content.size <= COPIED_PAGE_SCALE * segments.MOST_BYTES_IN_MEMORY
            and 2 * self._memory.used_bytes < self._memory.most_bytes
        )
        changes = KeyedRows.of(self._format.deserialize(pa.py_buffer(content.to_pybytes()) if is_copied else content))
        if is_copied or self.segment.is_in_memory:
            self.keep_open(changes, content.size if is_copied else 0)
        return changes

    @property
    def is_open(self) -> bool:
        """Whether it keeps its decoded rows in memory."""
        return self._open_rows is not None

    def select_regions(self, regions: Regions) -> I64:
        """Return the numbers of the regions of which it may have rows. The scopes must ascend."""
        if self.is_open and len(regions) <= _FEW_REGIONS:
            return np.arange(len(regions))
        first = int(regions.scopes.searchsorted(self.first_key[0]))
        nearby = regions[first : regions.scopes.searchsorted(self.last_key[0], "right")]
        return first + np.flatnonzero((nearby.lasts >= self.least_position) & (nearby.firsts <= self.greatest_position))

    def look_up(self, regions: Regions) -> KeyedRows | None:
        """Return sorted rows that include all those of some regions, or None if its index shows that it has none."""
        if self._open_rows is not None:
            return self._open_rows
        if self._may_have_blocks and (rows := self.segment.blocks.read(regions)) is not None:
            return KeyedRows.of(self._format.conform(rows)) if len(rows) else None
        return self._open_for_lookup()

    def build_index(self, memory: Budget) -> None:
        """Remember the sizes of large groups. A backlog counts these at each refresh, but rarely reads them."""
        if not self._may_get_index:
            return
        if self._may_have_blocks and self.segment.blocks.find_index() is not None:  # that one counts them too
            return
        self._may_get_index = False
        scopes, positions, _ = (self._open_rows or self._open_for_lookup()).keys
        starts = np.flatnonzero(starts_of(scopes, positions))
        if len(starts) * INDEXED_GROUP_ROWS <= self.rows and memory.reserve(3 * starts.nbytes, self):
            self._index = (scopes[starts], positions[starts], np.append(starts, self.rows))

    def count(self, regions: Regions) -> I64:
        """Return how many rows it has of each region."""
        if self._index is None:
            if self._may_have_blocks and (counts := self.segment.blocks.count(regions)) is not None:
                return counts
            begins, ends = regions.locate((self._open_rows or self._open_for_lookup()).keys)
            return ends - begins
        scopes, positions, bounds = self._index
        begins, ends = regions.locate((scopes, positions, positions))
        return bounds[ends] - bounds[begins]

    def overlaps(self, keys: KeyRange) -> bool:
        """Return whether it may have keys of a range."""
        begin, end = keys
        return (begin is None or self.last_key >= begin) and (end is None or self.first_key < end)


def find_slots(firsts: I64, lasts: I64) -> int:
    """Return a bit for each slot that some ranges of positions touch. Ranges without a common bit do not overlap.

    The least and the greatest position would not do: a single late event stretches them over the whole history.
    """
    return find_extent(firsts, lasts).slots


def find_extent(firsts: I64, lasts: I64) -> Extent:
    """Return the extent of at least one range of positions."""
    bitmap = np.zeros(_SLOTS // 8, np.uint8)
    least, greatest, width = mark_slots(read_only(firsts), read_only(lasts), _SLOT_BITS, bitmap)
    if width >= _SLOTS:
        return Extent(least, greatest, (1 << _SLOTS) - 1)
    slots = int.from_bytes(bitmap.tobytes(), "little")
    for doubling in range((width - 1).bit_length()):
        slots |= slots << (1 << doubling)
    return Extent(least, greatest, slots | slots >> _SLOTS)
