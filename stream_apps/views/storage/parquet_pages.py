"""Reads single data pages of a Parquet file with one row group.

pyarrow writes the index of the data pages, but can only read whole columns. So the pages that are needed get a new footer, which
makes them a small Parquet file of their own. A "leaf" is a column of Parquet; a nested column of Arrow may have several.
`block_index` uses this so that a lookup decodes only a few rows of a store's file.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.stream_apps.views.storage.file_format import PARQUET_MAGIC
from fluvial.stream_apps.views.storage.thrift import (
    END,
    STRUCT,
    Struct,
    ThriftReader,
    decode_varints,
    encode_field,
    encode_size,
    encode_structs,
)

_LENGTH_BYTES = 4
# A file ends with the length of its footer, and the magic number.
TAIL_BYTES = _LENGTH_BYTES + len(PARQUET_MAGIC)

# The ids of fields in parquet.thrift.
_FILE_SCHEMA = 2
_FILE_ROWS = 3
_FILE_ROW_GROUPS = 4
_GROUP_CHUNKS = 1
_CHUNK_METADATA = 3
_CHUNK_INDEX_OFFSET = 4
_CHUNK_INDEX_LENGTH = 5
_COLUMN_CODEC = 4
_COLUMN_VALUES = 5
_COLUMN_DICTIONARY_OFFSET = 11
_PAGE_DATA_HEADER = 5
_PAGE_DATA_HEADER_V2 = 8
_DATA_VALUES = 1
# A PageLocation has three fields, each with a header, and an end. All of these look like varints.
_LOCATION_VARINTS = 7


class Leaf(NamedTuple):
    """What the footer says about a leaf.

    Attributes:
        description: the encoded type, encodings, path and codec.
        is_repeated: whether any row has several values.
        offset_index: where the locations of its data pages are in the file.
    """

    description: bytes
    is_repeated: bool
    dictionary_offset: int | None
    offset_index: slice

    def locate_pages(self, file: bytes) -> tuple[I64, I64]:
        """Return the byte bounds of its dictionary, which may be empty, and data pages, and the first row of each data page."""
        reader = ThriftReader(file, self.offset_index.start + 1)
        count, _ = reader.read_list_header()
        varints = decode_varints(file[reader.position : self.offset_index.stop])
        locations = varints[: count * _LOCATION_VARINTS].reshape(count, _LOCATION_VARINTS)
        # Each value follows the header of its field, and zigzag encoding has doubled it.
        offsets = locations[:, 1] // 2
        sizes = locations[:, 3] // 2
        first_rows = locations[:, 5] // 2
        return np.concatenate([[self.dictionary_offset or offsets[0], offsets[0]], offsets + sizes]), first_rows


class FooterTemplate:
    """The parts of a footer that hold for any selection of pages."""

    def __init__(self, content: bytes) -> None:
        file = ThriftReader(content).read_struct()
        [row_group] = file[_FILE_ROW_GROUPS]
        self.leaves = [_describe_leaf(content, chunk, file[_FILE_ROWS]) for chunk in row_group[_GROUP_CHUNKS]]
        self._before_rows = content[: file.ends[_FILE_SCHEMA]]
        self._after_row_groups = content[file.ends[_FILE_ROW_GROUPS] :]

    def assemble_file(self, pages_by_leaf: Sequence[Sequence[bytes]], rows: int) -> bytes:
        """Return a file with the dictionary and some data pages of each leaf."""
        parts = [PARQUET_MAGIC]
        offset = len(PARQUET_MAGIC)
        chunks = []
        for leaf, pages in zip(self.leaves, pages_by_leaf, strict=True):
            size = sum(map(len, pages))
            values = sum(map(_count_values, pages[1:])) if leaf.is_repeated else rows
            chunks.append(_encode_chunk(leaf, values, offset, size))
            parts += pages
            offset += size
        row_group = encode_structs(chunks) + encode_size(offset) + encode_size(rows) + END
        footer = self._before_rows + encode_size(rows) + encode_structs([row_group]) + self._after_row_groups
        return b"".join((*parts, footer, len(footer).to_bytes(_LENGTH_BYTES, "little"), PARQUET_MAGIC))


def locate_footer(tail: bytes, file_bytes: int) -> int:
    """Return where the footer of a file begins, given its last `TAIL_BYTES`."""
    return file_bytes - TAIL_BYTES - int.from_bytes(tail[:_LENGTH_BYTES], "little")


def _describe_leaf(footer: bytes, chunk: Struct, rows: int) -> Leaf:
    column = chunk[_CHUNK_METADATA]
    index_offset = chunk[_CHUNK_INDEX_OFFSET]
    return Leaf(
        description=footer[column.begin : column.ends[_COLUMN_CODEC]],
        is_repeated=column[_COLUMN_VALUES] > rows,
        dictionary_offset=column.get(_COLUMN_DICTIONARY_OFFSET),
        offset_index=slice(index_offset, index_offset + chunk[_CHUNK_INDEX_LENGTH]),
    )


def _count_values(page: bytes) -> int:
    """Return the number of values in a data page.

    Files that were written with the defaults of pyarrow 27 have pages of version 2. The headers of both versions begin with this
    number.
    """
    header = ThriftReader(page).read_struct()
    return int(header[_PAGE_DATA_HEADER if _PAGE_DATA_HEADER in header else _PAGE_DATA_HEADER_V2][_DATA_VALUES])


def _encode_chunk(leaf: Leaf, values: int, offset: int, size: int) -> bytes:
    """Return a ColumnChunk. Readers recognize a dictionary by its header, and need no exact size before compression."""
    sizes = 2 * encode_size(size)
    start = encode_size(offset, step=2)
    metadata = leaf.description + encode_size(values) + sizes + start + END
    return start + encode_field(STRUCT) + metadata + END
