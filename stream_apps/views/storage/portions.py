"""How much one refresh of a node does; the rest waits for the next. This bounds its memory and its time.

All workers must choose the same portions, so a portion depends only on the rows, and never on settings or the machine.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.views.storage.changes import ends_of, measure_each_row, starts_of
from fluvial.stream_apps.views.storage.regions import NO_REGIONS, Regions
from fluvial.stream_apps.views.storage.store import Store

ROWS_PER_REFRESH = 400_000
BYTES_PER_REFRESH = 16 << 20
# The search for failing rows continues in the next refresh, so that many of them do not stall the worker.
STATEMENTS_PER_REFRESH = 200
# A node with more dirty regions than this postpones none of them, and keeps only one region for each scope.
MAX_DIRTY_REGIONS = 200_000
# The memory limit of a view until a mark in its log sets another.
INITIAL_MEMORY_MB = 1024


def count_portion_rows(row_bytes: int) -> int:
    """Return how many rows of the given size one refresh may read or produce."""
    return min(ROWS_PER_REFRESH, 1 + BYTES_PER_REFRESH // max(row_bytes, 1))


def can_grow(row_count: int, size_bytes: int) -> bool:
    """Return whether a batch would still fit into a portion if its rows and its size were doubled."""
    return 2 * row_count < ROWS_PER_REFRESH and 2 * size_bytes < BYTES_PER_REFRESH


def count_changes(stores: Sequence[Store], regions: Regions) -> I64:
    """Return the stored changes in each region."""
    return sum((store.count(regions) for store in stores), np.zeros(len(regions), np.int64))


def split_region(stores: Sequence[Store], region: Regions, rows: int) -> tuple[Regions, Regions]:
    """Split a single region into a first part with about ``rows`` stored changes, and the rest."""

    def cut_at(last: int) -> Regions:
        return Regions(region.scopes, region.firsts, np.array([last], np.int64))

    positions = range(int(region.firsts[0]), int(region.lasts[0]))
    head = cut_at(
        positions.start + bisect_left(positions, rows, key=lambda last: count_changes(stores, cut_at(last))[0])
    )
    if head.lasts[0] == region.lasts[0]:
        return region, NO_REGIONS
    return head, Regions(region.scopes, head.lasts + 1, region.lasts)


def limit_regions(dirty: Regions) -> Regions:
    """Return merged regions unchanged, unless there are too many. Then return one region for each scope that covers them."""
    if len(dirty) <= MAX_DIRTY_REGIONS:
        return dirty
    is_first = starts_of(dirty.scopes)
    return Regions(dirty.scopes[is_first], dirty.firsts[is_first], dirty.lasts[ends_of(is_first)])


def cut_portions(parts: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Regroup a sequence of tables into portions, whose ends depend only on the sizes of the rows.

    The rounding of sums depends on these ends, so they must not follow the files of a table, which differ between workers.
    """
    waiting = None
    for rows in parts:
        waiting = rows if waiting is None else pa.concat_tables([waiting, rows])
        while (count := _count_portion(waiting)) < len(waiting):
            yield waiting[:count]
            waiting = waiting[count:]
    if waiting is not None:
        yield waiting


def _count_portion(rows: pa.Table) -> int:
    fitting_rows = int(measure_each_row(rows).cumsum().searchsorted(BYTES_PER_REFRESH))
    return min(1 + fitting_rows, ROWS_PER_REFRESH)
