"""Times and time ranges of many keys, searched without a loop. A key is the 64-bit hash of its fields."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.records import I64, Mask, Spans
from fluvial.engine.hashing import hash_spans

# Beyond every event time, in both directions, and exact as a double.
ENDLESS = 1 << 52
# Multiplying by an odd number loses no bits.
_ODD = np.int64(0x2545F4914F6CDD1D)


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
        self._keys, groups = np.unique(keys, return_inverse=True)
        points = pairs(groups, times)
        order = np.argsort(points, kind="stable")
        self._points = points[order]
        self._values = pairs(groups, times if values is None else values)[order]

    def greatest_through(self, keys: I64, times: I64) -> I64:
        """Return the greatest value of each key at or before a time; −`ENDLESS` if it has none."""
        return self._look_up(np.maximum.accumulate(self._values), keys, times, 0, -ENDLESS)

    def least_after(self, keys: I64, times: I64) -> I64:
        """Return the least value of each key after a time; `ENDLESS` if it has none."""
        return self._look_up(np.minimum.accumulate(self._values[::-1])[::-1], keys, times, 1, ENDLESS)

    def _look_up(self, values: NDArray[Any], keys: I64, times: I64, step: int, default: int) -> I64:
        result = np.full(len(keys), default, np.int64)
        groups = find(self._keys, keys)
        asked = np.flatnonzero(groups >= 0)
        positions = np.searchsorted(self._points, pairs(groups[asked], times[asked]), side="right") - 1 + step
        neighbours = values[np.clip(positions, 0, len(values) - 1)]
        exists = (positions >= 0) & (positions < len(values)) & (neighbours.real == groups[asked])
        result[asked[exists]] = neighbours.imag[exists]
        return result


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
        self._firsts = firsts[order]
        self._lasts = np.concatenate([[-2 * ENDLESS], np.maximum.accumulate(lasts[order])])

    def overlap(self, firsts: I64, lasts: I64) -> Mask:
        """Return for each given range whether it shares an instant with one of these."""
        overlaps: Mask = self._lasts[np.searchsorted(self._firsts, lasts, side="right")] >= firsts
        return overlaps
