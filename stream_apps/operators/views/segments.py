"""Segments: rows that never change, in the format of an Arrow stream. Small ones stay in memory, the others are files."""

import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.ipc
from numpy.typing import NDArray

from fluvial.stream_apps.operators.views.workspace import Workspace

MOST_BYTES_IN_MEMORY = 64 << 10


def serialize_rows(rows: pa.Table) -> pa.Buffer:
    """Return an Arrow stream with one batch."""
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_table(rows.combine_chunks())
    return sink.getvalue()


def deserialize_rows(content: Any) -> pa.Table:
    """Return the rows of an Arrow stream, without copying them."""
    return pa.ipc.open_stream(content).read_all()


class Segment:
    """Its file is deleted with this object."""

    def __init__(self, workspace: Workspace, content: pa.Buffer) -> None:
        self.size_bytes: int = content.size
        self._content: pa.Buffer | Path = content
        if content.size > MOST_BYTES_IN_MEMORY:
            self._content = workspace.write_file(content)
            weakref.finalize(self, workspace.remove_file, self._content)

    @classmethod
    def of_state(cls, workspace: Workspace, array: NDArray[Any]) -> "Segment":
        """Return the segment whose `state` this is."""
        return cls(workspace, pa.py_buffer(array.tobytes()))

    def state(self) -> NDArray[np.uint8]:
        """Return its bytes for a checkpoint."""
        return np.frombuffer(self._map(), np.uint8)

    def open(self) -> pa.Table:
        """Return its rows. Only the pages that are used are read, and they count as memory until the rows are dropped."""
        return deserialize_rows(self._map())

    def _map(self) -> pa.Buffer:
        if not isinstance(self._content, Path):
            return self._content
        with pa.memory_map(str(self._content)) as file:
            return file.read_buffer()
