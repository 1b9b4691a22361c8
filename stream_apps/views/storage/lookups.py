"""Finds regions in the pages of a store, which are listed from the oldest to the newest."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.formats.columnar.records import I64
from fluvial.stream_apps.views.plan.nodes import SIGN
from fluvial.stream_apps.views.storage.cache import Budget
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    REMOVED,
    keys_of,
    numbers_of,
    take_rows,
)
from fluvial.stream_apps.views.storage.kernels import expand_ranges, sort_net_changes
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import (
    KeyedRows,
    Page,
)

# Copying a page of this size costs about as much as taking a few of its rows.
CONCATENATED_BYTES = 256 << 10


def read_rows(pages: Sequence[Page], regions: Regions, columns: Sequence[str] | None) -> pa.Table | None:
    """See `Store.read`; None if no page has any."""
    # Each take has a high fixed cost, so small pages are concatenated whole, and their rows are taken together.
    parts = []
    selections = []
    row_count = 0
    for page, changes, numbers in _find_changes(pages, regions):
        rows = changes.rows.select(columns) if columns else changes.rows
        if page.is_open and page.value_bytes <= CONCATENATED_BYTES:
            selections.append(row_count + numbers)
        else:
            rows = take_rows(rows, numbers)
            selections.append(np.arange(row_count, row_count + len(rows)))
        parts.append(rows)
        row_count += len(rows)
    if not parts:
        return None
    rows = parts[0] if len(parts) == 1 else pa.concat_tables(parts).combine_chunks()
    signs = numbers_of(rows, SIGN)
    numbers = selections[0] if len(parts) == 1 else _select_net_changes(rows, signs, np.concatenate(selections))
    return take_rows(rows, numbers[signs[numbers] == ADDED])


def read_changes(pages: Sequence[Page], regions: Regions, columns: Sequence[str]) -> Iterator[pa.Table]:
    """See `Store.read_changes`."""
    for _, changes, numbers in _find_changes(pages, regions):
        yield take_rows(changes.rows.select(columns), numbers)


def _find_changes(pages: Sequence[Page], regions: Regions) -> Iterator[tuple[Page, KeyedRows, I64]]:
    """Yield each page with changes in merged regions, rows of it, and the numbers of those in the regions."""
    for page, region_numbers in _search(pages, regions):
        nearby = regions[region_numbers]
        changes = page.look_up(nearby)
        if changes is not None and len(numbers := expand_ranges(*nearby.locate(changes.keys))):
            yield page, changes, numbers


def count_changes(pages: Sequence[Page], regions: Regions, index_memory: Budget | None) -> I64:
    """See `Store.count`."""
    counts = np.zeros(len(regions), np.int64)
    for page, numbers in _search(pages, regions):
        if index_memory is not None:
            page.build_index(index_memory)
        counts[numbers] += np.maximum(page.count(regions[numbers]), 0)
    return counts


def shorten_regions(pages: Sequence[Page], regions: Regions, changes: int, direction: int) -> Regions:
    """See `Store.shorten`."""
    limits = (regions.lasts if direction > 0 else regions.firsts).copy()
    shortened = replace(regions, lasts=limits) if direction > 0 else replace(regions, firsts=limits)
    # The nearest rows are usually in the first pages of this order. Pages beyond the limits so far are not opened.
    for page, numbers in _search(pages[::direction], shortened):
        nearby = shortened[numbers]
        if (rows := page.look_up(nearby)) is None:
            continue
        begins, ends = nearby.locate(rows.keys)
        is_long = ends - begins >= changes
        positions = rows.keys[1][(begins + changes - 1 if direction > 0 else ends - changes)[is_long]]
        limits[numbers[is_long]] = positions
    return shortened


def _search(pages: Iterable[Page], regions: Regions) -> Iterator[tuple[Page, I64]]:
    """Yield each page that may have rows of some regions, with the numbers of these."""
    return ((page, numbers) for page in pages if len(numbers := page.select_regions(regions)))


def _select_net_changes(changes: pa.Table, signs: I64, numbers: I64) -> I64:
    """Return those of some ascending rows that do not cancel each other, in the order of their keys."""
    scopes, positions, ids = keys_of(changes)
    if len(numbers) == len(changes):
        return sort_net_changes((scopes, positions, ids), signs == REMOVED)
    return numbers[sort_net_changes((scopes[numbers], positions[numbers], ids[numbers]), signs[numbers] == REMOVED)]
