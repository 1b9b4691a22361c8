"""Times and time ranges of many keys, searched a column at a time. A key is the 64-bit hash of its fields."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import kernel, non_negative
from fluvial.base.formats.columnar.hashing import hash_spans
from fluvial.base.formats.columnar.records import I64, Mask, Spans

# Beyond every event time, in both directions, and exact as a double.
ENDLESS = 1 << 52
# Multiplying by an odd number loses no bits.
_ODD = np.int64(0x2545F4914F6CDD1D)
# Positions relative to the first instant after a time.
_PRECEDING = -1
_FOLLOWING = 0


def hash_keys(fields: Sequence[Spans]) -> I64:
    """Return the hash of each key. Checkpoints and copies of rows store it, so it must never change."""
    hashes = np.zeros(len(fields[0]), np.int64)
    for seed, field in enumerate(fields):
        hashes = combine(hashes, hash_spans(field, seed).view(np.int64))
    return hashes


def combine(hashes: I64, numbers: I64) -> I64:
    """Return a hash of each pair of a hash and a number."""
    return hashes * _ODD + numbers


def pairs(groups: I64, numbers: I64) -> NDArray[Any]:
    """Return values that numpy sorts, searches and compares by group and then by number: complex numbers."""
    result = np.empty(len(groups), np.complex128)
    result.real = groups
    result.imag = np.clip(numbers, -ENDLESS, ENDLESS)
    return result


def find(ascending: I64, values: I64) -> I64:
    """Return the position of each value, and −1 for those that are missing."""
    if not len(ascending):
        return np.full(len(values), -1, np.int64)
    positions = np.minimum(np.searchsorted(ascending, values), len(ascending) - 1)
    return np.where(ascending[positions] == values, positions, -1)


class KeyTimes:
    """Instants of keys, each with a value; by default the instant itself.

    >>> instants = KeyTimes(keys=np.array([7, 7, 8]), times=np.array([10, 30, 20]))
    >>> instants.greatest_through(np.array([7, 7]), np.array([29, 30]))
    array([10, 30])
    >>> instants.least_after(np.array([7, 8]), np.array([10, 10]))
    array([30, 20])
    """

    def __init__(self, keys: I64, times: I64, values: I64 | None = None) -> None:
        # A repair searches for every event that it reads. The low bits of a key lead to the few instants that may be its own.
        bucket_count = 2 << len(keys).bit_length()
        buckets = keys & (bucket_count - 1)
        order = np.lexsort((times, keys, buckets))
        self._bucket_bounds = np.append(0, np.cumsum(np.bincount(buckets, minlength=bucket_count)))
        self._keys = keys[order]
        self._times = np.clip(times[order], -ENDLESS, ENDLESS)
        groups = np.cumsum(self._keys != np.roll(self._keys, 1))
        self._values = pairs(groups, (times if values is None else values)[order])

    def greatest_through(self, keys: I64, times: I64) -> I64:
        """Return the greatest value of each key at or before a time; −`ENDLESS` if it has none."""
        return self._running_maxima.take(self._search(keys, times, _PRECEDING))

    def least_after(self, keys: I64, times: I64) -> I64:
        """Return the least value of each key after a time; `ENDLESS` if it has none."""
        minima = np.minimum.accumulate(self._values[::-1])[::-1].imag.astype(np.int64)
        return np.append(minima, ENDLESS).take(self._search(keys, times, _FOLLOWING))

    @cached_property
    def _running_maxima(self) -> I64:
        """The greatest value of its key up to each instant; the last element is for the position −1."""
        return np.append(np.maximum.accumulate(self._values).imag.astype(np.int64), -ENDLESS)

    def _search(self, keys: I64, times: I64, side: int) -> I64:
        """Return the position of each key's nearest instant on one side of a time; −1 if there is none."""
        positions = np.empty(len(keys), np.int64)
        # Read-only and strided arrays would need kernels of their own.
        keys = np.require(keys, np.int64, ("C", "W"))
        times = np.clip(times, -ENDLESS, ENDLESS)
        _search_buckets(self._bucket_bounds, self._keys, self._times, keys, times, side, positions)
        return positions


@kernel
def _search_buckets(
    bounds: I64, sorted_keys: I64, sorted_times: I64, keys: I64, times: I64, side: int, positions: I64
) -> None:
    for row in range(len(keys)):
        key = keys[row]
        bucket = non_negative(key & (len(bounds) - 2))
        low = bounds[bucket]
        high = bounds[bucket + 1]
        while low < high:
            middle = non_negative((low + high) >> 1)
            if (sorted_keys[middle] < key) | ((sorted_keys[middle] == key) & (sorted_times[middle] <= times[row])):
                low = middle + 1
            else:
                high = middle
        position = low + side
        positions[row] = position if 0 <= position < len(sorted_keys) and sorted_keys[position] == key else -1


def compile_search() -> None:
    """Compile the search of `KeyTimes`, or load it from numba's cache. Blocking."""
    zeros = np.zeros(1, np.int64)
    KeyTimes(zeros, zeros).greatest_through(zeros, zeros)


class KeyRanges:
    """Time ranges of keys, which include both ``firsts`` and ``lasts``.

    >>> ranges = KeyRanges(keys=np.array([7]), firsts=np.array([10]), lasts=np.array([20]))
    >>> ranges.contain(np.array([7, 7, 8]), np.array([20, 21, 15])).tolist()
    [True, False, False]
    """

    def __init__(self, keys: I64, firsts: I64, lasts: I64) -> None:
        self._lasts = KeyTimes(keys, firsts, lasts)

    def overlap(self, keys: I64, firsts: I64, lasts: I64) -> Mask:
        """Return for each given range whether one of its key begins at or before its end, and ends at or after its start."""
        greatest = self._lasts.greatest_through(keys, lasts)
        return (greatest >= firsts) & (greatest > -ENDLESS)

    def contain(self, keys: I64, times: I64) -> Mask:
        """Return for each instant whether it is in a range of its key."""
        return self.overlap(keys, times, times)


class TimeRanges:
    """Time ranges without keys, which include both ``firsts`` and ``lasts``."""

    def __init__(self, firsts: I64, lasts: I64) -> None:
        order = np.argsort(firsts)
        reached = np.concatenate([[-2 * ENDLESS], np.maximum.accumulate(lasts[order])])
        # Thousands of keys may have the same window. Only the ranges that reach further need to be searched.
        further = np.flatnonzero(reached[1:] > reached[:-1])
        self._firsts = firsts[order[further]]
        self._lasts = reached[np.append(0, further + 1)]

    def overlap(self, firsts: I64, lasts: I64) -> Mask:
        """Return for each given range whether it shares an instant with one of these."""
        overlaps: Mask = self._lasts[np.searchsorted(self._firsts, lasts, side="right")] >= firsts
        return overlaps
