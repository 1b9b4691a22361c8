"""Compiled loops that sort, search and hash the keys of stored rows, for stores, lookups and the runners of nodes.

A "key" is a row's scope, position and id, and `Keys` has an int64 array for each of the three. No loop moves rows: they return
indexes of rows, which the caller then takes. The loops form four groups.

Sorting: `sort_keys` merges the input if it has few "stretches", which are parts that are sorted already. Otherwise,
`_prefix_keys` packs the high bits of each key and the row's index into one word, NumPy sorts these words, and `_sort_ties` orders
the rows with equal prefixes. `sort_net_changes` also drops the changes that cancel each other, as each write and read of a store
must.

Searching: for each page, `lookups` calls `narrow_regions` to find the regions that the page may have, and then `find_few_hits` or
`find_many_hits`. A "hit" is the index of a region, and the begin and end of its rows in the page. `list_hit_rows`,
`add_hit_counts` and `cut_long_hits` use the hits to read, count and shorten regions. Regions are passed as int64[3, regions],
with the scope, the first position and the last position of each.

Grouping: `insert_pairs` and `find_pairs` are the hash table of `PairIndex`. It uses linear probing, and each slot has the first
row with a pair, or −1 if it is free.

Hashing: `mix_into` and `mix_strings_into` add one column to the hashes of rows, for `hashing`.
"""

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import (
    allocating,
    brief_kernel,
    inlined,
    kernel,
    leading_zeros,
    load_word,
    non_negative,
    prefetch,
)
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.hashing import xxh64
from fluvial.base.formats.columnar.records import I64, U8, Mask

Keys = tuple[I64, I64, I64]
_MOST_STRETCHES: int = 4
# Series are sorted as wholes if they have so many rows on average.
_SERIES_ROWS: int = 8
# Ties of up to so many rows are sorted by insertion, and those of more than so many by their further bits.
_SMALL_TIE_ROWS: int = 16
_LARGE_TIE_ROWS: int = 4_096
_FEW_ROWS: int = 512
_PREFETCHED_ROWS: int = 16
_LEAST_ID: int = -(1 << 63)


def sort_keys(keys: Keys) -> I64:
    """Return the rows in the order of their keys; equal ones keep their order. Sorted stretches are only merged."""
    scopes, positions, ids = map(read_only, keys)
    if len(ids) > _LARGE_TIE_ROWS:
        scopes, positions, ids = _drop_sorted_keys(scopes, positions, ids)
    order = np.arange(len(ids))
    row_bits = len(ids).bit_length()
    # NumPy sorts single words several times as fast.
    if _prefix_keys(scopes, positions, ids, row_bits, order):
        order.sort()
        max_tie_rows = _LARGE_TIE_ROWS
    else:  # all have the same, empty prefix
        max_tie_rows = len(order)
    for begin, end in _sort_ties(scopes, positions, ids, row_bits, max_tie_rows, order).tolist():
        rows = order[begin:end]
        order[begin:end] = rows[sort_keys((scopes[rows], positions[rows], ids[rows]))]
    return order


def _drop_sorted_keys(scopes: I64, positions: I64, ids: I64) -> Keys:
    """Return keys with the same stable order, in which other arrays stand for those that decide nothing.

    Each distinct array costs a cache miss for each row that ties.
    """
    if scopes[0] == scopes[-1] and (scopes == scopes[0]).all():
        scopes = positions
    if _are_ascending(positions, ids, ids):
        return scopes, scopes, scopes
    return scopes, positions, positions if _are_ascending(ids, ids, ids) else ids


def are_keys_ascending(keys: Keys) -> bool:
    """Return whether each key is greater than the one before."""
    return bool(_are_ascending(*map(read_only, keys)))


def search_keys(keys: Keys, sought: Keys) -> I64:
    """Return for each sought key how many of the sorted ``keys`` are smaller."""
    counts: I64 = _search(*map(read_only, (*keys, *sought)))
    return counts


def sort_net_changes(keys: Keys, is_removal: Mask) -> I64:
    """Like `sort_keys`, but without the changes that cancel each other."""
    scopes, positions, ids = map(read_only, keys)
    order: I64 | None = _sort_series(scopes, positions, ids) if len(ids) > _LARGE_TIE_ROWS else None
    if order is None:
        order = _merge_net_changes(scopes, positions, ids, is_removal)
    if order is None:
        order = sort_keys(keys)
        order = order[: _drop_cancelled(scopes, positions, ids, is_removal, order)]
    return order


