"""Segments: immutable rows. Small ones stay in memory; the others are in the disk cache, or fetched when needed.

Stores and queues keep their rows in segments. A checkpoint uploads the file of a segment once, and refers to it afterwards.
"""

import weakref
from collections.abc import Collection
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from fluvial.settings import WorkerSettings
from fluvial.stream_apps.checkpoints.snapshots import Immutable, StoredFile
from fluvial.stream_apps.views.storage.block_reader import BlockReader
from fluvial.stream_apps.views.storage.cache import CacheEntry
from fluvial.stream_apps.views.storage.file_format import decompress_rows, deserialize_rows, is_parquet, serialize_rows
from fluvial.stream_apps.views.storage.row_streams import Content, as_buffer
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows
from fluvial.stream_apps.views.storage.workspace import Workspace, open_workspace

__all__ = ["Segment", "cache_segment", "deserialize_rows", "serialize_rows"]

MOST_BYTES_IN_MEMORY = 64 << 10


class Segment(Immutable):
    """Immutable rows. Small and short-lived segments stay in memory if there is room. Local files go with the object."""

    def __init__(
        self,
        workspace: Workspace,
        content: Content | StoredFile,
        *,
        is_brief: bool = False,
        is_cold: bool = False,
        is_sealed: bool = False,
        block_rows: int | None = None,
    ) -> None:
        """Create a segment from an Arrow stream, or from an uploaded file, which is only read when it is needed.

        A brief segment will soon be replaced. No batch is expected to read a cold one, and a sealed one will not be merged. With
        ``block_rows``, the rows must be sorted, and the compressed file gets an index for lookups (`block_index`).
        """
        self._cache = workspace.cache
        self.resident_memory = workspace.resident_memory
        self._entry = CacheEntry(block_rows)
        self._content: pa.Buffer | None = None
        if isinstance(content, StoredFile):
            self.size_bytes = content.size_bytes
            self.stored_file = self._entry.stored_file = content
            self._cache.add_leftover(self._entry)
        else:
            self.size_bytes = content.size
            if (self.is_small or is_brief) and workspace.segment_memory.reserve(content.size, self):
                self._content = as_buffer(content)
                return
            if is_cold:
                self._cache.add_cold(self._entry, as_buffer(content))
            elif is_sealed:
                self._cache.add_sealed(self._entry, content)
            else:
                self._cache.add_new(self._entry, content)
        weakref.finalize(self, self._cache.remove, self._entry)

    @classmethod
    def of_file(cls, workspace: Workspace, file: StoredFile) -> "Segment":
        """Return the segment of a file. Forks get the same object, and so share its copies."""
        key = (file.name, file.checksum, id(file.source))
        segment = workspace.restored_segments.get(key)
        if not isinstance(segment, Segment):
            segment = workspace.restored_segments[key] = cls(workspace, file)
        return segment

    @classmethod
    def of_state(cls, workspace: Workspace, state: NDArray[Any] | Immutable) -> "Segment":
        """Restore a segment from the result of `state`."""
        if isinstance(state, Segment):
            return state
        if not isinstance(state, Immutable):
            return cls(workspace, pa.py_buffer(state.tobytes()))
        if state.stored_file is not None:
            return cls.of_file(workspace, state.stored_file)
        content = pa.py_buffer(state.read())
        return cls(workspace, serialize_rows(decompress_rows(content)) if is_parquet(content) else content)

    @property
    def is_small(self) -> bool:
        """Whether it is not worth a file, nor an upload of its own."""
        return self.size_bytes <= MOST_BYTES_IN_MEMORY

    @property
    def is_in_memory(self) -> bool:
        """Whether it is read without the disk cache."""
        return self._content is not None

    @cached_property
    def blocks(self) -> BlockReader:
        """A reader for single blocks of its compressed file. The segment must not be in memory."""
        return BlockReader(self._cache, self._entry, self.size_bytes)

    def state(self) -> NDArray[np.uint8] | Immutable:
        """Return its part of a checkpoint. It fetches nothing."""
        return np.frombuffer(self.read(), np.uint8) if self.is_small and self.stored_file is None else self

    def open(self, names: list[str] | None = None) -> pa.Table:
        """Return its rows, without copying them if they are cached.

        ``names`` replace the stored ones: an edit that keeps a view's digest, such as an unread column, renumbers its columns.
        """
        rows = self._rows_in_memory if self.is_in_memory and not self.is_small else deserialize_rows(self.read())
        return rows if names is None or names == rows.schema.names else rows.rename_columns(names)

    @cached_property
    def _rows_in_memory(self) -> pa.Table:
        """The parsed rows, which are kept because each view opens a shared batch of a backlog several times."""
        return deserialize_rows(self.read())

    def open_once(self, columns: Collection[str] | None = None) -> pa.Table:
        """Return its rows without adding anything to the cache. With ``columns``, return only the named columns that exist."""
        return decompress_rows(self._content or self._cache.read_any(self._entry), columns)

    def promote(self) -> None:
        """Note that it was opened for a part of its rows, and so will probably be opened again."""
        self._cache.promote(self._entry)

    def demote(self) -> None:
        """Note that its last rows were read, so that the cache need no longer protect its decoded copy."""
        self._cache.demote(self._entry)

    def read(self) -> pa.Buffer:
        return self._content or self._cache.read_decoded(self._entry)

    def read_for_lookup(self) -> pa.Buffer:
        """Return its Arrow stream. A copy that is decoded for this call stays cached until other lookups need its room."""
        return self._content or self._cache.read_for_lookup(self._entry)

    def find_mapped(self) -> SortedRows | None:
        """Return the rows of a page's decoded file, if it has one."""
        return self._cache.find_mapped(self._entry)

    def compress(self) -> bytes:
        if self._content is None:
            return bytes(self._cache.read_compressed(self._entry))
        # With a local file, a restart need not fetch it.
        weakref.finalize(self, self._cache.remove, self._entry)
        return bytes(self._cache.compress(self._entry, self._content))

    def mark_stored(self, file: StoredFile) -> None:
        super().mark_stored(file)
        self._cache.mark_stored(self._entry, file)


def cache_segment(settings: WorkerSettings, file: StoredFile) -> Segment:
    """Return a segment of a checkpoint, in the workspace of this process."""
    workspace = open_workspace(settings.view_cache_dir, settings.view_memory_mb, settings.view_disk_mb)
    return Segment.of_file(workspace, file)
