"""State of varying size: regions of 2^class places in an arena. A region is freed with its owner, so nothing is swept.

Kernels do not allocate memory. One that finds its arena too small returns, and continues after the arena has grown.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import inlined, internal, kernel, load_word, prefetch, store_word
from fluvial.base.formats.columnar.hashing import mix
from fluvial.base.formats.columnar.record_arrays import Table, as_records, mapped
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import (
    ENTRY,
    REGION_CLASSES,
    REGIONS,
    SMALLEST_CLASS,
    enlarged,
    fields,
    grown,
)
from fluvial.stream_apps.checkpoints.snapshots import Blocks, SnapshotBuffer, State, load_table, store_table

PLACE_BYTES = ENTRY.itemsize
SMALLEST_ARENA = 1 << 12
OWNERS_PER_BLOCK = 512
# How many owners ahead their regions are requested from memory while they are copied.
AHEAD_OWNERS = 12
# The key of a free place in a table of entries.
NO_ENTRY = -1

# An owner's region: its first place, its class (0: it has none), and how many places are in use.
HEADER = fields("first size_class count")
USAGE = fields("arena_used arena_needed")


@internal
def allocate(size, free, state, regions, arena):
    """Return the first place of a region of 2^size places, all with the key and value ``free``. There must be room."""
    n = np.int64(1) << size
    if regions[size].first >= 0:
        first = regions[size].first
        regions[size].first = arena[first].value
        regions[size].count -= 1
    else:
        first = state.arena_used
        state.arena_used += n
    for place in range(first, first + n):
        arena[place].key = free
        arena[place].value = free
    return first


@inlined
def free_region(first, size, regions, arena):
    """Put a region on the list of free ones."""
    arena[first].value = regions[size].first
    regions[size].first = first
    regions[size].count += 1


@inlined
def copy_region(source, first, size, target, at):
    """Copy a region to place ``at`` of ``target``; return the place after it."""
    for offset in range(0, PLACE_BYTES << size, 8):
        store_word(target, at, offset, load_word(source, first, offset))
    return at + (1 << size)


def new_arena(places: int) -> Table:
    """Return an arena with room to grow. Its unused end is never touched, so it takes no memory."""
    return mapped(SMALLEST_ARENA + places * 3 // 2, ENTRY)


def new_free_lists() -> Table:
    """Return an empty list of free regions for each class."""
    regions = np.zeros(REGION_CLASSES, REGIONS)
    regions["first"] = -1
    return regions


def places_in_use(state: Table, free_lists: Table) -> int:
    """Return how many places of an arena have an owner."""
    # Negative only if another thread compacts the arena at this moment.
    return max(0, int(state["arena_used"][0] - (free_lists["count"] << np.arange(REGION_CLASSES)).sum()))


class RegionArrays(NamedTuple):
    """At most one region for each owner: a `HEADER` each, one `USAGE`, the free regions by class, and the arena."""

    headers: Table
    usage: Table
    free_lists: Table
    arena: Table


class Regions:
    """The regions of one accumulator."""

    def __init__(self) -> None:
        self.arrays = RegionArrays(_new_headers(0), np.zeros(1, USAGE), new_free_lists(), new_arena(0))

    @property
    def places(self) -> int:
        """How many places have an owner."""
        return places_in_use(self.arrays.usage, self.arrays.free_lists)

    def reserve(self, owners: int) -> None:
        """Provide headers for so many owners."""
        if len(self.arrays.headers) < owners:
            self.arrays = self.arrays._replace(headers=grown(self.arrays.headers, owners, _new_headers))

    def grow(self) -> None:
        """Move to an arena with the room that `has_room` has missed. Free regions are not copied."""
        headers, usage = self.arrays.headers, self.arrays.usage
        arena = new_arena(self.places + int(usage["arena_needed"][0]))
        _take_regions(headers, self.arrays.arena, len(headers), arena, np.zeros(2, np.int64))
        self._use(headers, arena)

    def state(self, buffer: SnapshotBuffer, owners: int) -> State:
        """Return a copy of the regions of the first owners, who must include all that have one."""
        tables = store_table("regions", self.arrays.headers[:owners], buffer)
        headers = as_records(tables["regions"], HEADER)
        places = buffer.empty((self.places, 2), np.int64)
        bounds = np.zeros(-(-len(headers) // OWNERS_PER_BLOCK) + 1, np.int64)
        _take_regions(headers, self.arrays.arena, OWNERS_PER_BLOCK, as_records(places, ENTRY), bounds)
        return {**tables, "places": Blocks(places, bounds, shuffled=False)}

    def state_bytes(self, owners: int) -> int:
        """Return the approximate size of `state`."""
        return owners * HEADER.itemsize + self.places * PLACE_BYTES

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the arrays that `state` returned."""
        headers, places = load_table(state, "regions", _new_headers), as_records(state["places"], ENTRY)
        arena = new_arena(len(places))
        arena[: len(places)] = places
        self._use(enlarged(headers, len(headers), _new_headers), arena)

    def entries(self) -> tuple[I64, Table]:
        """Return the owners and the entries of all regions, which are tables of entries."""
        headers = self.arrays.headers
        sizes = _sizes(headers)
        owners = np.repeat(np.arange(len(headers)), sizes)
        entries = self.arrays.arena[ranges(headers["first"], sizes)]
        is_used = entries["key"] != NO_ENTRY
        return owners[is_used], entries[is_used]

    @classmethod
    def of_entries(cls, owners: I64, keys: I64, values: I64) -> "Regions":
        """Return tables with the given entries. The values of equal keys of an owner are added."""
        regions, done = cls(), 0
        regions.reserve(int(owners.max(initial=-1)) + 1)
        columns = [np.array(column, np.int64) for column in (owners, keys, values)]
        while (done := _fill_tables(*columns, done, regions.arrays)) < len(owners):
            regions.grow()
        return regions

    def _use(self, headers: Table, arena: Table) -> None:
        """Use an arena in which the regions lie in the order of their owners."""
        sizes, usage = _sizes(headers), np.zeros(1, USAGE)
        headers["first"] = np.cumsum(sizes) - sizes
        usage["arena_used"] = sizes.sum()
        self.arrays = RegionArrays(headers, usage, new_free_lists(), arena)


