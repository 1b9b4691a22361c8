"""Regions, which say what a lookup reads from a store. A region is a range of positions within one scope."""

from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.storage.changes import ends_of, is_ascending, starts_of
from fluvial.stream_apps.views.storage.hashing import LAST
from fluvial.stream_apps.views.storage.kernels import Keys, locate_regions, search_keys, sort_keys
from fluvial.stream_apps.views.storage.pairs import PairIndex


def first_keys(scopes: I64, positions: I64) -> Keys:
    """Return the keys that precede all rows at some positions."""
    return scopes, positions, np.full(len(scopes), -(1 << 63))


@dataclass(slots=True)  # never changed, but a frozen one is slow to create
class Regions:
    """Region i has the rows of ``scopes[i]`` from the position ``firsts[i]`` through ``lasts[i]``."""

    scopes: I64
    firsts: I64
    lasts: I64

    @classmethod
    def of_sorted(cls, keys: Keys) -> "Regions":
        """Return one region for each distinct pair of scope and position among sorted keys."""
        scopes, positions, _ = keys
        return cls(scopes, positions, positions)[starts_of(scopes, positions)]

    @classmethod
    def of_rows(cls, scopes: I64, positions: I64) -> "Regions":
        """Return one region for each distinct pair of scope and position, in ascending order. The rows may have any order."""
        rows = PairIndex(scopes, positions).first_rows
        return cls(scopes, positions, positions)[rows[sort_keys((scopes[rows], positions[rows], rows))]]

    @classmethod
    def of_scopes(cls, scopes: I64, first: int = -LAST, last: int = LAST) -> "Regions":
        """Return a region with the same range of positions for each scope. By default, it covers the whole scope."""
        return cls(scopes, np.full(len(scopes), first), np.full(len(scopes), last))

    def __len__(self) -> int:
        return len(self.scopes)

    def __getitem__(self, chosen: slice | I64 | Mask) -> "Regions":
        return Regions(self.scopes[chosen], self.firsts[chosen], self.lasts[chosen])

    def __or__(self, other: "Regions") -> "Regions":
        if not len(self):
            return other.merged()
        return Regions(*np.concatenate([self.as_array(), other.as_array()], axis=1)).merged()

    def as_array(self) -> I64:
        """Return a copy as int64[3, regions]."""
        return np.array([self.scopes, self.firsts, self.lasts], np.int64)

    def merged(self) -> "Regions":
        """Return the same rows as ascending regions that do not overlap: 1…5, 9…9, 3…7 becomes 1…7, 9…9."""
        if is_ascending(self.scopes):
            return self
        order = sort_keys((self.scopes, self.firsts, self.firsts))
        scopes = self.scopes[order]
        firsts = self.firsts[order]
        # Where the n-th end is before the next start, n regions have begun and all of them have ended.
        lasts = self.lasts[sort_keys((self.scopes, self.lasts, self.lasts))]
        is_start = starts_of(scopes)
        is_start[1:] |= firsts[1:] > lasts[:-1]
        return Regions(scopes[is_start], firsts[is_start], lasts[ends_of(is_start)])

    def without_overlaps(self) -> "Regions":
        """Trim ascending regions so that each begins after the one before. A row in several regions then counts only once."""
        if is_ascending(self.scopes):
            return self
        firsts = self.firsts.copy()
        follows = 1 + np.flatnonzero(self.scopes[1:] == self.scopes[:-1])
        firsts[follows] = np.maximum(firsts[follows], self.lasts[follows - 1] + 1)
        return Regions(self.scopes, firsts, self.lasts)

    def locate(self, keys: Keys) -> tuple[I64, I64]:
        """Return where each region begins and ends among sorted keys."""
        scopes, positions, _ = keys
        begins, ends = locate_regions(read_only(scopes), read_only(positions), self.as_array())
        return begins, ends

    def contain(self, scopes: I64, positions: I64) -> Mask:
        """Return which rows are inside. The regions must be `merged`, and not empty."""
        candidates = search_keys((self.scopes, self.firsts, self.firsts), first_keys(scopes, positions + 1)) - 1
        is_inside: Mask = (
            (candidates >= 0) & (self.scopes[candidates] == scopes) & (self.lasts[candidates] >= positions)
        )
        return is_inside


NO_REGIONS = Regions(*np.zeros((3, 0), np.int64))
