"""Segments: rows that never change, in the format of an Arrow stream. Small ones stay in memory, the others are files."""

import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.ipc
from numpy.typing import NDArray

from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import Immutable
from fluvial.stream_apps.views.workspace import Workspace, open_workspace

MOST_BYTES_IN_MEMORY = 64 << 10


def serialize_rows(rows: pa.Table) -> pa.Buffer:
    """Return an Arrow stream with one batch."""
    rows = rows.combine_chunks()
    # A growing buffer would be copied several times, and be up to twice too large.
    content = pa.allocate_buffer(_write_rows(rows, pa.MockOutputStream()))
    _write_rows(rows, pa.FixedSizeBufferWriter(content))
    return content


def _write_rows(rows: pa.Table, sink: pa.NativeFile) -> int:
    with pa.ipc.new_stream(sink, rows.schema) as stream:
        stream.write_table(rows)
    return int(sink.tell())


def deserialize_rows(content: Any) -> pa.Table:
    """Return the rows of an Arrow stream, without copying them."""
    return pa.ipc.open_stream(content).read_all()


class Segment(Immutable):
    """Its file is deleted with this object. Small and short-lived ones stay in memory if there is room."""

    def __init__(self, workspace: Workspace, content: pa.Buffer, *, is_brief: bool = False) -> None:
        self.size_bytes = content.size
        self._cache = workspace.cache
        self._content: pa.Buffer | Path = content
        if (self.is_small or is_brief) and workspace.segment_memory.reserve(content.size):
            weakref.finalize(self, workspace.segment_memory.release, content.size)
        else:
            self._content = self._cache.write_file(content)
            weakref.finalize(self, self._cache.remove_file, self._content, content.size)

    @classmethod
    def of_state(cls, workspace: Workspace, state: NDArray[Any] | Immutable) -> "Segment":
        """Return the segment whose `state` this is."""
        if isinstance(state, Segment):
            return state
        return cls(workspace, pa.py_buffer(state.read() if isinstance(state, Immutable) else state.tobytes()))

    @property
    def is_small(self) -> bool:
        """Whether it is not worth a file, nor an upload of its own."""
        return self.size_bytes <= MOST_BYTES_IN_MEMORY

    def state(self) -> NDArray[np.uint8] | Immutable:
        """Return its part of a checkpoint."""
        return np.frombuffer(self.read(), np.uint8) if self.is_small else self

    def open(self, names: list[str] | None = None) -> pa.Table:
        """Return its rows, without copying them.

        ``names`` replace the stored ones: an edit that keeps a view's digest, such as an unread column, renumbers its columns.
        """
        rows = deserialize_rows(self.read())
        return rows if names is None or names == rows.schema.names else rows.rename_columns(names)

    def read(self) -> pa.Buffer:
        if isinstance(self._content, Path):
            return self._cache.map_file(self._content, self.size_bytes)
        return self._content


def cache_segment(settings: WorkerSettings, content: bytes) -> Segment:
    """Keep a segment of a checkpoint in the workspace of this process."""
    workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
    return Segment(workspace, pa.py_buffer(content))
