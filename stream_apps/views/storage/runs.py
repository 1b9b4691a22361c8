"""Runs: changes in the order of their keys, cut into segments. They are merged one range of keys at a time."""

import struct
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.cache import Budget
from fluvial.stream_apps.views.storage.changes import REMOVED, consolidate, keys_of, measure_rows, numbers_of, starts_of
from fluvial.stream_apps.views.storage.kernels import search_keys
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.segments import Segment

# Scope, position and id.
Key = tuple[int, ...]
# The first key, and the one after the last. None is no limit.
KeyRange = tuple[Key | None, Key | None]
# Gives stored rows the current schema of their store.
Adapt = Callable[[pa.Table, pa.Schema], pa.Table]

# If positions are times, a slot has about a minute, and the slots repeat after three days.
_SLOT_BITS = 26
_SLOTS = 4096
# In checkpoints: rows, value bytes, removals, least and greatest position, first and last key, and the slots.
_STATISTICS = struct.Struct(f"<11q{_SLOTS // 8}s")
_SORT_COLUMNS = (SCOPE, POSITION, ID)
# A read of less than this share of a page is a lookup: decoding the page would cost much more than using the rows.
LOOKUP_SHARE = 1 / 16
# A page gets an index if it has so many rows for each pair of scope and position.
INDEXED_GROUP_ROWS = 32


