"""The index by which a lookup reads only some "blocks" of a compressed file. A block is one data page of each Parquet column.

The index lies before the footer, where other readers of Parquet do not look. A "leaf" is a column of Parquet.

    `_Header`
    int64[2, blocks]                the first scope and position of each block
    uint32[leaves, blocks + 2]      the bounds of each leaf's dictionary and data pages in the file
    uint32[leaves, blocks + 1]      the CRC-32C of each dictionary and data page
    uint8[]                         a Bloom filter of the scopes
    `_TRAILER`

The index only saves work. A file without an index, or with another magic number, is read whole. `block_reader` uses it for
lookups in the segments of a store.
"""

import struct
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

import google_crc32c
import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.stream_apps.views.storage.bloom_filter import build_filter, may_contain
from fluvial.stream_apps.views.storage.changes import keys_of, starts_of
from fluvial.stream_apps.views.storage.copies import OpenFile
from fluvial.stream_apps.views.storage.file_format import PARQUET_MAGIC, compress_rows, decompress_rows, is_parquet
from fluvial.stream_apps.views.storage.parquet_pages import TAIL_BYTES, FooterTemplate, locate_footer
from fluvial.stream_apps.views.storage.regions import Regions
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows

_MAGIC = b"fluvial2"
_HEADER = struct.Struct("<3q")
# The size of the index, the CRC-32C of the index and the footer, and the magic number.
_TRAILER = struct.Struct("<II8s")


class _Header(NamedTuple):
    rows: int
    block_rows: int
    leaves: int


class BlockRanges(NamedTuple):
    """The indexes of the regions that may have rows in a file, and the first and last block of each such region."""

    region_numbers: I64
    firsts: I64
    lasts: I64


class DecodedBlocks(NamedTuple):
    """The decoded rows of some blocks of a file. ``is_included`` marks these blocks, and ``block_rows`` is their length."""

    rows: SortedRows
    is_included: Mask
    block_rows: int

    @property
    def size_bytes(self) -> int:
        """The size of the rows."""
        return self.rows.size_bytes


class BlockIndex:
    """The index of one file. Each of its ``block_count`` blocks has ``block_rows`` rows, except the last."""

    def __init__(self, content: bytes, footer: bytes) -> None:
        self._header = _Header(*_HEADER.unpack_from(content))
        self._encoded_footer = footer
        self.size_bytes = len(content) + 3 * len(footer)  # the footer is also kept parsed
        self.block_rows = self._header.block_rows
        self.block_count = -(-self._header.rows // self.block_rows)
        leaves = self._header.leaves
        sizes = [16 * self.block_count, 4 * leaves * (self.block_count + 2), 4 * leaves * (self.block_count + 1)]
        arrays = np.frombuffer(content, np.uint8, offset=_HEADER.size)
        first_keys, bounds, checksums, self._filter = np.split(arrays, np.cumsum(sizes))
        self._scopes, self._positions = first_keys.view(np.int64).reshape(2, -1)
        self._bounds = bounds.view(np.uint32).reshape(leaves, -1)
        self._checksums = checksums.view(np.uint32).reshape(leaves, -1)

    @cached_property
    def _footer(self) -> FooterTemplate:
        return FooterTemplate(self._encoded_footer)

    def find_blocks(self, regions: Regions) -> BlockRanges:
        """Return the blocks that may contain the rows of each region."""
        begins, ends = regions.locate((self._scopes, self._positions, self._positions))
        numbers = np.flatnonzero(
            may_contain(self._filter, regions.scopes) & (ends > 0) & (regions.firsts <= regions.lasts)
        )
        # The block before the first one that begins in a region may end in it.
        return BlockRanges(numbers, np.maximum(begins[numbers] - 1, 0), ends[numbers] - 1)

    def read_blocks(self, file: OpenFile, blocks: I64) -> pa.Table:
        """Return the rows of some ascending blocks, or raise `OSError` if they are damaged."""
        header = self._header
        # The dictionary comes first.
        page_numbers = np.append(0, blocks + 1)
        begins = self._bounds[:, page_numbers].ravel().tolist()
        ends = self._bounds[:, page_numbers + 1].ravel().tolist()
        pages = file.read_ranges(list(zip(begins, ends, strict=True)))
        if list(map(google_crc32c.value, pages)) != self._checksums[:, page_numbers].ravel().tolist():
            raise OSError("a block has a wrong checksum")
        count = len(page_numbers)
        pages_by_leaf = [pages[first : first + count] for first in range(0, len(pages), count)]
        last_rows = min(header.rows - int(blocks[-1]) * self.block_rows, self.block_rows)
        rows = (len(blocks) - 1) * self.block_rows + last_rows
        return decompress_rows(pa.py_buffer(self._footer.assemble_file(pages_by_leaf, rows)))


def compress_with_index(rows: pa.Table, block_rows: int) -> pa.Buffer:
    """Return the compressed file of sorted rows. It has a block index, unless the rows cannot be written as Parquet blocks."""
    compressed = compress_rows(rows, block_rows)
    if not is_parquet(compressed):
        return compressed
    file = compressed.to_pybytes()
    footer_begin = locate_footer(file[-TAIL_BYTES:], len(file))
    footer = file[footer_begin:-TAIL_BYTES]
    index = _build_index(rows, block_rows, file, FooterTemplate(footer))
    if index is None:
        return compressed
    trailer = _TRAILER.pack(len(index), google_crc32c.value(index + footer), _MAGIC)
    return pa.py_buffer(b"".join((memoryview(file)[:footer_begin], index, trailer, file[footer_begin:])))


def _build_index(rows: pa.Table, block_rows: int, file: bytes, footer: FooterTemplate) -> bytes | None:
    first_rows = np.arange(0, len(rows), block_rows)
    bounds = []
    checksums = []
    for leaf in footer.leaves:
        page_bounds, first_page_rows = leaf.locate_pages(file)
        if not np.array_equal(first_page_rows, first_rows):
            return None
        bounds.append(page_bounds)
        checksums.append([google_crc32c.value(file[begin:end]) for begin, end in pairwise(page_bounds.tolist())])
    header = _Header(len(rows), block_rows, len(footer.leaves))
    scopes, positions, _ = keys_of(rows)
    arrays = (
        scopes[first_rows],
        positions[first_rows],
        np.array(bounds, np.uint32),
        np.array(checksums, np.uint32),
        build_filter(scopes[starts_of(scopes)]),
    )
    return _HEADER.pack(*header) + b"".join(array.tobytes() for array in arrays)


def read_index(file: OpenFile) -> BlockIndex | None:
    """Return the index of a compressed file, or None if it has none. Raises `OSError` if the index is damaged."""
    footer_end = file.size_bytes - TAIL_BYTES
    tail = _read_range(file, footer_end, file.size_bytes)
    if not tail.endswith(PARQUET_MAGIC):
        return None
    index_end = locate_footer(tail, file.size_bytes) - _TRAILER.size
    after_index = _read_range(file, index_end, footer_end)
    index_bytes, checksum, magic = _TRAILER.unpack_from(after_index)
    if magic != _MAGIC:
        return None
    index = _read_range(file, index_end - index_bytes, index_end)
    footer = after_index[_TRAILER.size :]
    if google_crc32c.value(index + footer) != checksum:
        raise OSError("its index has a wrong checksum")
    return BlockIndex(index, footer)


def _read_range(file: OpenFile, begin: int, end: int) -> bytes:
    [content] = file.read_ranges([(max(begin, 0), end)])
    if len(content) != end - begin:
        raise OSError("it is shorter than its footer says")
    return content
