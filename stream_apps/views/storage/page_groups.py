"""Consecutive pages of a large store that searches and checkpoints treat as one.

A group has the bounds of its pages' keys, so that a search can skip all of them at once.
"""

import struct
from collections.abc import Callable
from functools import cached_property

import numpy as np

from fluvial.stream_apps.checkpoints.format import compress_block, decompress_block
from fluvial.stream_apps.checkpoints.snapshots import Immutable, SegmentGroup
from fluvial.stream_apps.views.storage.page_bounds import Bounds
from fluvial.stream_apps.views.storage.runs import Page

# The details of a stored group are the number of columns, packed by this struct, and a compressed int64 table. That table has a
# row for each page: 1 if the page begins a run and 0 if not, followed by the page's statistics.
_COLUMN_COUNT = struct.Struct("<I")


class PageGroup:
    """An immutable sequence of pages. ``run_starts`` has the indexes of the pages that begin a run."""

    def __init__(self, pages: tuple[Page, ...], run_starts: tuple[int, ...], state: SegmentGroup | None = None) -> None:
        self.pages = pages
        self.run_starts = run_starts
        self._state = state

    @classmethod
    def restore(cls, state: SegmentGroup, restore_page: Callable[[Immutable, bytes], Page]) -> "PageGroup":
        """Restore a group from the result of `state`. ``restore_page`` makes a page from a segment and its statistics."""
        [columns] = _COLUMN_COUNT.unpack_from(state.details)
        table = np.empty((len(state.segments), columns), np.int64)
        decompress_block(state.details[_COLUMN_COUNT.size :], table, shuffled=True)
        pages = tuple(map(restore_page, state.segments, (row.tobytes() for row in table[:, 1:]), strict=True))
        segments = tuple(page.segment for page in pages)
        if segments != state.segments:  # they were loaded without a cache
            state = SegmentGroup(segments, state.details, state.stored)
        return cls(pages, tuple(np.flatnonzero(table[:, 0]).tolist()), state)

    @cached_property
    def bounds(self) -> Bounds:
        """The bounds of its pages."""
        return Bounds.of_pages(self.pages)

    def state(self) -> SegmentGroup:
        """Return its part of a checkpoint, which is always the same object."""
        if self._state is None:
            begins_run = np.isin(np.arange(len(self.pages)), self.run_starts)
            statistics = np.frombuffer(b"".join(page.statistics for page in self.pages), np.int64)
            table = np.column_stack([begins_run, statistics.reshape(len(self.pages), -1)])
            details = _COLUMN_COUNT.pack(table.shape[1]) + compress_block(table, shuffled=True)
            self._state = SegmentGroup(tuple(page.segment for page in self.pages), details)
        return self._state