def match_positions(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return rows with the names of a schema. An edit that keeps a view's digest may renumber its columns."""
    return rows if rows.schema.names == schema.names else rows.rename_columns(schema.names)


def compute_statistics(rows: pa.Table) -> bytes:
    """Return what a `Page` knows about its rows."""
    keys = keys_of(rows)
    positions = keys[1]
    return _STATISTICS.pack(
        len(rows),
        measure_rows(rows),
        (numbers_of(rows, SIGN) == REMOVED).sum(),
        positions.min(),
        positions.max(),
        *(numbers[0] for numbers in keys),
        *(numbers[-1] for numbers in keys),
        find_slots(positions, positions).to_bytes(_SLOTS // 8, "little"),
    )


class Page:
    """A segment of a run, and what is known without opening it."""

    def __init__(self, segment: Segment, statistics: bytes, schema: pa.Schema, adapt: Adapt) -> None:
        self.segment = segment
        self.statistics = statistics
        self._schema = schema
        self._adapt = adapt
        *fields, slots = _STATISTICS.unpack(statistics)
        numbers: list[int] = fields
        self.rows, self.value_bytes, self.removals, self.least_position, self.greatest_position = numbers[:5]
        self.first_key: Key = tuple(numbers[5:8])
        self.last_key: Key = tuple(numbers[8:])
        self.slots = int.from_bytes(slots, "little")
        # The scope, position and first row of each group, and then the number of rows.
        self._index: tuple[I64, I64, I64] | None = None
        self._may_get_index = not segment.is_small

    def open(self, columns: Sequence[str] | None = None) -> pa.Table:
        """Return its rows. With ``columns``, decode only these, and add nothing to the cache."""
        if columns is None:
            return self._adapt(self.segment.open(), self._schema)
        if self._adapt is match_positions and not set(columns) <= set(_SORT_COLUMNS):
            return self._adapt(self.segment.open_once(), self._schema).select(columns)
        names = {SIGN, *columns}  # it may have none of the others
        schema = pa.schema(field for field in self._schema if field.name in names)
        return self._adapt(self.segment.open_once(names), schema).select(columns)

    def select_regions(self, regions: Regions) -> I64:
        """Return the numbers of the regions of which it may have rows. The scopes must ascend."""
        first = int(regions.scopes.searchsorted(self.first_key[0]))
        nearby = regions[first : regions.scopes.searchsorted(self.last_key[0], "right")]
        return first + np.flatnonzero((nearby.lasts >= self.least_position) & (nearby.firsts <= self.greatest_position))

    def look_up(self, regions: Regions) -> tuple[pa.Table, I64, I64]:
        """Return its rows, and where each region begins and ends among them."""
        rows = self.open()
        begins, ends = regions.locate(keys_of(rows))
        if (ends - begins).sum() < LOOKUP_SHARE * self.rows:
            self.segment.promote()
        else:
            self.segment.demote()
        return rows, begins, ends

    def build_index(self, memory: Budget) -> None:
        """Remember the sizes of large groups. A backlog counts these at each refresh, but rarely reads them."""
        if not self._may_get_index:
            return
        self._may_get_index = False
        scopes, positions, _ = keys_of(self.open())
        starts = np.flatnonzero(starts_of(scopes, positions))
        if len(starts) * INDEXED_GROUP_ROWS <= self.rows and memory.reserve(3 * starts.nbytes, self):
            self._index = (scopes[starts], positions[starts], np.append(starts, self.rows))

    def count(self, regions: Regions) -> I64:
        """Return how many rows it has of each region."""
        if self._index is None:
            _, begins, ends = self.look_up(regions)
            return ends - begins
        scopes, positions, bounds = self._index
        begins, ends = regions.locate((scopes, positions, positions))
        return bounds[ends] - bounds[begins]

    def overlaps(self, keys: KeyRange) -> bool:
        """Return whether it may have keys of a range."""
        begin, end = keys
        return (begin is None or self.last_key >= begin) and (end is None or self.first_key < end)


class Run:
    """Its sizes do not depend on where it is cut."""

    def __init__(self, pages: Sequence[Page]) -> None:
        self.pages = pages
        self.rows = sum(page.rows for page in pages)
        self.removals = sum(page.removals for page in pages)
        self.value_bytes = sum(page.value_bytes for page in pages)


class RunTotals(NamedTuple):
    """Sums over a run and all older ones, so that no batch has to visit the whole history."""

    rows: int = 0
    removals: int = 0
    value_bytes: int = 0
    size_bytes: int = 0
    greatest_position: int = -(1 << 63)

    def add(self, run: Run) -> "RunTotals":
        """Return the totals through the next run."""
        return RunTotals(
            self.rows + run.rows,
            self.removals + run.removals,
            self.value_bytes + run.value_bytes,
            self.size_bytes + sum(page.segment.size_bytes for page in run.pages),
            max(self.greatest_position, *(page.greatest_position for page in run.pages)),
        )


def find_slots(firsts: I64, lasts: I64) -> int:
    """Return a bit for each slot that some ranges of positions touch. Ranges without a common bit do not overlap.

    The least and the greatest position would not do: a single late event stretches them over the whole history.
    """
    begins = firsts >> _SLOT_BITS
    width = 1 if lasts is firsts else 1 + int(((lasts >> _SLOT_BITS) - begins).max())
    if width >= _SLOTS:
        return (1 << _SLOTS) - 1
    is_touched = np.zeros(_SLOTS, np.bool_)
    is_touched[begins & (_SLOTS - 1)] = True
    slots = int.from_bytes(np.packbits(is_touched, bitorder="little").tobytes(), "little")
    for doubling in range((width - 1).bit_length()):
        slots |= slots << (1 << doubling)
    return slots | slots >> _SLOTS


def divide_keys(pages: Sequence[Page], part_bytes: int, keys: KeyRange = (None, None)) -> list[KeyRange]:
    """Divide a range into parts of which some pages have about so many bytes, by a sample."""
    begin, end = keys
    if sum(page.segment.size_bytes for page in pages) <= part_bytes:
        return [keys]
    samples_per_part = min(max(16, len(pages) // 4), 64)
    samples: list[Key] = []
    for number, page in enumerate(pages):
        if count := page.segment.size_bytes * samples_per_part // part_bytes:
            # Pages with similar keys are sampled at different places.
            rows = ((np.arange(count) + (number + 0.5) / len(pages)) * page.rows / count).astype(np.int64)
            samples += zip(*(part[rows].tolist() for part in keys_of(page.open(_SORT_COLUMNS))), strict=True)
    inside = [key for key in sorted(samples) if (begin is None or key > begin) and (end is None or key < end)]
    return list(pairwise([begin, *inside[samples_per_part::samples_per_part], end]))


def merge_range(pages: Sequence[Page], keys: KeyRange, empty: pa.Table) -> pa.Table:
    """Return the net changes of a range in their order. Older runs come first in ``pages``."""
    parts = [empty]
    pages = [page for page in pages if page.overlaps(keys)]
    for page in pages:
        rows = page.open()
        begin = _find_key(rows, keys[0], 0)
        end = _find_key(rows, keys[1], len(rows))
        if end < len(rows):  # the next range needs it too
            page.segment.promote()
        else:
            page.segment.demote()
        # A slice keeps the file mapped, with more memory than the slice has. That adds up over many pages.
        parts.append(rows[begin:end] if 8 * (end - begin) > len(rows) else rows.take(np.arange(begin, end)))
    return consolidate(pa.concat_tables(parts))


def _find_key(rows: pa.Table, key: Key | None, default: int) -> int:
    if key is None:
        return default
    scope, position, row_id = (np.array([part], np.int64) for part in key)
    return int(search_keys(keys_of(rows), (scope, position, row_id))[0])