def _sort_series(scopes: I64, positions: I64, ids: I64) -> I64 | None:
    """Return the order of distinct keys by sorting series: consecutive rows of one scope. None if these are short or overlap.

    The runs of a store of events usually have a series for each scope, and a later run has later positions.
    """
    sample = scopes[-_FEW_ROWS:]
    if not 0 < _SERIES_ROWS * np.count_nonzero(sample[1:] != sample[:-1]) < len(sample):
        return None
    is_start = np.append(True, scopes[1:] != scopes[:-1])
    is_later = positions[1:] > positions[:-1]
    is_later |= (positions[1:] == positions[:-1]) & (ids[1:] > ids[:-1])
    if not (is_start[1:] | is_later).all():
        return None
    begins = np.flatnonzero(is_start)
    ends = np.append(begins[1:], len(ids))
    order = sort_keys((scopes[begins], positions[begins], ids[begins]))
    # The first and the last row of each series, which may be the same.
    edges = np.column_stack([begins[order], ends[order] - 1]).ravel()
    edges = edges[np.append(True, edges[1:] != edges[:-1])]
    if not are_keys_ascending((scopes[edges], positions[edges], ids[edges])):
        return None
    rows: I64 = expand_ranges(begins[order], ends[order])
    return rows


@inlined
def _is_less(scope: int, position: int, row_id: int, other_scope: int, other_position: int, other_id: int) -> bool:
    if scope != other_scope:
        return scope < other_scope
    if position != other_position:
        return position < other_position
    return row_id < other_id


@kernel
def _are_ascending(scopes: I64, positions: I64, ids: I64) -> bool:
    for row in range(len(ids) - 1):
        if not _is_less(scopes[row], positions[row], ids[row], scopes[row + 1], positions[row + 1], ids[row + 1]):
            return False
    return True


@inlined
def _has_many_stretches(scopes: I64, positions: I64, ids: I64) -> bool:
    """Return whether the keys have so many rows and sorted stretches that NumPy's sort is faster than merging these."""
    descents = 0
    for row in range(len(ids) - 1 if len(ids) > _FEW_ROWS else 0):
        descents += _is_less(scopes[row + 1], positions[row + 1], ids[row + 1], scopes[row], positions[row], ids[row])
        if descents > _MOST_STRETCHES:
            return True
    return False


@kernel
def _prefix_keys(scopes: I64, positions: I64, ids: I64, row_bits: int, rows: I64) -> bool:
    """Pack a prefix of each key above the ``row_bits`` bits of its index in ``rows``, and return whether that was done.

    The prefix is the high bits of the scope. If all scopes are equal, the position is used, and then the id. Nothing is done if
    the keys are all equal or have few sorted stretches.
    """
    if not _has_many_stretches(scopes, positions, ids):
        return False
    for numbers in (scopes, positions, ids):
        least = greatest = numbers[0]
        for row in range(len(numbers) - 1):
            least = min(least, numbers[row + 1])
            greatest = max(greatest, numbers[row + 1])
        if least == greatest:
            continue
        # The sign bit stays free.
        dropped_bits = np.uint64(max(1 + row_bits - leading_zeros(np.uint64(greatest) - np.uint64(least)), 0))
        for row in range(len(numbers)):
            rows[row] |= np.int64((np.uint64(numbers[row]) - np.uint64(least)) >> dropped_bits) << row_bits
        return True
    return False


