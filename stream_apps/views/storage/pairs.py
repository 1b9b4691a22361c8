"""A compiled hash table of pairs of integers, such as a key's hash and a time, with which stores and nodes group rows."""

import numpy as np

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.views.storage.kernels import distribute_rows, find_pairs, insert_pairs

ABSENT = -1


class PairIndex:
    """Numbers the distinct pairs in the order in which they first occur.

    Attributes:
        numbers: for each row, the number of its pair.
        first_rows: the first row of each number.
    """

    def __init__(self, hashes: I64, times: I64) -> None:
        self._pairs = (read_only(hashes), read_only(times))
        self._slots = np.empty(2 << len(hashes).bit_length(), np.int32)
        self.numbers: I64 = np.empty(len(hashes), np.int64)
        self.first_rows: I64 = insert_pairs(self._slots, *self._pairs, self.numbers)

    def find(self, hashes: I64, times: I64) -> I64:
        """Return the first row with each of some pairs, or `ABSENT`."""
        rows: I64 = find_pairs(self._slots, *self._pairs, read_only(hashes), read_only(times))
        return rows

    def group_rows(self) -> tuple[I64, I64]:
        """Return the row indexes, stably sorted by the number of their pair, and the offsets that delimit the groups."""
        bounds = np.concatenate(([0], np.bincount(self.numbers).cumsum()))
        return distribute_rows(self.numbers, bounds.copy()), bounds
