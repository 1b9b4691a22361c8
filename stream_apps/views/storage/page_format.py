"""Writes and reads the Arrow streams of one store. With few rows, handling the schema would take most of the time."""

from collections.abc import Callable

import pyarrow as pa
import pyarrow.ipc

from fluvial.stream_apps.views.storage.changes import find_variable_columns, measure_rows
from fluvial.stream_apps.views.storage.file_format import deserialize_rows, serialize_rows

# Gives stored rows the current schema of their store.
Adapt = Callable[[pa.Table, pa.Schema], pa.Table]

# Up to this size, copying a batch once more is cheaper than a stream writer.
_MAX_COPIED_BYTES = 256 << 10
_END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"


def match_positions(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return rows with the names of a schema. An edit that keeps a view's digest may renumber its columns."""
    return rows if rows.schema.names == schema.names else rows.rename_columns(schema.names)


class PageFormat:
    """A page is a stream with a header and one batch. It has no dictionaries, because enums are kept as text."""

    def __init__(self, schema: pa.Schema, adapt: Adapt) -> None:
        self.schema = schema
        self.names: list[str] = schema.names
        self.adapt = adapt
        self._header = schema.serialize()
        self._variable_columns = find_variable_columns(schema)

    def measure(self, rows: pa.Table) -> int:
        """Return the same as `measure_rows`."""
        return measure_rows(rows, self._variable_columns)

    def serialize(self, rows: pa.Table) -> pa.Buffer:
        """Return the same bytes as `serialize_rows`."""
        batches = rows.to_batches()
        is_one_small_batch = len(batches) == 1 and rows.get_total_buffer_size() <= _MAX_COPIED_BYTES
        if is_one_small_batch and rows.schema.equals(self.schema, check_metadata=True):
            return pa.py_buffer(b"".join((self._header, batches[0].serialize(), _END_OF_STREAM)))
        return serialize_rows(rows)

    def deserialize(self, content: pa.Buffer) -> pa.Table:
        """Return the rows of a page in the current schema."""
        header_bytes = min(self._header.size, content.size)
        if content.slice(0, header_bytes).equals(self._header):
            return pa.Table.from_batches([pa.ipc.read_record_batch(content.slice(header_bytes), self.schema)])
        return self.adapt(deserialize_rows(content), self.schema)