@allocating
def _merge_sort(scopes: I64, positions: I64, ids: I64, order: I64) -> I64:
    """Return the row indexes ``order`` sorted stably by key. It merges sorted stretches in pairs, and may overwrite ``order``."""
    count = len(order)
    merged = np.empty(count, np.int64)
    bounds = np.zeros(count + 2, np.int64)
    stretches = 0
    for row in range(1, count + 1):
        a = order[min(row, count - 1)]
        b = order[row - 1]
        if row == count or _is_less(scopes[a], positions[a], ids[a], scopes[b], positions[b], ids[b]):
            stretches += 1
            bounds[stretches] = row
    while stretches > 1:
        for first in range(0, stretches, 2):
            left = bounds[first]
            middle = bounds[first + 1]
            right = middle
            end = bounds[min(first + 2, stretches)]
            for target in range(left, end):
                takes_right = left == middle
                if not takes_right and right < end:
                    a = order[right]
                    b = order[left]
                    takes_right = _is_less(scopes[a], positions[a], ids[a], scopes[b], positions[b], ids[b])
                if takes_right:
                    merged[target] = order[right]
                    right += 1
                else:
                    merged[target] = order[left]
                    left += 1
            bounds[first // 2 + 1] = end
        stretches = (stretches + 1) // 2
        order, merged = merged, order
    return order


@inlined
def _insertion_sort(scopes: I64, positions: I64, ids: I64, order: I64, begin: int, end: int) -> None:
    for unsorted in range(begin + 1, end):
        row = order[unsorted]
        place = unsorted
        while place > begin:
            before = order[place - 1]
            if not _is_less(scopes[row], positions[row], ids[row], scopes[before], positions[before], ids[before]):
                break
            order[place] = before
            place -= 1
        order[place] = row


@inlined
def _is_tie_sorted(scopes: I64, positions: I64, ids: I64, row_mask: int, order: I64, begin: int, end: int) -> bool:
    """Return whether the rows with one prefix are sorted already. Most are, because the rows of a scope arrive in their order."""
    for place in range(begin + 1, end):
        ahead = order[non_negative(min(place + _PREFETCHED_ROWS, len(order) - 1))] & row_mask
        prefetch(scopes, ahead, 0)
        prefetch(positions, ahead, 0)
        prefetch(ids, ahead, 0)
        row = non_negative(order[non_negative(place)])
        before = non_negative(order[non_negative(place - 1)])
        if _is_less(scopes[row], positions[row], ids[row], scopes[before], positions[before], ids[before]):
            return False
    return True


@allocating
def _sort_ties(scopes: I64, positions: I64, ids: I64, row_bits: int, max_rows: int, order: I64) -> I64:
    """Strip the prefixes from the sorted words in ``order``, and sort each "tie": the rows that had the same prefix.

    Ties of more than ``max_rows`` rows are left to the caller. The result has the begin and end of each of these.
    """
    large_ties = np.empty((len(order) // (max_rows + 1), 2), np.int64)
    row_mask = (1 << row_bits) - 1
    count = 0
    end = 0
    while end < len(order):
        begin = end
        prefix = order[begin] >> row_bits
        while end < len(order) and order[end] >> row_bits == prefix:
            order[end] &= row_mask
            end += 1
        if _is_tie_sorted(scopes, positions, ids, row_mask, order, begin, end):
            continue
        if end - begin > max_rows:
            large_ties[count, 0] = begin
            large_ties[count, 1] = end
            count += 1
        elif end - begin > _SMALL_TIE_ROWS:
            merged = _merge_sort(scopes, positions, ids, order[begin:end])
            for place in range(len(merged)):
                order[begin + place] = merged[place]
        else:
            _insertion_sort(scopes, positions, ids, order, begin, end)
    return large_ties[:count]


@kernel
def _drop_cancelled(scopes: I64, positions: I64, ids: I64, is_removal: Mask, order: I64) -> int:
    """Keep of each key a removal that comes first and an addition that comes last. Return how many rows ``order`` then has."""
    removals = 0
    for row in range(len(is_removal)):
        removals += is_removal[row]
    if removals == 0:
        return len(order)
    count = 0
    is_first = True
    for place in range(len(order)):
        row = order[place]
        is_last = True
        if place + 1 < len(order):
            after = order[place + 1]
            is_last = ids[row] != ids[after] or positions[row] != positions[after] or scopes[row] != scopes[after]
        if is_first if is_removal[row] else is_last:
            order[count] = row
            count += 1
        is_first = is_last
    return count


@allocating
def _merge_net_changes(scopes: I64, positions: I64, ids: I64, is_removal: Mask) -> I64 | None:
    """Do all of `sort_net_changes` in one call, unless NumPy would sort faster."""
    if _has_many_stretches(scopes, positions, ids):
        return None
    order: I64 = _merge_sort(scopes, positions, ids, np.arange(len(ids)))
    return order[: _drop_cancelled(scopes, positions, ids, is_removal, order)]


@allocating
def gather_keys(keys: I64, rows: I64) -> tuple[I64, int]:
    """Return the keys of some rows as int64[3, rows], and how many are removals. The fourth row of ``keys`` has the signs."""
    gathered = np.empty((3, len(rows)), np.int64)
    removals = 0
    for number in range(len(rows)):
        for column in range(3):
            gathered[column, number] = keys[column, rows[number]]
        removals += keys[3, rows[number]] < 0
    return gathered, removals


@inlined
def _count_less(scopes: I64, positions: I64, ids: I64, scope: int, position: int, row_id: int, low: int) -> int:
    """Return how many keys are smaller. Sought keys mostly ascend, so the search gallops on from the previous result."""
    if low > 0 and not _is_less(scopes[low - 1], positions[low - 1], ids[low - 1], scope, position, row_id):
        low = 0
    high = low
    step = 1
    while high < len(scopes) and _is_less(scopes[high], positions[high], ids[high], scope, position, row_id):
        low = high + 1
        high = min(high + step, len(scopes))
        step *= 4
    while low < high:
        middle = (low + high) >> 1
        if _is_less(scopes[middle], positions[middle], ids[middle], scope, position, row_id):
            low = middle + 1
        else:
            high = middle
    return low


@allocating
def _search(scopes: I64, positions: I64, ids: I64, sought_scopes: I64, sought_positions: I64, sought_ids: I64) -> I64:
    counts = np.empty(len(sought_scopes), np.int64)
    count = 0
    for number in range(len(counts)):
        scope = sought_scopes[number]
        count = _count_less(scopes, positions, ids, scope, sought_positions[number], sought_ids[number], count)
        counts[number] = count
    return counts


@allocating
def locate_regions(scopes: I64, positions: I64, regions: I64) -> tuple[I64, I64]:
    """Return where each region of `Regions.as_array` begins and ends among sorted keys."""
    begins = np.empty(regions.shape[1], np.int64)
    ends = np.empty(regions.shape[1], np.int64)
    begin = 0
    end = 0
    for number in range(len(begins)):
        scope = regions[0, number]
        # No id is below the least one, so any array can stand for the ids.
        begin = _count_less(scopes, positions, positions, scope, regions[1, number], _LEAST_ID, begin)
        end = _count_less(scopes, positions, positions, scope, regions[2, number] + 1, _LEAST_ID, max(begin, end))
        begins[number] = begin
        ends[number] = end
    return begins, ends


@allocating
def find_net_rows(keys: I64, page_bounds: I64, regions: I64) -> I64 | None:
    """Return the indexes of the rows in some regions that no removal cancels, sorted by key, or None if the regions overlap.

    This is a whole lookup in a few small pages. ``keys`` is int64[4, rows], with the keys and signs of one page after the other,
    and ``page_bounds`` says where each page begins and ends.
    """
    scopes, positions, ids, signs = keys[0], keys[1], keys[2], keys[3]
    rows = np.empty(len(ids), np.int64)
    is_removal = np.zeros(len(ids), np.bool_)
    count = 0
    for page in range(len(page_bounds) - 1):
        first, end = page_bounds[page], page_bounds[page + 1]
        begins, ends = locate_regions(scopes[first:end], positions[first:end], regions)
        for row in expand_ranges(begins, ends):
            if count and first + row <= rows[count - 1]:
                return None
            rows[count] = first + row
            is_removal[first + row] = signs[first + row] < 0
            count += 1
    order: I64 = _merge_sort(scopes, positions, ids, rows[:count])
    count = 0
    for row in order[: _drop_cancelled(scopes, positions, ids, is_removal, order)]:
        order[count] = row
        count += not is_removal[row]
    return order[:count]


@inlined
def _misses_positions(regions: I64, number: int, least: int, greatest: int) -> bool:
    return bool(regions[2, number] < least or regions[1, number] > greatest)


@brief_kernel
def narrow_regions(regions: I64, first_scope: int, last_scope: int, least: int, greatest: int) -> tuple[int, int]:
    """Return the range of ascending regions that a page may have, given its first and last scope and its extreme positions."""
    scopes = regions[0]
    first = _count_less(scopes, scopes, scopes, first_scope, _LEAST_ID, _LEAST_ID, 0)
    while first < len(scopes) and scopes[first] <= last_scope and _misses_positions(regions, first, least, greatest):
        first += 1
    end = first
    while end < len(scopes) and scopes[end] <= last_scope:
        end += 1
    return first, end


@inlined
def _find_hits(scopes: I64, positions: I64, regions: I64, limits: tuple[int, int, int, int], hits: I64) -> int:
    first_region, end_region, least, greatest = limits
    count = 0
    begin = 0
    end = 0
    for number in range(first_region, end_region):
        if _misses_positions(regions, number, least, greatest):
            continue
        scope = regions[0, number]
        begin = _count_less(scopes, positions, positions, scope, regions[1, number], _LEAST_ID, begin)
        end = _count_less(scopes, positions, positions, scope, regions[2, number] + 1, _LEAST_ID, max(begin, end))
        if begin < end:
            hits[count, 0] = number
            hits[count, 1] = begin
            hits[count, 2] = end
            count += 1
    return count


@brief_kernel
def find_few_hits(scopes: I64, positions: I64, regions: I64, limits: tuple[int, int, int, int], hits: I64) -> int:
    """Write a hit for each region that has some of the sorted keys: its number, begin and end. Return how many there are.

    ``limits`` are the result of `narrow_regions`, and the least and greatest of the positions.
    """
    return int(_find_hits(scopes, positions, regions, limits, hits))


@kernel
def find_many_hits(scopes: I64, positions: I64, regions: I64, limits: tuple[int, int, int, int], hits: I64) -> int:
    """Like `find_few_hits`, but release the GIL."""
    return int(_find_hits(scopes, positions, regions, limits, hits))


@brief_kernel
def list_hit_rows(hits: I64, rows: I64) -> None:
    """Fill an array with the numbers of all rows of some hits."""
    count = 0
    for hit in range(len(hits)):
        for row in range(hits[hit, 1], hits[hit, 2]):
            rows[count] = row
            count += 1


@brief_kernel
def add_hit_counts(hits: I64, counts: I64) -> None:
    """Add the rows of each hit to the count of its region."""
    for hit in range(len(hits)):
        counts[hits[hit, 0]] += hits[hit, 2] - hits[hit, 1]


@brief_kernel
def cut_long_hits(hits: I64, positions: I64, nth: int, direction: int, limits: I64) -> None:
    """Set the limit of each region to the position of its n-th row in a direction, if its hit has so many."""
    for hit in range(len(hits)):
        begin = hits[hit, 1]
        end = hits[hit, 2]
        if end - begin >= nth:
            limits[hits[hit, 0]] = positions[begin + nth - 1 if direction > 0 else end - nth]


@allocating
def expand_ranges(begins: I64, ends: I64) -> I64:
    """Return all numbers from each begin to before its end."""
    total = 0
    for number in range(len(begins)):
        total += max(ends[number] - begins[number], 0)
    rows = np.empty(total, np.int64)
    count = 0
    for number in range(len(begins)):
        for row in range(begins[number], ends[number]):
            rows[count] = row
            count += 1
    return rows


@kernel
def mark_slots(firsts: I64, lasts: I64, slot_bits: int, bitmap: U8) -> tuple[int, int, int]:
    """Set the bit of the slot in which each of at least one range begins. The size of the bitmap is a power of two.

    Return the least and the greatest position, and the most slots that a range touches.

    `runs` keeps such a bitmap for each page, so that lookups can skip the page. Here, a slot is 2 ** ``slot_bits`` positions.
    """
    least = firsts[0]
    greatest = lasts[0]
    width = 1
    for number in range(len(firsts)):
        slot = firsts[number] >> slot_bits
        bitmap[(slot >> 3) & (len(bitmap) - 1)] |= 1 << (slot & 7)
        least = min(least, firsts[number])
        greatest = max(greatest, lasts[number])
        width = max(width, 1 + (lasts[number] >> slot_bits) - slot)
    return least, greatest, width


@inlined
def _choose_slot(slots: NDArray[np.int32], hashed: int, time: int) -> int:
    word = (np.uint64(hashed) + np.uint64(time)) * np.uint64(0x9E3779B97F4A7C15)
    word = (word ^ (word >> np.uint64(32))) * np.uint64(0xBF58476D1CE4E5B9)
    return int(np.int64(word >> np.uint64(32))) & (len(slots) - 1)


@inlined
def _probe(slots: NDArray[np.int32], hashes: I64, times: I64, hashed: int, time: int) -> int:
    """Return the slot of a pair, or the free one for it."""
    slot: int = _choose_slot(slots, hashed, time)
    while True:
        row = slots[non_negative(slot)]
        if row < 0 or (hashes[row] == hashed and times[row] == time):
            return slot
        slot = (slot + 1) & (len(slots) - 1)


@allocating
def insert_pairs(slots: NDArray[np.int32], hashes: I64, times: I64, numbers: I64) -> I64:
    """Insert each row's pair into the hash table ``slots``, and return the first row with each distinct pair.

    Distinct pairs are numbered in the order in which they first occur, and ``numbers`` gets the number of each row's pair.
    """
    slots[:] = -1
    first_rows = np.empty(len(hashes), np.int64)
    count = 0
    for row in range(len(hashes)):
        if row and hashes[row] == hashes[row - 1] and times[row] == times[row - 1]:
            numbers[row] = numbers[row - 1]
            continue
        ahead = row + _PREFETCHED_ROWS
        if ahead < len(hashes):
            prefetch(slots, _choose_slot(slots, hashes[ahead], times[ahead]), 0)
        slot = non_negative(_probe(slots, hashes, times, hashes[row], times[row]))
        if slots[slot] < 0:
            slots[slot] = row
            first_rows[count] = row
            numbers[row] = count
            count += 1
        else:
            numbers[row] = numbers[slots[slot]]
    return first_rows[:count]


@allocating
def find_pairs(slots: NDArray[np.int32], hashes: I64, times: I64, sought_hashes: I64, sought_times: I64) -> I64:
    """Return the first row with each sought pair, or −1 if the hash table does not have the pair."""
    rows = np.empty(len(sought_hashes), np.int64)
    for number in range(len(rows)):
        rows[number] = slots[_probe(slots, hashes, times, sought_hashes[number], sought_times[number])]
    return rows


@allocating
def distribute_rows(numbers: I64, next_places: I64) -> I64:
    """Return the rows in the order of their numbers, given where each number begins: a counting sort."""
    order = np.empty(len(numbers), np.int64)
    for row in range(len(numbers)):
        order[next_places[numbers[row]]] = row
        next_places[numbers[row]] += 1
    return order


@allocating
def find_nth_least(numbers: I64, bounds: I64, nth: int) -> I64:
    """Return the n-th least number between each two bounds, or the greatest if there are fewer."""
    limits = np.empty(len(bounds) - 1, np.int64)
    least = np.empty(min(nth, len(numbers)) + 1, np.int64)
    for group in range(len(limits)):
        count = 0
        for row in range(bounds[group], bounds[group + 1]):
            # An insertion sort, which drops what falls behind the n-th place.
            place = count
            while place > 0 and least[place - 1] > numbers[row]:
                least[place] = least[place - 1]
                place -= 1
            least[place] = numbers[row]
            count = min(count + 1, nth)
        limits[group] = least[count - 1]
    return limits


@inlined
def _mix(hashed: int, value: int) -> np.int64:
    """Return a hash that also covers a value. The scrambling is the finalizer of SplitMix64."""
    word = np.uint64(hashed) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(value) + np.uint64(1)
    word = (word ^ (word >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    word = (word ^ (word >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return np.int64(word ^ (word >> np.uint64(31)))


@kernel
def mix_into(hashes: I64, values: I64) -> None:
    """Let each hash also cover a value."""
    for row in range(len(hashes)):
        hashes[row] = _mix(hashes[row], values[row])


_inlined_xxh64 = inlined(xxh64.py_func)


@kernel
def mix_strings_into(hashes: I64, text: U8, offsets: I64, seed: int) -> None:
    """Let each hash also cover the XXH64 of the text between two offsets."""
    hashed = np.uint64(0)
    for row in range(len(hashes)):
        if row == 0 or not _are_texts_equal(text, offsets, row, row - 1):  # stored rows mostly repeat their keys
            hashed = _inlined_xxh64(text, offsets[row], offsets[row + 1] - offsets[row], np.uint64(seed))
        hashes[row] = _mix(hashes[row], hashed)


@kernel
def repeats_texts(text: U8, offsets: I64, other_rows: I64) -> bool:
    """Return whether the text of each row equals that of the row which ``other_rows`` names for it."""
    for row in range(len(other_rows)):  # noqa: SIM110 — numba has no generators
        if not _are_texts_equal(text, offsets, row, other_rows[row]):
            return False
    return True


@inlined
def _are_texts_equal(text: U8, offsets: I64, row: int, other_row: int) -> bool:
    start = offsets[non_negative(row)]
    other_start = offsets[non_negative(other_row)]
    length = offsets[non_negative(row + 1)] - start
    if length != offsets[non_negative(other_row + 1)] - other_start:
        return False
    if length < 8:
        while length and text[non_negative(start + length - 1)] == text[non_negative(other_start + length - 1)]:
            length -= 1
        return bool(length == 0)
    # From the end, where ids differ. The first word may overlap the second.
    for at in range(length - 8, 0, -8):
        if load_word(text, start, at) != load_word(text, other_start, at):
            return False
    return bool(load_word(text, start, 0) == load_word(text, other_start, 0))
