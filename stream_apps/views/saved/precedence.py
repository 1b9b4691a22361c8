"""Finds which entries of a view are replaced by newer ones, so that a scan can skip them without merging files.

`current` uses it for queries. Rows are identified by the 128-bit digest of their primary key. The highest version wins, and among
equal versions a deletion (a "tombstone"), as in Cassandra.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.query.views.versions import VERSION
from fluvial.stream_apps.views.saved.entries import DELETED_MS, KEY_DIGEST, find_tombstones

U64 = NDArray[np.uint64]
# The columns that `Ranks` needs.
RANK_COLUMNS = (KEY_DIGEST, VERSION, DELETED_MS)
_MAX_FILTER_BITS = 24


@dataclass(frozen=True, slots=True)
class Ranks:
    """The halves of the digests of some entries, and their ranks: the version, and then a bit for a tombstone."""

    high: U64
    low: U64
    rank: U64

    @classmethod
    def of(cls, entries: pa.Table) -> Self:
        """Return the ranks of entries with the `RANK_COLUMNS`."""
        digests = entries[KEY_DIGEST].combine_chunks().cast(pa.binary(16))
        halves = np.frombuffer(digests.buffers()[1] or b"", np.uint64, 2 * len(digests), 16 * digests.offset)
        versions = entries[VERSION].to_numpy().astype(np.uint64)
        return cls(halves[::2], halves[1::2], (versions << np.uint64(1)) | find_tombstones(entries))

    @classmethod
    def join(cls, parts: Iterable["Ranks"]) -> Self:
        """Return the ranks of several parts, in their order."""
        columns = [(np.zeros(0, np.uint64),) * 3, *((part.high, part.low, part.rank) for part in parts)]
        return cls(*map(np.concatenate, zip(*columns, strict=True)))

    @property
    def is_row(self) -> Mask:
        """Which entries are no tombstones."""
        return np.asarray(self.rank & np.uint64(1) == 0)


class Overlay:
    """An immutable index of newer entries in memory. They are compared with each other, and with older ones file by file.

    Attributes:
        is_row: which of its entries are the newest of their row among these, and are no tombstones.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._positions = positions = _sort_newest(ranks)
        self._newest = Ranks(ranks.high[positions], ranks.low[positions], ranks.rank[positions])
        self.is_row = np.zeros(len(ranks.rank), np.bool_)
        self.is_row[positions] = self._newest.is_row
        # Most other entries have no competitor, which the first bits of their digests show without a search.
        bits = min(len(positions).bit_length() + 5, _MAX_FILTER_BITS)
        self._shift = np.uint64(64 - bits)
        self._filter = np.zeros(1 << bits, np.bool_)
        self._filter[(self._newest.high >> self._shift).view(np.int64)] = True

    def compare(self, others: Ranks) -> tuple[I64, I64]:
        """Return the positions of the replaced entries in ``others``, and in the overlay. In a tie, the overlay's entry wins."""
        newest = self._newest
        rows = np.flatnonzero(self._filter[(others.high >> self._shift).view(np.int64)])
        rows = rows[np.argsort(others.high[rows])]  # an ordered search stays in the cache
        places = np.searchsorted(newest.high, others.high[rows])
        losers, own_losers = [rows[:0]], [rows[:0]]
        # A further round is only needed if two digests have the same first half.
        while len(rows):
            is_close = places < len(newest.high)
            is_close[is_close] = newest.high[places[is_close]] == others.high[rows[is_close]]
            rows, places = rows[is_close], places[is_close]
            is_same = newest.low[places] == others.low[rows]
            has_lost = others.rank[rows] <= newest.rank[places]
            losers.append(rows[is_same & has_lost])
            own_losers.append(self._positions[places[is_same & ~has_lost]])
            rows, places = rows[~is_same], places[~is_same] + 1
        return np.concatenate(losers), np.concatenate(own_losers)


def _sort_newest(ranks: Ranks) -> I64:
    """Return the position of the highest rank of each digest, in the order of the digests."""
    if not len(ranks.rank):
        return np.zeros(0, np.int64)
    order = np.argsort(ranks.high)
    is_same_high = np.diff(ranks.high[order]) == 0
    is_same_low = np.diff(ranks.low[order]) == 0
    if (is_same_high & ~is_same_low).any():  # sorting by both halves takes many times as long
        order = np.lexsort((ranks.low, ranks.high))
        is_same_low = np.diff(ranks.low[order]) == 0
    is_first = np.append(True, ~(is_same_high & is_same_low))
    if is_first.all():
        return order
    groups = np.cumsum(is_first) - 1
    sorted_ranks = ranks.rank[order]
    is_highest = sorted_ranks == np.maximum.reduceat(sorted_ranks, np.flatnonzero(is_first))[groups]
    positions = np.zeros(groups[-1] + 1, np.int64)
    positions[groups[is_highest]] = order[is_highest]
    return positions
