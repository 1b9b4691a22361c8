"""The compiled loops with which `gathering` copies selected rows out of an Arrow column that has several chunks.

Numba cannot take any number of arrays cheaply, so these get the addresses of the chunks of a column. The "origin" of a chunk is
where row 0 of the whole column would be, if the chunk reached back that far. ``chunks`` has the chunk of each of ``rows``.

`find_chunks` runs once for all columns. A column of fixed width then needs only `gather_values`. For texts and lists,
`locate_spans` first computes the new offsets, from which the caller allocates the buffer that `gather_spans` fills.
"""

import numpy as np
from numpy.typing import NDArray

from fluvial.base.compiling import copy_memory, inlined, kernel, load_integer, non_negative, prefetch_address
from fluvial.base.formats.columnar.records import I64

# The chunk of a row is searched from that of the first row of its block.
BLOCK_BITS: int = 8
_PREFETCHED_ROWS: int = 16


@kernel
def find_chunks(rows: I64, ends: I64, chunk_of_block: I64, chunks: NDArray[np.int32]) -> bool:
    """Write the chunk of each of ``rows`` into ``chunks``, and return False if a row is out of range.

    ``ends`` has the row after each chunk, and ``chunk_of_block`` the chunk of the first of every 2 ** `BLOCK_BITS` rows.
    """
    row_count = ends[-1]
    for number in range(len(rows)):
        row = rows[number]
        if row < 0 or row >= row_count:
            return False
        chunk = chunk_of_block[row >> BLOCK_BITS]
        while ends[non_negative(chunk)] <= row:
            chunk += 1
        chunks[number] = chunk
    return True


@inlined
def _copy_ends(target: int, source: int, size: int, width: int) -> None:
    """Copy one to two times ``width`` bytes. With a constant width, that needs neither a call nor a loop."""
    copy_memory(target, source, width)
    copy_memory(target + size - width, source + size - width, width)


@inlined
def _copy_span(target: int, source: int, size: int) -> None:
    if size > 32:
        copy_memory(target, source, size)
    elif size > 16:
        _copy_ends(target, source, size, 16)
    elif size >= 8:
        _copy_ends(target, source, size, 8)
    elif size >= 4:
        _copy_ends(target, source, size, 4)
    elif size > 0:
        _copy_ends(target, source, size, 1)
        copy_memory(target + (size >> 1), source + (size >> 1), 1)


@inlined
def _copy_values(origins: I64, chunks: NDArray[np.int32], rows: I64, width: int, target: int) -> None:
    for number in range(len(rows)):
        _copy_span(target + width * number, origins[non_negative(chunks[number])] + width * rows[number], width)


@kernel
def gather_values(origins: I64, chunks: NDArray[np.int32], rows: I64, width: int, target: int) -> None:
    """Copy values of so many bytes to an address. The common widths get loops of their own."""
    if width == 8:
        _copy_values(origins, chunks, rows, 8, target)
    elif width == 1:
        _copy_values(origins, chunks, rows, 1, target)
    else:
        _copy_values(origins, chunks, rows, width, target)


@kernel
def locate_spans(
    origins: I64, contents: I64, chunks: NDArray[np.int32], rows: I64, width: int, sources: I64, offsets: I64
) -> None:
    """Fill in the address of each text or list, and its new offset.

    ``origins`` are those of the present offsets, and ``contents`` the addresses of the items, which have ``width`` bytes.
    """
    offsets[0] = item_count = 0
    for number in range(len(rows)):
        chunk = non_negative(chunks[number])
        address = origins[chunk] + 8 * rows[number]
        begin = load_integer(address)
        item_count += load_integer(address + 8) - begin
        sources[number] = contents[chunk] + width * begin
        offsets[number + 1] = item_count


@kernel
def gather_spans(sources: I64, offsets: I64, width: int, target: int) -> None:
    """Copy the items that `locate_spans` has found to an address."""
    for number in range(len(sources)):
        if number + _PREFETCHED_ROWS < len(sources):
            prefetch_address(sources[number + _PREFETCHED_ROWS])
        begin = offsets[number]
        _copy_span(target + width * begin, sources[number], width * (offsets[number + 1] - begin))
