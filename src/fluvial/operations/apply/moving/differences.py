"""Finds what has changed between two versions of a store. It reads only the files in which they differ.

A resize copies stores while workers run, and uses these differences to bring the copies up to date.
"""

from collections.abc import Hashable, Iterator, Sequence
from itertools import takewhile

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.views.storage.changes import (
    ADDED,
    consolidate,
    drop_unchanged,
    numbers_of,
    take_rows,
    with_columns,
)
from fluvial.stream_apps.views.storage.runs import Page
from fluvial.stream_apps.views.storage.scans import divide_keys, merge_range
from fluvial.stream_apps.views.storage.sections import list_pages
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.store import SEGMENT_BYTES, Store

# Pairs of a partition and a portion of its rows.
PlacedRows = Iterator[tuple[int, pa.Table]]


def read_difference(before: Store, after: Store, ignored: Sequence[str] = ()) -> Iterator[pa.Table]:
    """Yield portions of removals, and then portions of additions, without the ``ignored`` columns.

    All removals come first, because an update can move a row to any other key.
    """
    old_pages, later_pages = _drop_common_pages(list_pages(before.runs), list_pages(after.runs))
    additions = []
    for keys in divide_keys([*old_pages, *later_pages], SEGMENT_BYTES):
        undone = _invert(merge_range(old_pages, keys, after.empty))
        versions = pa.concat_tables([undone, merge_range(later_pages, keys, after.empty)])
        changes = drop_unchanged(consolidate(versions.drop_columns(list(ignored))))
        is_added = numbers_of(changes, SIGN) == ADDED
        if is_added.any():
            additions.append(Segment(after.workspace, serialize_rows(take_rows(changes, is_added)), is_brief=True))
        if not is_added.all():
            yield take_rows(changes, ~is_added)
    yield from (segment.open() for segment in additions)


def read_differences(before: Sequence[Store], after: Sequence[Store]) -> PlacedRows:
    """Yield the changes between two versions of the store of each partition."""
    for partition, versions in enumerate(zip(before, after, strict=True)):
        yield from ((partition, changes) for changes in read_difference(*versions))


def divide_rows(rows: pa.Table, numbers: I64) -> Iterator[tuple[int, pa.Table]]:
    """Yield the rows of each number, such as a task. The numbers ascend, and their rows keep their order."""
    for number in np.flatnonzero(np.bincount(numbers)).tolist():
        yield number, take_rows(rows, np.flatnonzero(numbers == number))


def _drop_common_pages(old: list[Page], later: list[Page]) -> tuple[list[Page], list[Page]]:
    """Return both lists without the pages that cancel out. If any page has removals, only a common beginning is dropped."""
    if any(page.removals for page in (*old, *later)):
        # A removal refers to the earlier changes of its key, so no page may be left out between two others.
        are_equal = (_identify(one) == _identify(other) for one, other in zip(old, later, strict=False))
        count = sum(takewhile(bool, are_equal))
        return old[count:], later[count:]
    common = set(map(_identify, old)) & set(map(_identify, later))
    only_old = [page for page in old if _identify(page) not in common]
    only_later = [page for page in later if _identify(page) not in common]
    return only_old, only_later


def _identify(page: Page) -> Hashable:
    """Return a value by which the same page is recognised in another checkpoint."""
    segment = page.segment
    if segment.stored_file is not None:
        return segment.stored_file.name, segment.stored_file.checksum
    return bytes(segment.read()) if segment.is_small else segment


def _invert(changes: pa.Table) -> pa.Table:
    """Return the changes that undo the given ones: the same rows in reverse order, with opposite signs."""
    backwards = take_rows(changes, np.arange(len(changes))[::-1])
    return with_columns(backwards, {SIGN: -numbers_of(backwards, SIGN)})
