"""Reads ranges of keys from the pages of several runs, and merges them.

Stores use it for their scans and merges. The "key" of a row is its scope, position and id. "Net" changes are what remains when
additions and their removals cancel out.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.storage.changes import consolidate, keys_of
from fluvial.stream_apps.views.storage.kernels import search_keys
from fluvial.stream_apps.views.storage.lookups import count_changes, read_net_changes
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.runs import SORT_COLUMNS, Key, KeyRange, Page

LEAST_ID = -(1 << 63)


def scan_pages(pages: Sequence[Page], keys: KeyRange, part_bytes: int, empty: pa.Table) -> Iterator[pa.Table]:
    """Yield the net changes of a range of keys in their order, in parts of about ``part_bytes``."""
    pages = [page for page in pages if page.overlaps(keys)]
    for part in divide_keys(pages, part_bytes, keys):
        if len(rows := merge_range(pages, part, empty)):
            yield rows


def read_first_rows(
    pages: Sequence[Page], region: Regions, start: Key, count: int, part_bytes: int, empty: pa.Table
) -> tuple[pa.Table, Key]:
    """Return up to ``count`` rows of a single region, beginning at the key ``start``, and the key of the row after them.

    An empty ``start`` means the beginning of the region. An empty key is returned at its end.
    """
    [[scope], [first], [last]] = region.as_array().tolist()
    begin = start or (scope, first, LEAST_ID)
    rest = Regions(region.scopes, np.array([begin[1]]), region.lasts)
    row_bytes = max((page.value_bytes // page.rows for page in pages), default=0)
    parts: Iterable[pa.Table]
    # A scan decodes whole pages, which only pays if the region is larger than one.
    if int(count_changes(pages, rest)[0]) * row_bytes > part_bytes:
        parts = scan_pages(pages, (begin, (scope, last + 1, LEAST_ID)), part_bytes, empty)
    else:
        changes = read_net_changes(pages, rest)
        parts = [] if changes is None else [changes[_find_key(changes, begin, 0) :]]
    rows = empty
    for part in parts:
        rows = pa.concat_tables([rows, part])
        if len(rows) > count:
            return rows[:count].combine_chunks(), tuple(int(numbers[count]) for numbers in keys_of(rows))
    return rows.combine_chunks(), ()


def divide_keys(pages: Sequence[Page], part_bytes: int, keys: KeyRange = (None, None)) -> list[KeyRange]:
    """Divide a range of keys into parts, in each of which the pages have about ``part_bytes``. It uses a sample of their keys."""
    begin, end = keys
    if sum(page.segment.size_bytes for page in pages) <= part_bytes:
        return [keys]
    samples_per_part = min(max(16, len(pages) // 4), 64)
    samples: list[Key] = []
    for number, page in enumerate(pages):
        if count := page.segment.size_bytes * samples_per_part // part_bytes:
            # Pages with similar keys are sampled at different places.
            rows = ((np.arange(count) + (number + 0.5) / len(pages)) * page.rows / count).astype(np.int64)
            samples += zip(*(part[rows].tolist() for part in keys_of(page.open(SORT_COLUMNS))), strict=True)
    inside = [key for key in sorted(samples) if (begin is None or key > begin) and (end is None or key < end)]
    return list(pairwise([begin, *inside[samples_per_part::samples_per_part], end]))


def merge_range(pages: Sequence[Page], keys: KeyRange, empty: pa.Table) -> pa.Table:
    """Return the net changes of a range in their order. Older runs come first in ``pages``."""
    parts = [empty]
    pages = [page for page in pages if page.overlaps(keys)]
    for page in pages:
        rows = page.open()
        begin = _find_key(rows, keys[0], 0)
        end = _find_key(rows, keys[1], len(rows))
        if end < len(rows):  # the next range needs it too
            page.segment.promote()
        else:
            page.segment.demote()
        # A slice keeps the file mapped, with more memory than the slice has. That adds up over many pages.
        parts.append(rows[begin:end] if 8 * (end - begin) > len(rows) else _copy_rows(rows[begin:end]))
    return consolidate(pa.concat_tables(parts))


def _copy_rows(rows: pa.Table) -> pa.Table:
    return pa.Table.from_batches([pa.concat_batches([batch]) for batch in rows.to_batches()], rows.schema)


def _find_key(rows: pa.Table, key: Key | None, default: int) -> int:
    if key is None:
        return default
    scope, position, row_id = (np.array([part], np.int64) for part in key)
    return int(search_keys(keys_of(rows), (scope, position, row_id))[0])