def ranges(first: I64, sizes: I64) -> I64:
    """Return the numbers from each ``first`` up to ``first + size``, end to end."""
    numbers: I64 = np.arange(int(sizes.sum())) + np.repeat(first - (np.cumsum(sizes) - sizes), sizes)
    return numbers


def _sizes(headers: Table) -> I64:
    return np.where(headers["size_class"] > 0, 1 << headers["size_class"], 0)


def _new_headers(n: int) -> Table:
    return mapped(n, HEADER)


@kernel
def _take_regions(headers, arena, every, target, bounds):
    """Copy all regions in the order of their owners, whose ``first`` becomes 0. ``bounds`` gets every n-th owner's place."""
    n = np.int64(0)
    for owner in range(len(headers)):
        if owner + AHEAD_OWNERS < len(headers):
            prefetch(arena, headers[owner + AHEAD_OWNERS].first, 0)
        if owner % every == 0:
            bounds[owner // every] = n
        header = headers[owner]
        if header.size_class:
            n = copy_region(arena, header.first, header.size_class, target, n)
        header.first = 0
    bounds[-1] = n


@inlined
def has_room(header, more, regions):
    """Return whether a region can grow by ``more`` used places; if not, note what `Regions.grow` has to provide."""
    # A region is more than 3/8 full, and the smaller ones through which it grows are together at most as large.
    needed, usage = 6 * (header.count + more) + (1 << SMALLEST_CLASS), regions.usage[0]
    if usage.arena_used + needed <= len(regions.arena):
        return True
    usage.arena_needed = needed
    return False


@inlined
def release(header, regions):
    """Free an owner's region, if it has one."""
    if header.size_class:
        free_region(header.first, header.size_class, regions.free_lists, regions.arena)
    header.first = 0
    header.size_class = 0
    header.count = 0


# --- regions as open-addressing tables of entries


@inlined
def _find_entry(key, first, size_class, arena):
    """Return the place of an entry in a table, or the free place where it belongs."""
    mask = (np.int64(1) << size_class) - 1
    at = np.int64(mix(key, 0)) & mask
    while arena[first + at].key != NO_ENTRY and arena[first + at].key != key:
        at = (at + 1) & mask
    return first + at


@inlined
def entry_of(table, key):
    """Return the entry of a key in the table (header, regions); a new one has the value 0. See `has_room`."""
    header, regions = table
    arena = regions.arena
    place = np.int64(0)
    if header.size_class:
        place = _find_entry(key, header.first, header.size_class, arena)
        if arena[place].key == key:
            return arena[place]
    if (header.count + 1) * 4 > 3 << header.size_class:
        _enlarge_table(header, regions.usage[0], regions.free_lists, arena)
        place = _find_entry(key, header.first, header.size_class, arena)
    header.count += 1
    arena[place].key = key
    arena[place].value = 0
    return arena[place]


@internal
def _enlarge_table(header, usage, free_lists, arena):
    size_class = max(header.size_class + 1, SMALLEST_CLASS)
    first = allocate(size_class, np.int64(NO_ENTRY), usage, free_lists, arena)
    if header.size_class:
        for old in range(header.first, header.first + (1 << header.size_class)):
            if arena[old].key != NO_ENTRY:
                arena[_find_entry(arena[old].key, first, size_class, arena)] = arena[old]
        free_region(header.first, header.size_class, free_lists, arena)
    header.first = first
    header.size_class = size_class


@inlined
def places_of(header):
    """Return the range of an owner's places."""
    return range(header.first, header.first + (1 << header.size_class if header.size_class else 0))


@kernel
def _fill_tables(owners, keys, values, first, regions):
    for i in range(first, len(owners)):
        header = regions.headers[owners[i]]
        if not has_room(header, 1, regions):
            return i
        entry_of((header, regions), keys[i]).value += values[i]
    return len(owners)


@internal
def sort_by(keys, values):
    """Sort keys, and their values with them, in place (Shell sort, because most windows have few)."""
    gap = 1
    while 3 * gap + 1 < len(keys):
        gap = 3 * gap + 1
    while gap > 0:
        for i in range(gap, len(keys)):
            key, value, j = keys[i], values[i], i
            while j >= gap and keys[j - gap] > key:
                keys[j] = keys[j - gap]
                values[j] = values[j - gap]
                j -= gap
            keys[j] = key
            values[j] = value
        gap //= 3
