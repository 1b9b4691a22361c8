"""A compiled hash table of pairs of integers, such as the hash of a key and a time."""

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.columns import read_only
from fluvial.columnar.records import I64
from fluvial.compiling import allocating, inlined, non_negative

ABSENT = -1


class PairIndex:
    """Numbers the distinct pairs in the order in which they first occur.

    Attributes:
        numbers: that of each row's pair.
        first_rows: the first row of each number.
    """

    def __init__(self, hashes: I64, times: I64) -> None:
        self._pairs = (read_only(hashes), read_only(times))
        self._slots = np.full(2 << len(hashes).bit_length(), ABSENT, np.int32)
        self.numbers: I64 = np.empty(len(hashes), np.int64)
        self.first_rows: I64 = _insert(self._slots, *self._pairs, self.numbers)

    def find(self, hashes: I64, times: I64) -> I64:
        """Return the first row with each of some pairs, or `ABSENT`."""
        rows: I64 = _find(self._slots, *self._pairs, read_only(hashes), read_only(times))
        return rows

    def group_rows(self) -> tuple[I64, I64]:
        """Return the rows by their numbers, equal ones in their order; and where each number begins there, and the last ends."""
        bounds = np.append(0, np.cumsum(np.bincount(self.numbers)))
        return _distribute(self.numbers, bounds.copy()), bounds


@inlined
def _probe(slots: NDArray[np.int32], hashes: I64, times: I64, hashed: int, time: int) -> int:
    """Return the slot of a pair, or the free one for it."""
    word = (np.uint64(hashed) + np.uint64(time)) * np.uint64(0x9E3779B97F4A7C15)
    word = (word ^ (word >> np.uint64(32))) * np.uint64(0xBF58476D1CE4E5B9)
    slot = int(np.int64(word >> np.uint64(32))) & (len(slots) - 1)
    while True:
        row = slots[non_negative(slot)]
        if row < 0 or (hashes[row] == hashed and times[row] == time):
            return slot
        slot = (slot + 1) & (len(slots) - 1)


@allocating
def _insert(slots: NDArray[np.int32], hashes: I64, times: I64, numbers: I64) -> I64:
    first_rows = np.empty(len(hashes), np.int64)
    count = 0
    for row in range(len(hashes)):
        slot = _probe(slots, hashes, times, hashes[row], times[row])
        if slots[slot] == ABSENT:
            slots[slot] = row
            first_rows[count] = row
            numbers[row] = count
            count += 1
        else:
            numbers[row] = numbers[slots[slot]]
    return first_rows[:count]


@allocating
def _find(slots: NDArray[np.int32], hashes: I64, times: I64, sought_hashes: I64, sought_times: I64) -> I64:
    rows = np.empty(len(sought_hashes), np.int64)
    for number in range(len(rows)):
        rows[number] = slots[_probe(slots, hashes, times, sought_hashes[number], sought_times[number])]
    return rows


@allocating
def _distribute(numbers: I64, next_places: I64) -> I64:
    order = np.empty(len(numbers), np.int64)
    for row in range(len(numbers)):
        order[next_places[numbers[row]]] = row
        next_places[numbers[row]] += 1
    return order
