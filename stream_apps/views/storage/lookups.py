"""Finds regions in the pages of a store, which are listed from the oldest to the newest.

A "hit" is the range of rows that one page has for one region. A few hundred random keys hit as many pages, so the fixed cost of
each page matters. That cost is two calls of kernels, and a slice for each hit. These calls keep the GIL, and the slices of
several pages are copied together.

`Store` reads, counts and shortens regions with these functions. `_Search` finds the hits in one page after the other,
`_Collector` copies their rows, and a last sort drops the changes that cancel each other. "Merged" regions ascend and do not
overlap.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import POSITION, SCOPE, SIGN
from fluvial.stream_apps.views.storage.block_reader import ALL_ROWS, RegionLimits
from fluvial.stream_apps.views.storage.changes import ADDED, MANY_ROWS, REMOVED, keys_of, numbers_of, take_rows
from fluvial.stream_apps.views.storage.kernels import (
    add_hit_counts,
    cut_long_hits,
    expand_ranges,
    find_few_hits,
    find_many_hits,
    find_net_rows,
    list_hit_rows,
    narrow_regions,
    sort_net_changes,
)
from fluvial.stream_apps.views.storage.page_format import KEY_COLUMNS
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import Page, are_few_and_small
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows

# This many slices of a page cost as much as taking their rows by index.
MAX_SLICES = 6
# Copying a page of this size costs less than taking some of its rows.
CONCATENATED_BYTES = 256 << 10
_MAX_WHOLE_PAGES = 16
# A read refers to pages of about this size at a time. One access to a mapped file can make megabytes of it resident.
MAX_REFERENCED_BYTES = 48 << 20
# A search for more regions in one page lets other threads run.
_FEW_REGIONS = 1_000


class _Search:
    """Looks for regions with ascending scopes in one page after the other."""

    def __init__(self, regions: Regions) -> None:
        self._array = regions.as_array()
        # These are views of the array, so shortening a region also affects the search in the following pages.
        self.regions = Regions(self._array[0], self._array[1], self._array[2])
        self._hits = np.empty((len(regions), 3), np.int64)

    def select_pages(self, pages: Iterable[Page]) -> Iterator[tuple[Page, slice]]:
        """Yield each page that may have rows of some regions, and a span that includes these regions."""
        for page in pages:
            first, end = narrow_regions(
                self._array, page.first_key[0], page.last_key[0], page.least_position, page.greatest_position
            )
            if first < end:
                yield page, slice(first, end)

    def find_hits(self, page: Page, span: slice, rows: SortedRows) -> I64:
        """Return int64[hits, 3]: the index, first row and end row of each region with rows. The next call overwrites it."""
        if len(self._hits) <= _FEW_REGIONS:  # a backlog reads too much for the page faults to matter
            rows.keep_resident(page.segment.resident_memory.reserve)
        find = find_few_hits if span.stop - span.start <= _FEW_REGIONS else find_many_hits
        limits = (span.start, span.stop, page.least_position, page.greatest_position)
        return self._hits[: find(rows.scopes, rows.positions, self._array, limits, self._hits)]

    def visit(self, pages: Iterable[Page], edges: RegionLimits = ALL_ROWS) -> Iterator[tuple[Page, SortedRows, I64]]:
        """Yield each page with hits, its rows, and the hits. The caller releases these rows."""
        for page, span in self.select_pages(pages):
            if (rows := page.look_up(self.regions, span, edges)) is None:
                continue
            if len(hits := self.find_hits(page, span, rows)):
                yield page, rows, hits
            else:
                rows.release()


class _Collector:
    """Copies the rows of hits out of pages, so that no result refers to a file."""

    def __init__(self, columns: Sequence[str] | None) -> None:
        self._columns = columns
        self._copies: list[pa.RecordBatch] = []
        self._parts: list[pa.RecordBatch] = []
        self._referenced: list[SortedRows] = []
        self._referenced_bytes = 0
        self._row_count = 0
        # For each page that is copied whole: its begin and end among the copied rows, and the indexes of its rows that are hits.
        self._whole_pages: list[tuple[int, int, I64]] = []

    def add(self, page: Page, rows: SortedRows, hits: I64) -> None:
        """Append the rows of some hits."""
        if self._referenced_bytes >= MAX_REFERENCED_BYTES:
            self._copies.append(self._copy_parts())
        if rows.schema.equals(page.format.schema):
            parts = self._select(rows.batch.select(self._columns) if self._columns else rows.batch, rows, hits)
        else:
            changes = page.format.conform(pa.Table.from_batches(self._select(rows.batch, rows, hits)))
            parts = (changes.select(self._columns) if self._columns else changes).to_batches()
        self._parts += parts
        self._row_count += sum(map(len, parts))
        self._referenced.append(rows)
        self._referenced_bytes += rows.size_bytes

    def _select(self, batch: pa.RecordBatch, rows: SortedRows, hits: I64) -> list[pa.RecordBatch]:
        if len(hits) <= MAX_SLICES:
            return [batch.slice(begin, end - begin) for _, begin, end in hits.tolist()]
        count = (hits[:, 2] - hits[:, 1]).sum()
        if count >= MANY_ROWS and np.array_equal(hits[1:, 1], hits[:-1, 2]):  # a backlog reads what it has just written
            return [batch.slice(hits[0, 1], count)]
        numbers = np.empty(count, np.int64)
        list_hit_rows(hits, numbers)
        if rows.size_bytes <= CONCATENATED_BYTES and len(self._whole_pages) < _MAX_WHOLE_PAGES:
            self._whole_pages.append((self._row_count, self._row_count + len(batch), numbers))
            return [batch]
        if len(numbers) < min(MANY_ROWS, len(batch)):
            return [take_rows(batch, numbers)]
        return list(take_rows(pa.Table.from_batches([batch]), numbers).to_batches())

    def finish(self) -> tuple[pa.Table, I64]:
        """Return all copied rows as one chunk, and the indexes of the rows that belong to hits. `add` must have been called."""
        is_hit = np.ones(self._row_count, np.bool_)
        for begin, end, numbers in self._whole_pages:
            is_hit[begin:end] = False
            is_hit[begin:end][numbers] = True
        self._parts[:0] = self._copies
        return pa.Table.from_batches([self._copy_parts()]), is_hit.nonzero()[0]

    def _copy_parts(self) -> pa.RecordBatch:
        copy = pa.concat_batches(self._parts)
        for rows in self._referenced:
            rows.release()
        self._parts = []
        self._referenced = []
        self._referenced_bytes = 0
        return copy


def _find_net_changes(
    pages: Sequence[Page], regions: Regions, columns: Sequence[str] | None
) -> tuple[pa.Table, I64] | None:
    """Return rows copied from the pages, and the sorted indexes of the net changes among them. Return None if nothing is hit."""
    collector = _Collector(columns)
    page_count = 0
    for page, rows, hits in _Search(regions).visit(pages):
        collector.add(page, rows, hits)
        page_count += 1
    if not page_count:
        return None
    changes, numbers = collector.finish()
    if page_count == 1:
        return changes, numbers
    scopes, positions, ids = keys_of(changes)
    is_removal = numbers_of(changes, SIGN) == REMOVED
    if len(numbers) == len(changes):
        return changes, sort_net_changes((scopes, positions, ids), is_removal)
    return changes, numbers[sort_net_changes((scopes[numbers], positions[numbers], ids[numbers]), is_removal[numbers])]


def read_net_changes(pages: Sequence[Page], regions: Regions) -> pa.Table | None:
    """Return the changes in merged regions that do not cancel each other, in their order; None if no page has any."""
    selection = _find_net_changes(pages, regions, None)
    return None if selection is None else take_rows(*selection)


def read_rows(pages: Sequence[Page], regions: Regions, columns: Sequence[str] | None) -> pa.Table | None:
    """Return the current rows in merged regions, in the order of their keys, or None if no page has a change there."""
    if (rows := _read_small_pages(pages, regions)) is not None:
        return rows.select(columns) if columns else rows
    if (selection := _find_net_changes(pages, regions, columns)) is None:
        return None
    changes, numbers = selection
    is_added = numbers_of(changes, SIGN) == ADDED
    return take_rows(changes, numbers if is_added.all() else numbers[is_added[numbers]])


def _read_small_pages(pages: Sequence[Page], regions: Regions) -> pa.Table | None:
    """Read the rows of all pages in one kernel call. Return None unless the pages are few, small, flat and in memory."""
    if not pages or not (schema := pages[0].format.flat) or not are_few_and_small(pages):
        return None
    streams = [page.find_stream() for page in pages]
    if not all(streams) or not (changes := schema.open_streams(streams)):
        return None
    rows = find_net_rows(changes.read_integers(len(KEY_COLUMNS)), changes.bounds, regions.as_array())
    return None if rows is None else changes.take_table(rows)


def read_changes(pages: Sequence[Page], regions: Regions, columns: Sequence[str]) -> Iterator[pa.Table]:
    """Yield the stored changes in merged regions, one table for each page that has any. They are not consolidated."""
    for page, rows, hits in _Search(regions).visit(pages):
        collector = _Collector(columns)
        collector.add(page, rows, hits)
        yield take_rows(*collector.finish())


def count_changes(pages: Sequence[Page], regions: Regions) -> I64:
    """Return the number of stored changes in each region, including removals. The scopes must ascend."""
    counts = np.zeros(len(regions), np.int64)
    search = _Search(regions)
    for page, span in search.select_pages(pages):
        if (rows := page.find_decoded()) is None:
            if (block_counts := page.count_in_blocks(regions[span])) is not None:
                counts[span] += block_counts
                continue
            rows = page.decode()
        add_hit_counts(search.find_hits(page, span, rows), counts)
        rows.release()
    return counts


def shorten_regions(pages: Sequence[Page], regions: Regions, changes: int, direction: int) -> Regions:
    """Cut each region after about ``changes`` stored changes, counted from its start (``direction`` 1) or its end (−1)."""
    search = _Search(regions)
    limits = search.regions.lasts if direction > 0 else search.regions.firsts
    edges = RegionLimits(changes, None) if direction > 0 else RegionLimits(None, changes)
    # The nearest rows are usually in the first pages of this order. Pages beyond the limits so far are not opened.
    for _, rows, hits in search.visit(pages[::direction], edges):
        cut_long_hits(hits, rows.positions, changes, direction, limits)
        rows.release()
    return search.regions


def compile_lookups() -> None:
    """Compile the kernels that only a store with rows needs."""
    rows = SortedRows(pa.table({SCOPE: [0], POSITION: [0]}))
    regions = np.zeros((3, 1), np.int64)
    hits = np.zeros((1, 3), np.int64)
    numbers = np.zeros(1, np.int64)
    narrow_regions(regions, 0, 0, 0, 0)
    for find in (find_few_hits, find_many_hits):
        find(rows.scopes, rows.positions, regions, (0, 1, 0, 0), hits)
    find_net_rows(read_only(np.zeros((len(KEY_COLUMNS), 1), np.int64)), numbers, regions)
    list_hit_rows(hits, numbers)
    add_hit_counts(hits, numbers)
    cut_long_hits(hits, rows.positions, 1, 1, numbers)
    expand_ranges(*Regions(*regions).locate((numbers, numbers, numbers)))
