"""Turns sorted changes into pages, in the form that suits the reads of their store.

`Store` writes its new pages with it. A "block" is a part of a compressed (Parquet) file that a lookup can read alone.
"""

from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.durations import DAY_US
from fluvial.stream_apps.views.storage import segments
from fluvial.stream_apps.views.storage.changes import starts_of
from fluvial.stream_apps.views.storage.net_changes import NetChanges
from fluvial.stream_apps.views.storage.runs import Page, choose_block_rows, compute_statistics
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace

# A brief page, which the next writes will replace, needs no file up to this multiple of the size of a small segment.
BRIEF_PAGE_SCALE = 4
# If positions are times, a page with at least this many rows per scope is treated as time series.
SERIES_ROWS = 4
# Series compress much better in long blocks.
SERIES_BLOCK_SCALE = 4
# With fewer rows in a block, beginning its data pages takes longer than compressing their values.
SHORT_BLOCK_ROWS = 256


@dataclass(frozen=True, slots=True)
class PageWriter:
    """Creates the pages of one store."""

    workspace: Workspace
    is_by_time: bool
    keeps_series_whole: bool
    has_hidden_series: bool

    def create_page(self, changes: NetChanges, *, is_brief: bool, is_cold: bool, is_large: bool) -> Page:
        """Store sorted changes as a page.

        A brief page will soon be replaced by a merge. No batch is expected to read a cold page. A large page is sealed if the
        positions of the store are times.
        """
        content = changes.as_stream()
        is_brief = is_brief and content.size <= BRIEF_PAGE_SCALE * segments.MOST_BYTES_IN_MEMORY
        block_rows = self._choose_block_rows(changes, content.size)
        is_sealed = self.is_by_time and is_large
        segment = Segment(
            self.workspace, content, is_brief=is_brief, is_cold=is_cold, is_sealed=is_sealed, block_rows=block_rows
        )
        statistics = compute_statistics(changes.keys, changes.removals, changes.value_bytes)
        return Page(segment, statistics, changes.format, self.workspace.page_memory)

    def _choose_block_rows(self, changes: NetChanges, size_bytes: int) -> int | None:
        block_rows = choose_block_rows(changes.rows, size_bytes)
        if block_rows is None or not self.is_by_time:
            return block_rows
        scopes, positions, _ = changes.keys
        span_us = int(positions.max()) - int(positions.min())
        has_series = SERIES_ROWS * np.count_nonzero(starts_of(scopes)) <= changes.rows
        # A page whose times are less than a day apart is only searched by the events that are late by about its age.
        if has_series or (self.has_hidden_series and 0 < span_us < DAY_US):
            return None if self.keeps_series_whole else SERIES_BLOCK_SCALE * block_rows
        # With several times, most of these rows are of past windows, which only late events look up.
        return SERIES_BLOCK_SCALE * block_rows if span_us and block_rows < SHORT_BLOCK_ROWS else block_rows
