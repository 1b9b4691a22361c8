"""Kernels that take and compare the rows of serialized Arrow batches. `flat_rows` calls them for the stores of views.

`locate_buffers` runs first, and finds the buffers of each column. With its results, `read_integers` copies whole columns,
`take_rows` builds a new batch from some rows, and `find_first_equal` groups equal rows.

In Arrow's IPC format, a message is a marker, the size of its metadata, that metadata as a flatbuffer, and a body with the buffers
of all columns. Arrow's files ``Message.fbs`` and ``Schema.fbs`` define the metadata, in which a "node" describes one column. A
"place" is a position in the content. The functions share these arguments:

    content     uint8: consecutive messages, each of which has a batch with at least one row
    widths      int64[columns]: the bytes of each value, `BIT` or `TEXT`
    bounds      int64[batches + 1]: the number of each batch's first row, and the count of all rows
    starts      int64[columns, batches, 3]: where each buffer begins in the content. A bitmap without nulls has 0
"""

import numpy as np

from fluvial.base.compiling import allocating, copy_bytes, inlined, internal, load_word, non_negative, store_word
from fluvial.base.formats.columnar.hashing import xxh64
from fluvial.base.formats.columnar.records import I64, U8, Mask

# The widths of booleans, and of large strings and binaries.
BIT: int = 0
TEXT: int = -1
# The marker and the size of the metadata. A stream ends with a message that has nothing else.
PREFIX_BYTES: int = 8
_MARKER: int = 0xFFFFFFFF
# The buffers of a column. Only texts have the last, and their values are offsets into it.
_VALIDITY, _VALUES, _CHARACTERS = range(3)
# The numbers of fields in the tables Message and RecordBatch.
_HEADER, _BODY_LENGTH = 2, 3
_LENGTH, _NODES, _BUFFERS, _COMPRESSION = range(4)
# A node is a length and a count of nulls, and a buffer is an offset and a size.
_PAIR_BYTES: int = 16
# These stand for the size of values that are not compared by their bytes.
_NULL, _NAN, _FALSE, _TRUE = range(-4, 0)


# --- metadata


@inlined
def _load(content: U8, at: int) -> int:
    return int(np.int64(load_word(content, at, 0)))


@inlined
def _store(content: U8, at: int, number: int) -> None:
    store_word(content, at, 0, np.uint64(number))


@internal
def _read_checked(content: U8, at: int) -> int:
    if at < 0 or at + 8 > len(content):
        raise ValueError("the metadata of an Arrow batch is damaged")
    return int(_load(content, at))


@internal
def _follow(content: U8, reference: int) -> int:
    """Return the place to which a reference points. Flatbuffers store it as an int32 distance."""
    return reference + int(np.int32(_read_checked(content, reference)))


@internal
def _find_field(content: U8, table: int, number: int) -> int:
    """Return the place of a field of a flatbuffer table, or −1. A vtable has two sizes, and then the offset of each field."""
    vtable = table - np.int32(_read_checked(content, table))
    entry = 4 + 2 * number
    if entry >= _read_checked(content, vtable) & 0xFFFF:
        return -1
    offset = _read_checked(content, vtable + entry) & 0xFFFF
    return int(table + offset) if offset else -1


@internal
def _locate_metadata(content: U8, begin: int) -> tuple[int, int, int, int, int, bool]:
    """Return the places of a message's row count, nodes, buffers, body size and body, and whether that is compressed."""
    message = _follow(content, begin + PREFIX_BYTES)
    batch = _follow(content, _find_field(content, message, np.int64(_HEADER)))
    return (
        _find_field(content, batch, np.int64(_LENGTH)),
        # A vector begins with its length.
        _follow(content, _find_field(content, batch, np.int64(_NODES))) + 4,
        _follow(content, _find_field(content, batch, np.int64(_BUFFERS))) + 4,
        _find_field(content, message, np.int64(_BODY_LENGTH)),
        begin + PREFIX_BYTES + (_read_checked(content, begin) >> 32),
        _find_field(content, batch, np.int64(_COMPRESSION)) >= 0,
    )


@inlined
def _count_buffers(width: int) -> int:
    return 3 if width == TEXT else 2


@inlined
def _measure_values(width: int, rows: int) -> int:
    if width == TEXT:
        return 8 * (rows + 1)
    return (rows + 7) // 8 if width == BIT else rows * width


@allocating
def locate_buffers(content: U8, widths: I64, bounds: I64, starts: I64) -> bool:
    """Write ``bounds`` and ``starts``. Return whether the content has exactly that many batches, complete and uncompressed."""
    begin = bounds[0] = np.int64(0)
    for batch in range(len(bounds) - 1):
        row_count, nodes, buffers, body_size, body, is_compressed = _locate_metadata(content, begin)
        rows = _read_checked(content, row_count)
        if is_compressed or not 0 < rows <= 8 * len(content):
            return False
        bounds[batch + 1] = bounds[batch] + rows
        for column in range(len(widths)):
            for buffer in range(_count_buffers(widths[column])):
                start = body + _read_checked(content, buffers)
                size = _read_checked(content, buffers + 8)
                least_size = _measure_values(widths[column], rows) if buffer == _VALUES else 0
                if start < body or not least_size <= size <= len(content) - start:
                    return False
                starts[column, batch, buffer] = start
                buffers += _PAIR_BYTES
            if _read_checked(content, nodes + _PAIR_BYTES * column + 8) == 0:
                starts[column, batch, _VALIDITY] = 0
        if max(row_count + 8, body_size + 8, nodes + _PAIR_BYTES * len(widths), buffers) > body:
            return False
        begin = body + _read_checked(content, body_size)
    return bool(begin == len(content))


