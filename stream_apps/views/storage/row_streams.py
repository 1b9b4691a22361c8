"""Writes large tables to the cache without a serialized copy in memory."""

from pathlib import Path

import pyarrow as pa
import pyarrow.ipc

from fluvial.stream_apps.views.storage.file_format import serialize_rows


class DeferredStream:
    """An Arrow stream that has not been serialized yet. ``size`` is the number of bytes that it will have."""

    def __init__(self, rows: pa.Table) -> None:
        self.rows = rows.combine_chunks()
        counter = pa.MockOutputStream()
        self.write_to(counter)
        self.size: int = counter.size()

    def write_to(self, sink: pa.NativeFile) -> None:
        """Write the stream."""
        with pa.ipc.new_stream(sink, self.rows.schema) as stream:
            stream.write_table(self.rows)


type Content = pa.Buffer | DeferredStream


def as_buffer(content: Content) -> pa.Buffer:
    """Return the bytes."""
    return serialize_rows(content.rows) if isinstance(content, DeferredStream) else content


def write_content(path: Path, content: Content) -> None:
    """Create a file, or raise `OSError`."""
    if isinstance(content, DeferredStream):
        with pa.OSFile(str(path), "wb") as file:
            content.write_to(file)
    else:
        path.write_bytes(content)
