"""Takes many rows of a table with one copy of each value.

Arrow would first concatenate the chunks of a column, and then append each text to a growing buffer. Columns with nulls, booleans
or deeper nesting are still left to it. `changes.take_rows` uses this module when that pays.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.views.storage.gather_kernels import (
    BLOCK_BITS,
    find_chunks,
    gather_spans,
    gather_values,
    locate_spans,
)
from fluvial.stream_apps.worker.spare_thread import run_jobs

# From this many rows on, copying a column is worth waking a second thread.
SHARED_WORK_ROWS = 50_000
_OFFSET_BYTES = 8


def gather_rows(rows: pa.Table, numbers: I64) -> pa.Table:
    """Return the rows at some indexes as a single chunk, or raise `IndexError`. The table must have a row and a column."""
    # Unlike columns, batches all end at the same rows.
    batches = [batch for batch in rows.to_batches() if len(batch)]
    selection = _Selection([len(batch) for batch in batches], numbers)
    jobs = [partial(selection.take, chunks) for chunks in zip(*(batch.columns for batch in batches), strict=True)]
    columns = run_jobs(jobs) if len(numbers) >= SHARED_WORK_ROWS else [job() for job in jobs]
    return pa.Table.from_arrays(columns, schema=rows.schema)


class _Selection:
    """Row indexes that are resolved to chunks once, and then applied to several columns with the same chunk lengths."""

    def __init__(self, lengths: Sequence[int], rows: I64) -> None:
        ends = np.cumsum(lengths)
        self._first_rows: I64 = ends - np.array(lengths, np.int64)
        self._rows = read_only(rows)
        self._chunks = np.empty(len(rows), np.int32)
        chunk_of_block = ends.searchsorted(np.arange(0, ends[-1], 1 << BLOCK_BITS), "right")
        if not find_chunks(self._rows, ends, chunk_of_block, self._chunks):
            raise IndexError(f"cannot take the rows {rows.min()} to {rows.max()} of {ends[-1]}")

    def take(self, chunks: Sequence[pa.Array]) -> pa.Array | pa.ChunkedArray:
        """Return the selected values of a column."""
        kind = chunks[0].type
        if not _have_nulls(chunks):
            if _has_fixed_width(kind):
                return self._take_values(chunks)
            if pa.types.is_large_string(kind) or pa.types.is_large_binary(kind):
                return self._take_texts(chunks)
            has_plain_items = pa.types.is_large_list(kind) and _has_fixed_width(kind.value_type)
            if has_plain_items and not _have_nulls([chunk.values for chunk in chunks]):
                return self._take_lists(chunks)
        return pa.chunked_array(chunks).take(self._rows)

    def _take_values(self, chunks: Sequence[pa.Array]) -> pa.Array:
        kind = chunks[0].type
        width = kind.byte_width
        content = pa.allocate_buffer(width * len(self._rows))
        gather_values(self._find_origins(chunks, width), self._chunks, self._rows, width, content.address)
        return pa.Array.from_buffers(kind, len(self._rows), [None, content], 0)

    def _take_texts(self, chunks: Sequence[pa.Array]) -> pa.Array:
        contents = np.array([_find_address(chunk.buffers()[2]) for chunk in chunks])
        return pa.Array.from_buffers(chunks[0].type, len(self._rows), [None, *self._take_spans(chunks, contents, 1)], 0)

    def _take_lists(self, chunks: Sequence[pa.Array]) -> pa.Array:
        kind = chunks[0].type
        width = kind.value_type.byte_width
        offsets, content = self._take_spans(chunks, _find_starts([chunk.values for chunk in chunks], width), width)
        items = pa.Array.from_buffers(kind.value_type, content.size // width, [None, content], 0)
        return pa.Array.from_buffers(kind, len(self._rows), [None, offsets], 0, children=[items])

    def _take_spans(self, chunks: Sequence[pa.Array], contents: I64, width: int) -> tuple[pa.Buffer, pa.Buffer]:
        """Return the offsets buffer and the content buffer of the selected texts or lists. ``width`` is the size of one item."""
        origins = self._find_origins(chunks, _OFFSET_BYTES)
        sources = np.empty(len(self._rows), np.int64)
        offsets = np.empty(len(self._rows) + 1, np.int64)
        locate_spans(origins, contents, self._chunks, self._rows, width, sources, offsets)
        content = pa.allocate_buffer(width * int(offsets[-1]))
        gather_spans(sources, offsets, width, content.address)
        return pa.py_buffer(offsets), content

    def _find_origins(self, chunks: Sequence[pa.Array], width: int) -> I64:
        origins: I64 = _find_starts(chunks, width) - width * self._first_rows
        return origins


def _find_starts(chunks: Sequence[pa.Array], width: int) -> I64:
    """Return the address of each chunk's first value or offset."""
    return np.array([_find_address(chunk.buffers()[1]) + width * chunk.offset for chunk in chunks], np.int64)


def _find_address(buffer: pa.Buffer | None) -> int:
    """Return the address of a buffer, or 0 for None: Arrow may omit an empty buffer."""
    return 0 if buffer is None else int(buffer.address)


def _have_nulls(chunks: Sequence[pa.Array]) -> bool:
    return any(chunk.null_count for chunk in chunks)


def _has_fixed_width(kind: pa.DataType) -> bool:
    is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind)
    return bool(is_number or pa.types.is_temporal(kind))