# --- values. ``column`` is one item of ``starts``, and ``row`` counts within a batch.


@inlined
def _read_bit(content: U8, bitmap: int, row: int) -> bool:
    return bool(content[non_negative(bitmap + (row >> 3))] >> (row & 7) & 1)


@inlined
def _set_bit(content: U8, bitmap: int, row: int) -> None:
    content[non_negative(bitmap + (row >> 3))] |= 1 << (row & 7)


@inlined
def _is_valid(content: U8, column: I64, batch: int, row: int) -> bool:
    return bool(column[batch, _VALIDITY] == 0 or _read_bit(content, column[batch, _VALIDITY], row))


@inlined
def _locate_text(content: U8, column: I64, batch: int, row: int) -> tuple[int, int]:
    begin = _load(content, column[batch, _VALUES] + 8 * row)
    end = _load(content, column[batch, _VALUES] + 8 * row + 8)
    return column[batch, _CHARACTERS] + begin, end - begin


@allocating
def read_integers(content: U8, widths: I64, bounds: I64, starts: I64, count: int) -> I64:
    """See `FlatRows.read_integers`."""
    integers = np.empty((count, bounds[-1]), np.int64)
    for column in range(count):
        if column >= len(widths) or (widths[column] != 1 and widths[column] != 8):
            raise TypeError("a column is neither int64 nor int8")
        for batch in range(len(bounds) - 1):
            start = starts[column, batch, _VALUES]
            target = integers[column, bounds[batch] : bounds[batch + 1]]
            if widths[column] == 8:
                for row in range(len(target)):
                    target[row] = _load(content, start + 8 * row)
            else:
                for row in range(len(target)):
                    target[row] = np.int8(content[non_negative(start + row)])
    return integers


# --- taking rows. ``sources`` is int64[rows, 2]: the batch of each taken row, and its row there.


@internal
def _measure_column(content: U8, column: I64, width: int, sources: I64, sizes: I64) -> int:
    """Fill in the sizes of the buffers of a taken column, and return its count of nulls."""
    has_bitmap = False
    for batch in range(len(column)):
        has_bitmap |= column[batch, _VALIDITY] != 0
    nulls = 0
    text_bytes = 0
    for number in range(len(sources) if has_bitmap or width == TEXT else 0):
        batch, row = non_negative(sources[number, 0]), sources[number, 1]
        if not _is_valid(content, column, batch, row):
            nulls += 1
        elif width == TEXT:
            start, size = _locate_text(content, column, batch, row)
            if start < 0 or not 0 <= size <= len(content) - start:
                raise ValueError("the offsets of an Arrow batch are damaged")
            text_bytes += size
    sizes[_VALIDITY] = (len(sources) + 7) // 8 if nulls else 0
    sizes[_VALUES] = _measure_values(width, len(sources))
    sizes[_CHARACTERS] = text_bytes
    return nulls


@inlined
def _pad(size: int) -> int:
    return (size + 7) & -8


@internal
def _copy_column(content: U8, column: I64, width: int, sources: I64, sizes: I64, target: U8) -> None:
    """Write the buffers of a taken column one after the other into ``target``, which must be filled with zeros."""
    has_nulls = sizes[_VALIDITY] > 0
    values = _pad(sizes[_VALIDITY])
    characters = values + _pad(sizes[_VALUES])
    if width == 8 and not has_nulls:  # most columns
        for number in range(len(sources)):
            batch, row = non_negative(sources[number, 0]), sources[number, 1]
            _store(target, 8 * number, _load(content, column[batch, _VALUES] + 8 * row))
        return
    text_bytes = 0
    for number in range(len(sources)):
        batch, row = non_negative(sources[number, 0]), sources[number, 1]
        if not has_nulls or _is_valid(content, column, batch, row):
            if has_nulls:
                _set_bit(target, 0, number)
            if width == TEXT:
                start, size = _locate_text(content, column, batch, row)
                copy_bytes(target, characters + text_bytes, content, start, size)
                text_bytes += size
            elif width != BIT:
                copy_bytes(target, values + width * number, content, column[batch, _VALUES] + width * row, width)
            elif _read_bit(content, column[batch, _VALUES], row):
                _set_bit(target, values, number)
        if width == TEXT:
            _store(target, values + 8 * number + 8, text_bytes)


