"""The pages of a run: segments with changes in the order of their keys, and their statistics.

A `Store` is a list of runs, and its lookups and merges use the statistics to skip pages without opening them. The "key" of a row
is its scope, position and id. A "block" is a part of a compressed (Parquet) file that a lookup can read alone.
"""

import math
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.plan.views.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage import segments
from fluvial.stream_apps.views.storage.block_reader import NoBlocksError, RegionLimits
from fluvial.stream_apps.views.storage.cache import Budget
from fluvial.stream_apps.views.storage.kernels import Keys, mark_slots
from fluvial.stream_apps.views.storage.page_format import PageFormat, match_positions
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.segments import Segment, deserialize_rows
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows

# Scope, position and id.
Key = tuple[int, ...]
# The first key, and the one after the last. None is no limit.
KeyRange = tuple[Key | None, Key | None]

# A page records its positions in a bitmap of slots. If positions are times, a slot has about a minute, and the slots repeat after
# three days.
_SLOT_BITS = 26
_SLOTS = 4096
_KEY = struct.Struct("<3q")
_STATISTICS = struct.Struct(f"<5q{_KEY.size}s{_KEY.size}s{_SLOTS // 8}s")
SORT_COLUMNS = (SCOPE, POSITION, ID)
# A page that is looked up gets a copy in memory, up to this multiple of the size of a small segment.
COPIED_PAGE_SCALE = 8
# Smaller pages have no blocks. Lookups decode them whole, and mostly keep them in memory.
MIN_BLOCKED_BYTES = 512 << 10
# The approximate decoded size of a block. Each block costs some 50 bytes per column in the file.
BLOCK_BYTES = 24 << 10
# About what Arrow's and NumPy's objects take for each column of an open page.
_OPEN_COLUMN_BYTES = 640
_FEW_PAGES = 16
_FEW_PAGES_BYTES = 768 << 10


class PositionBounds(NamedTuple):
    """The least and greatest position of some ranges, and the bitmap of their slots, which `find_slots` explains."""

    least: int
    greatest: int
    slots: int


class _Statistics(NamedTuple):
    """What a checkpoint has about a page, packed by `_STATISTICS`. The keys are packed by `_KEY`."""

    rows: int
    value_bytes: int
    removals: int
    least_position: int
    greatest_position: int
    first_key: bytes
    last_key: bytes
    slots: bytes


