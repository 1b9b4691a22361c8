"""Takes and compares the rows of small Arrow batches with one call for all columns.

The stores of views use it for the few rows of a typical refresh. Arrow's own functions cost microseconds for each column, which
is far more than the work for a few hundred rows. Serializing a batch is cheap, and puts all columns into one array that a
compiled loop can read. A schema is "flat" if it has only numbers, times, booleans, and large strings or binaries. Callers use
Arrow for other schemas, and for large batches.

A "stream" is Arrow's IPC format: a header message with the schema, then a message for each batch, then an end marker.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.ipc

from fluvial.base.formats.columnar import ipc_kernels
from fluvial.base.formats.columnar.ipc_kernels import BIT, PREFIX_BYTES, TEXT
from fluvial.base.formats.columnar.records import I64, U8

# Beyond these sizes, the additional copies of a table cost more than they save.
MAX_TABLE_ROWS = 4_096
MAX_TABLE_BYTES = 256 << 10
_CACHED_SCHEMAS = 4096
_SCHEMAS_PER_NAMES = 4


class FlatSchema:
    """A flat schema in the form that the kernels need. ``header`` is the first message of its streams."""

    def __init__(self, schema: pa.Schema, header: bytes) -> None:
        self.schema = schema
        self.header = header
        self.header_array = np.frombuffer(header, np.uint8)
        self.widths = np.array([_find_width(kind) for kind in schema.types], np.int64)
        self.are_floats = np.array([pa.types.is_floating(kind) for kind in schema.types], np.bool_)
        self._numbers = {name: number for number, name in enumerate(schema.names)}

    def find_columns(self, names: Sequence[str]) -> I64:
        """Return the numbers of some columns."""
        return np.array([self._numbers[name] for name in names], np.int64)

    def open_streams(self, streams: Sequence[pa.Buffer]) -> "FlatRows | None":
        """Return a copy of some streams with rows; None unless each has this schema, and one batch without compression."""
        header_bytes = len(self.header)
        messages = []
        for stream in streams:
            content = memoryview(stream)
            if content[:header_bytes].tobytes() != self.header:
                return None
            messages.append(content[header_bytes:-PREFIX_BYTES])
        return self.open_messages(b"".join(messages), len(messages))

    def open_messages(self, messages: bytes | pa.Buffer, count: int) -> "FlatRows | None":
        """Open ``count`` consecutive Arrow batches that are known to have this schema. Return None if they are not supported."""
        content = np.frombuffer(memoryview(messages).toreadonly(), np.uint8)
        bounds = np.empty(count + 1, np.int64)
        starts = np.empty((len(self.widths), count, 3), np.int64)
        is_supported = ipc_kernels.locate_buffers(content, self.widths, bounds, starts)
        return FlatRows(self, content, bounds, starts) if is_supported else None

    def read_table(self, stream: pa.Buffer) -> pa.Table:
        """Return the rows of a result of `FlatRows.take`, without copying them."""
        return pa.Table.from_batches([pa.ipc.read_record_batch(stream.slice(len(self.header)), self.schema)])


@dataclass(slots=True)
class FlatRows:
    """The rows of some serialized batches, numbered consecutively.

    Attributes:
        content: the messages of the batches, one after the other.
        bounds: the number of the first row of each batch, followed by the number of all rows.
        starts: int64[columns, batches, 3]; where the buffers of each column begin in ``content``.
    """

    schema: FlatSchema
    content: U8
    bounds: I64
    starts: I64

    def read_integers(self, count: int) -> I64:
        """Return the first columns as a read-only int64[count, rows]. They must be int64 or int8, without nulls."""
        integers: I64 = ipc_kernels.read_integers(self.content, self.schema.widths, self.bounds, self.starts, count)
        integers.setflags(write=False)
        return integers

    def take(self, rows: I64) -> tuple[pa.Buffer, int]:
        """Return the stream that Arrow would write after taking some rows, and the size of their strings and binaries."""
        stream, text_bytes = ipc_kernels.take_rows(
            self.content, self.schema.widths, self.bounds, self.starts, self.schema.header_array, rows
        )
        return pa.py_buffer(stream), text_bytes

    def take_table(self, rows: I64) -> pa.Table:
        """Return some rows."""
        stream, _ = self.take(rows)
        return self.schema.read_table(stream)

    def find_first_equal(self, names: Sequence[str]) -> I64:
        """Return for each row of a single batch the first one that equals it in some columns.

        Null equals null, and all NaN are equal, but −0.0 differs from 0.0.
        """
        schema = self.schema
        [_, row_count] = self.bounds.tolist()
        first_rows: I64 = ipc_kernels.find_first_equal(
            self.content, schema.widths, schema.are_floats, self.starts, schema.find_columns(names), row_count
        )
        return first_rows


def find_flat_schema(schema: pa.Schema) -> FlatSchema | None:
    """Return the cached `FlatSchema` of an Arrow schema; None unless it is flat."""
    # Comparing schemas is much faster than serializing them, and that is faster than hashing them.
    recent = _list_recent_schemas(tuple(schema.names))
    for candidate in recent:
        if schema.equals(candidate.schema, check_metadata=True):
            return candidate
    if flat := _parse_header(schema.serialize().to_pybytes()):
        recent[:] = [flat, *recent][:_SCHEMAS_PER_NAMES]
    return flat


@lru_cache(_CACHED_SCHEMAS)
def _list_recent_schemas(_names: tuple[str, ...]) -> list[FlatSchema]:
    """Return the list of recent schemas with these column names. It is cached, and the caller changes it in place."""
    return []


def flatten_table(rows: pa.Table) -> FlatRows | None:
    """Return a copy of a table in one batch; None if it is empty, large or not flat."""
    if not 0 < len(rows) <= MAX_TABLE_ROWS or (schema := find_flat_schema(rows.schema)) is None:
        return None
    batches = rows.to_batches()
    # The size of the buffers is cheaper, but too high for a slice.
    may_be_large = rows.get_total_buffer_size() > MAX_TABLE_BYTES
    if may_be_large and sum(map(pa.ipc.get_record_batch_size, batches)) > MAX_TABLE_BYTES:
        return None
    batch = batches[0] if len(batches) == 1 else pa.concat_batches(batches)
    return schema.open_messages(batch.serialize(), 1)


@lru_cache(_CACHED_SCHEMAS)
def _parse_header(header: bytes) -> FlatSchema | None:
    schema = pa.ipc.read_schema(pa.py_buffer(header))
    is_flat = len(schema) > 0 and None not in map(_find_width, schema.types)
    return FlatSchema(schema, header) if is_flat else None


def _find_width(kind: pa.DataType) -> int | None:
    if kind in (pa.large_string(), pa.large_binary()):
        return TEXT
    if kind == pa.bool_():
        return BIT
    is_number = pa.types.is_integer(kind) or pa.types.is_decimal(kind) or kind in (pa.float32(), pa.float64())
    return int(kind.byte_width) if is_number or pa.types.is_temporal(kind) else None