@internal
def _find_sources(bounds: I64, rows: I64, sources: I64) -> None:
    for number in range(len(rows)):
        if not 0 <= rows[number] < bounds[-1]:
            raise IndexError("a taken row does not exist")
        batch = 0
        for later in range(1, len(bounds) - 1):
            batch += bounds[later] <= rows[number]
        sources[number, 0] = batch
        sources[number, 1] = rows[number] - bounds[batch]


@allocating
def take_rows(content: U8, widths: I64, bounds: I64, starts: I64, header: U8, rows: I64) -> tuple[U8, int]:
    """Return an IPC stream with one batch of some rows, and the size of their texts. ``header`` is the message of the schema.

    It measures all columns first, so that the stream is allocated once, and then copies them one by one.
    """
    sources = np.empty((len(rows), 2), np.int64)
    _find_sources(bounds, rows, sources)
    sizes = np.empty((len(widths), 3), np.int64)
    nulls = np.empty(len(widths), np.int64)
    body_bytes = 0
    text_bytes = 0
    for column in range(len(widths)):
        nulls[column] = _measure_column(content, starts[column], widths[column], sources, sizes[column])
        text_bytes += sizes[column, _CHARACTERS]
        for size in sizes[column]:
            body_bytes += _pad(size)

    # The metadata is that of the first batch, with other numbers.
    row_count, nodes, buffers, body_size, body, _ = _locate_metadata(content, np.int64(0))
    stream = np.zeros(len(header) + body + body_bytes + PREFIX_BYTES, np.uint8)
    copy_bytes(stream, 0, header, 0, len(header))
    message = stream[len(header) :]
    copy_bytes(message, 0, content, 0, body)
    _store(message, row_count, len(rows))
    _store(message, body_size, body_bytes)
    offset = np.int64(0)
    for column in range(len(widths)):
        _store(message, nodes + _PAIR_BYTES * column, len(rows))
        _store(message, nodes + _PAIR_BYTES * column + 8, nulls[column])
        _copy_column(content, starts[column], widths[column], sources, sizes[column], message[body + offset :])
        for buffer in range(_count_buffers(widths[column])):
            _store(message, buffers, offset)
            _store(message, buffers + 8, sizes[column, buffer])
            buffers += _PAIR_BYTES
            offset += _pad(sizes[column, buffer])
    _store(message, body + body_bytes, np.int64(_MARKER))
    return stream, text_bytes


# --- comparing the rows of one batch


@inlined
def _is_nan(content: U8, start: int, width: int) -> bool:
    """Return whether a float without its sign has greater bits than infinity."""
    if width == 8:
        return bool(_load(content, start) & 0x7FFFFFFFFFFFFFFF > 0x7FF0000000000000)
    return bool((_load(content, start - 4) >> 32) & 0x7FFFFFFF > 0x7F800000)


@inlined
def _locate_value(content: U8, column: I64, width: int, is_float: bool, row: int) -> tuple[int, int]:
    """Return the start and the size of a value. For null, NaN and booleans, the size is a negative code such as `_NULL`."""
    batch = np.int64(0)
    start = column[batch, _VALUES] + width * row
    size = width
    if not _is_valid(content, column, batch, row):
        size = _NULL
    elif width == TEXT:
        start, size = _locate_text(content, column, batch, row)
    elif width == BIT:
        size = _TRUE if _read_bit(content, start, row) else _FALSE
    elif is_float and _is_nan(content, start, width):
        size = _NAN
    return start, size


@inlined
def _are_equal(content: U8, widths: I64, are_floats: Mask, starts: I64, columns: I64, row: int, other: int) -> bool:
    for column in columns:
        start, size = _locate_value(content, starts[column], widths[column], are_floats[column], row)
        other_start, other_size = _locate_value(content, starts[column], widths[column], are_floats[column], other)
        if size != other_size:
            return False
        for at in range(size):
            if content[non_negative(start + at)] != content[non_negative(other_start + at)]:
                return False
    return True


@internal
def _hash_column(content: U8, column: I64, width: int, is_float: bool, hashes: I64) -> None:
    for row in range(len(hashes)):
        start, size = _locate_value(content, column, width, is_float, row)
        hashes[row] = xxh64(content, start, max(size, 0), np.uint64(hashes[row] + size))


@allocating
def find_first_equal(content: U8, widths: I64, are_floats: Mask, starts: I64, columns: I64, rows: int) -> I64:
    """Return for each row the first one with the same values in some columns."""
    hashes = np.zeros(rows, np.int64)
    for column in columns:
        _hash_column(content, starts[column], widths[column], are_floats[column], hashes)
    # A hash table with linear probing. A slot has one more than its row.
    slots = np.zeros(4 * rows, np.int64)
    first_rows = np.empty(rows, np.int64)
    for row in range(rows):
        slot = ((hashes[row] & 0xFFFFFFFF) * 3 * rows) >> 32  # the last quarter only takes the overflow
        while slots[slot]:
            other = slots[slot] - 1
            if hashes[other] == hashes[row] and _are_equal(content, widths, are_floats, starts, columns, row, other):
                break
            slot += 1
        if not slots[slot]:
            slots[slot] = row + 1
        first_rows[row] = slots[slot] - 1
    return first_rows
