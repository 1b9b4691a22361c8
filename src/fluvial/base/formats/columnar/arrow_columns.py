"""Converts the columns of the codecs (`columnar.records`) from and to Arrow arrays.

These functions have a module of their own because importing Arrow adds to the memory of a process.
"""

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.columns import repeat_number
from fluvial.base.formats.columnar.records import U8, Column, DoubleLists, Doubles, Longs, Mask, Spans, StringLists

_LARGE_TYPES = (pa.large_string().id, pa.large_binary().id)


def column_to_arrow(column: Column) -> pa.Array:
    """Return a column as an Arrow array: string, double, int64, or lists of them; numbers are not copied."""
    match column:
        case Spans():
            return spans_to_arrow(column)
        case Doubles() | Longs():
            mask = None if column.valid.all() else ~column.valid
            return pa.array(column.values, mask=mask)
        case StringLists():
            return pa.ListArray.from_arrays(pa.array(column.offsets.astype(np.int32)), spans_to_arrow(column.items))
        case DoubleLists():
            return pa.ListArray.from_arrays(pa.array(column.offsets.astype(np.int32)), pa.array(column.items))


def spans_to_arrow(spans: Spans, kind: pa.DataType | None = None) -> pa.Array:
    """Copy spans into an Arrow array of ``large_string`` (or ``large_binary``) with a buffer of its own."""
    n = len(spans)
    valid = spans.length >= 0
    width = np.where(valid, spans.length, 0)
    offsets = np.zeros(n + 1, np.int64)
    np.cumsum(width, out=offsets[1:])
    shift = spans.start - offsets[:-1]
    if n and offsets[-1] and (shift == shift[0]).all():  # one after the other, as parsers and encoders write them
        data = spans.buffer[shift[0] : shift[0] + offsets[-1]].copy()
    elif offsets[-1] and (np.diff(shift[width > 0]) >= 0).all():  # in order, as decoders find them
        data = _drop_gaps(spans.take(width > 0))
    else:
        # The bytes of row i are at start[i], start[i] + 1, …: one index per byte, computed as a running sum.
        data = spans.buffer[np.repeat(shift, width) + np.arange(offsets[-1])]
    bitmap = None if valid.all() else pa.py_buffer(np.packbits(valid, bitorder="little"))
    return pa.Array.from_buffers(
        kind or pa.large_string(), n, [bitmap, pa.py_buffer(offsets), pa.py_buffer(data)], int((~valid).sum())
    )


def _drop_gaps(spans: Spans) -> U8:
    """Return the bytes of ascending spans that do not overlap. For Arrow, they are every second string of the buffer."""
    bounds = np.column_stack([spans.start, spans.start + spans.length]).astype(np.int64, copy=False).ravel()
    buffers = [None, pa.py_buffer(bounds), pa.py_buffer(np.ascontiguousarray(spans.buffer))]
    with_gaps = pa.Array.from_buffers(pa.large_binary(), len(bounds) - 1, buffers)
    return np.frombuffer(with_gaps.take(np.arange(0, len(bounds), 2)).buffers()[2], np.uint8)


def as_array(array: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Return a column in one piece, without a copy if it is."""
    if isinstance(array, pa.ChunkedArray):
        return array.combine_chunks() if array.num_chunks != 1 else array.chunk(0)
    return array


def spans_from_arrow(array: pa.Array | pa.ChunkedArray) -> Spans:
    """Return strings or bytes as spans. Large strings and binaries are not copied."""
    array = as_array(array)
    if array.type.id not in _LARGE_TYPES:
        if pa.types.is_dictionary(array.type):
            return spans_from_arrow(array.dictionary_decode())
        array = array.cast(pa.large_binary() if pa.types.is_binary(array.type) else pa.large_string())
    _, offsets_buffer, data = array.buffers()
    n = len(array)
    if n == 0:
        return Spans(np.zeros(0, np.uint8), np.zeros(0, np.int64), np.zeros(0, np.int64))
    offsets = np.frombuffer(offsets_buffer, np.int64, n + 1, 8 * array.offset)
    buffer = np.frombuffer(data, np.uint8) if data is not None else np.zeros(0, np.uint8)
    length = offsets[1:] - offsets[:-1]
    if array.null_count:
        length = np.where(find_valid(array), length, -1)
    return Spans(buffer, offsets[:-1].copy(), length)


def find_valid(values: pa.Array) -> Mask:
    """Return which values are not null."""
    if not values.null_count:
        return repeat_number(True, len(values), np.bool_)
    if (bitmap := values.buffers()[0]) is None:  # the type null
        return np.zeros(len(values), np.bool_)
    first_byte, first_bit = divmod(values.offset, 8)
    content = np.frombuffer(bitmap, np.uint8, offset=first_byte)
    return np.unpackbits(content, count=first_bit + len(values), bitorder="little")[first_bit:].view(np.bool_)


def mask_of(array: pa.Array) -> Mask:
    """Return a boolean array without nulls as a mask."""
    mask: Mask = array.to_numpy(zero_copy_only=False).astype(np.bool_)
    return mask
