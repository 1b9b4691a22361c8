"""Turns sorted changes into pages, in the form that suits the reads of their store."""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.views.plan.nodes import SCOPE
from fluvial.stream_apps.views.storage import segments
from fluvial.stream_apps.views.storage.changes import (
    numbers_of,
    starts_of,
)
from fluvial.stream_apps.views.storage.page_format import PageFormat
from fluvial.stream_apps.views.storage.runs import (
    KeyedRows,
    Page,
    choose_block_rows,
    compute_statistics,
)
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows
from fluvial.stream_apps.views.storage.workspace import Workspace

# A brief page needs no file if it has at most so many times the size of a small segment.
BRIEF_PAGE_SCALE = 4
# If positions are times, a page with so many rows per scope has series.
SERIES_ROWS = 4
# Series compress much better in long blocks.
SERIES_BLOCK_SCALE = 4


@dataclass(frozen=True, slots=True)
class PageWriter:
    """Creates the pages of one store."""

    workspace: Workspace
    page_format: PageFormat
    is_by_time: bool
    is_only_scanned: bool
    packs_series_whole: bool

    def create_page(self, rows: pa.Table, value_bytes: int, *, is_brief: bool, is_cold: bool, is_large: bool) -> Page:
        """Store sorted changes. The next write replaces brief ones, and no batch reads cold ones."""
        content = serialize_rows(rows)
        is_brief = is_brief and content.size <= BRIEF_PAGE_SCALE * segments.MOST_BYTES_IN_MEMORY
        block_rows = self._choose_block_rows(rows, content.size)
        is_sealed = self.is_by_time and is_large
        segment = Segment(
            self.workspace, content, is_brief=is_brief, is_cold=is_cold, is_sealed=is_sealed, block_rows=block_rows
        )
        # Rows that stay open must use the memory of the segment, and no further buffers.
        changes = KeyedRows.of(self.page_format.deserialize(content) if segment.is_in_memory else rows)
        page = Page(segment, compute_statistics(changes, value_bytes), self.page_format, self.workspace.page_memory)
        if segment.is_in_memory:
            page.keep_open(SortedRows(changes.rows))
        return page

    def _choose_block_rows(self, rows: pa.Table, size_bytes: int) -> int | None:
        block_rows = choose_block_rows(len(rows), size_bytes)
        if block_rows is None or self.is_only_scanned:
            return None
        if self.is_by_time and SERIES_ROWS * np.count_nonzero(starts_of(numbers_of(rows, SCOPE))) <= len(rows):
            return None if self.packs_series_whole else SERIES_BLOCK_SCALE * block_rows
        return block_rows