def compute_statistics(keys: Keys, removals: int, value_bytes: int) -> bytes:
    """Return the packed `_Statistics` of a page with these sorted keys."""
    scopes, positions, ids = keys
    extent = find_extent(positions, positions)
    first_key = _KEY.pack(scopes[0], positions[0], ids[0])
    last_key = _KEY.pack(scopes[-1], positions[-1], ids[-1])
    slots = extent.slots.to_bytes(_SLOTS // 8, "little")
    fields = _Statistics(len(ids), value_bytes, removals, extent.least, extent.greatest, first_key, last_key, slots)
    return _STATISTICS.pack(*fields)


def choose_block_rows(rows: int, size_bytes: int) -> int | None:
    """Return the number of rows in each block of a page, or None if the page is too small for blocks."""
    if size_bytes <= MIN_BLOCKED_BYTES:
        return None
    # Parquet encodes differences in groups whose size is a power of two.
    return 1 << round(math.log2(max(BLOCK_BYTES * rows / size_bytes, 1)))


class Page:
    """A segment of a run, and what is known without opening it. Small pages stay open as far as ``memory`` has room."""

    def __init__(self, segment: Segment, statistics: bytes, page_format: PageFormat, memory: Budget) -> None:
        self.segment = segment
        self.statistics = statistics
        self.format = page_format
        self._memory = memory
        self._open_rows: SortedRows | None = None
        self._open_stream: pa.Buffer | None = None
        fields = _Statistics(*_STATISTICS.unpack(statistics))
        self.rows = fields.rows
        self.value_bytes = fields.value_bytes
        self.removals = fields.removals
        self.least_position = fields.least_position
        self.greatest_position = fields.greatest_position
        self.first_key: Key = _KEY.unpack(fields.first_key)
        self.last_key: Key = _KEY.unpack(fields.last_key)
        # The least and the greatest value in each column that an expiry has used as the time.
        self.known_times: dict[str, tuple[int, int]] = {}
        self.slots = int.from_bytes(fields.slots, "little")
        self._may_have_blocks = segment.size_bytes > MIN_BLOCKED_BYTES and not segment.is_in_memory

    def open(self, columns: Sequence[str] | None = None) -> pa.Table:
        """Return its rows. With ``columns``, decode only these, and add nothing to the cache."""
        if self._open_rows is not None:
            rows = self.format.conform(pa.Table.from_batches([self._open_rows.batch]))
            return rows if columns is None else rows.select(columns)
        if columns is None:
            return self.format.deserialize(self.segment.read())
        adapt = self.format.adapt
        if adapt is match_positions and not set(columns) <= set(SORT_COLUMNS):
            return adapt(self.segment.open_once(), self.format.schema).select(columns)
        names = {SIGN, *columns}  # it may have none of the others
        schema = pa.schema(field for field in self.format.schema if field.name in names)
        return adapt(self.segment.open_once(names), schema).select(columns)

    def find_stream(self) -> pa.Buffer | None:
        """Return its Arrow stream if that is in memory."""
        return self.segment.read() if self.segment.is_in_memory else self._open_stream

    def find_decoded(self) -> SortedRows | None:
        """Return its rows if they are open in memory or in a decoded file, so that a search needs no decoding."""
        if self._open_rows is not None:
            return self._open_rows
        return self.segment.find_mapped() if self._may_have_blocks or not self._is_worth_copying else None

    @property
    def _is_worth_copying(self) -> bool:
        # Copies leave half of the room to the pages that need none.
        return (
            not self.segment.is_in_memory
            and self.segment.size_bytes <= COPIED_PAGE_SCALE * segments.MOST_BYTES_IN_MEMORY
            and 2 * self._memory.used_bytes < self._memory.most_bytes
        )

    def decode(self) -> SortedRows:
        """Return all its rows, and keep them at hand for further lookups."""
        content = self.segment.read_for_lookup()
        open_bytes = _OPEN_COLUMN_BYTES * len(self.format.names)
        # Open rows must not refer to a file, which the cache could then not evict.
        if is_copied := self._is_worth_copying:
            content = pa.py_buffer(content.to_pybytes())
            open_bytes += content.size
        changes = SortedRows(deserialize_rows(content))
        if (is_copied or self.segment.is_in_memory) and self._memory.reserve(open_bytes, self):
            self._open_rows = changes
            self._open_stream = content
        return changes

    def look_up(self, regions: Regions, span: slice, edges: RegionLimits) -> SortedRows | None:
        """Return rows that cover ``regions[span]`` as far as ``edges`` asks, or None if the block index rules out any."""
        if (rows := self.find_decoded()) is not None:
            return rows
        if self._may_have_blocks:
            nearby = regions[span]
            with suppress(NoBlocksError):
                return self.segment.blocks.read(nearby[self._may_have(nearby)], edges)
        return self.decode()

    def count_in_blocks(self, regions: Regions) -> I64 | None:
        """Return how many rows it has in each region, or None if it would have to be decoded whole to tell."""
        if self._may_have_blocks:
            counts = np.zeros(len(regions), np.int64)
            is_near = self._may_have(regions)
            with suppress(NoBlocksError):
                counts[is_near] = self.segment.blocks.count(regions[is_near])
                return counts
        return None

    def _may_have(self, regions: Regions) -> Mask:
        return (regions.lasts >= self.least_position) & (regions.firsts <= self.greatest_position)

    def overlaps(self, keys: KeyRange) -> bool:
        """Return whether it may have keys of a range."""
        begin, end = keys
        return (begin is None or self.last_key >= begin) and (end is None or self.first_key < end)


def are_few_and_small(pages: Sequence[Page]) -> bool:
    """Return whether copying some pages whole costs less than visiting each."""
    return len(pages) <= _FEW_PAGES and sum(page.segment.size_bytes for page in pages) <= _FEW_PAGES_BYTES


def find_slots(firsts: I64, lasts: I64) -> int:
    """Return a bit for each slot that some ranges of positions touch. Ranges without a common bit do not overlap.

    The least and the greatest position would not do: a single late event stretches them over the whole history.
    """
    return find_extent(firsts, lasts).slots


def find_extent(firsts: I64, lasts: I64) -> PositionBounds:
    """Return the bounds and the slots of some ranges of positions. There must be at least one range."""
    bitmap = np.zeros(_SLOTS // 8, np.uint8)
    least, greatest, width = mark_slots(read_only(firsts), read_only(lasts), _SLOT_BITS, bitmap)
    if width >= _SLOTS:
        return PositionBounds(least, greatest, (1 << _SLOTS) - 1)
    slots = int.from_bytes(bitmap.tobytes(), "little")
    for doubling in range((width - 1).bit_length()):
        slots |= slots << (1 << doubling)
    return PositionBounds(least, greatest, slots | slots >> _SLOTS)
