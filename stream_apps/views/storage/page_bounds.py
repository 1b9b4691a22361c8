"""Finds the pages that a store must search for some regions, with array operations instead of a Python loop over the pages."""

from collections.abc import Sequence
from functools import cached_property

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Page


class Bounds:
    """The least and greatest scope and position of each of some pages, or of some sets of pages."""

    def __init__(self, rows: Sequence[tuple[int, int, int, int]]) -> None:
        columns: list[I64] = list(np.array(rows, np.int64).reshape(-1, 4).T.copy())
        self.least_scopes, self.greatest_scopes, self.least_positions, self.greatest_positions = columns

    @classmethod
    def of_pages(cls, pages: Sequence[Page]) -> "Bounds":
        """Return the bounds of single pages."""
        return cls(
            [(page.first_key[0], page.last_key[0], page.least_position, page.greatest_position) for page in pages]
        )

    @cached_property
    def hull(self) -> tuple[int, int, int, int]:
        """The least and greatest scope, and the least and greatest position, over all entries."""
        scopes = (int(self.least_scopes.min()), int(self.greatest_scopes.max()))
        return *scopes, int(self.least_positions.min()), int(self.greatest_positions.max())


class BoundsSearch:
    """Compares some regions with any number of `Bounds`. The regions are only sorted for the first comparison."""

    def __init__(self, regions: Regions) -> None:
        self._regions = regions

    @cached_property
    def _sorted_limits(self) -> tuple[I64, I64, I64]:
        regions = self._regions
        # An empty region may end before it begins.
        return np.sort(regions.scopes), np.sort(regions.firsts), np.sort(np.maximum(regions.firsts, regions.lasts))

    def select(self, bounds: Bounds) -> list[int]:
        """Return the ascending indexes of the entries that overlap both the scopes and the positions of the regions."""
        scopes, firsts, lasts = self._sorted_limits
        has_scope = _find_overlaps(scopes, scopes, bounds.least_scopes, bounds.greatest_scopes)
        has_position = _find_overlaps(firsts, lasts, bounds.least_positions, bounds.greatest_positions)
        numbers: list[int] = np.flatnonzero(has_scope & has_position).tolist()
        return numbers


def _find_overlaps(firsts: I64, lasts: I64, least: I64, greatest: I64) -> Mask:
    """Return for each pair of bounds whether any range overlaps it. ``firsts`` and ``lasts`` are sorted independently.

    A range overlaps if more ranges begin up to the upper bound than end before the lower bound.
    """
    return firsts.searchsorted(greatest, "right") > lasts.searchsorted(least)
