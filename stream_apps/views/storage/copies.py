"""Local copies of segments. A file is deleted with its object, so an eviction never takes it away from a reader.

A copy is either decoded (an Arrow stream, which can be searched directly) or compressed (the file that a checkpoint uploads). The
disk cache decides which copies exist.
"""

import ctypes
import mmap
import uuid
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import google_crc32c
import pyarrow as pa

from fluvial.stream_apps.views.storage.file_format import deserialize_rows
from fluvial.stream_apps.views.storage.sorted_rows import SortedRows


class OpenFile(NamedTuple):
    """A compressed file in memory, on the disk or in the storage.

    ``read_ranges`` takes ascending pairs of a begin and an end, and returns the bytes of each range without verifying them.
    """

    size_bytes: int
    read_ranges: Callable[[Sequence[tuple[int, int]]], list[bytes]]

    @classmethod
    def of_buffer(cls, content: pa.Buffer) -> "OpenFile":
        """Return a file that is in memory, or mapped."""
        view = memoryview(content)
        return cls(len(view), lambda ranges: [view[begin:end].tobytes() for begin, end in ranges])


class MemoryCopy:
    """Stands in for a file while the disk is full, or until a cold segment is compressed."""

    def __init__(self, content: pa.Buffer) -> None:
        self.size_bytes = content.size
        self._content = content

    def read(self) -> pa.Buffer:
        """Return the bytes."""
        return self._content


class DecodedFile:
    """A file with an Arrow stream. Most reads need few of its bytes, so only its size and modification time are verified.

    A file that a later process may take over is named like a `CompressedFile`, with its `stamp` as the checksum.
    """

    def __init__(self, path: Path) -> None:
        weakref.finalize(self, remove_file, path)
        status = path.stat()
        self.path = path
        self.size_bytes = status.st_size
        self._modified_ns = status.st_mtime_ns
        self.mapped_rows: SortedRows | None = None

    @property
    def stamp(self) -> str:
        """A value that changes when the file does, and when the machine restarts: a crash may have left the file incomplete."""
        return compute_checksum(f"{read_boot_id()} {self.size_bytes} {self._modified_ns}".encode())

    @classmethod
    def of_stamped(cls, path: Path) -> "DecodedFile":
        """Open a file that has its stamp in its name. Raises `OSError` if the stamp no longer matches."""
        file = cls(path)
        if file.stamp != path.name.split(".")[1]:
            raise OSError(f"{path} may be damaged")
        return file

    def read(self) -> pa.Buffer:
        """Map the file, or raise `OSError`. Only the pages that are used count as memory, until the result is dropped."""
        self._verify()
        return map_file(self.path)

    def map_rows(self) -> SortedRows:
        """Return the rows of a page, and keep them in ``mapped_rows``. Raises `OSError`."""
        self._verify()
        rows = self.mapped_rows
        if rows is None:
            content = map_file(self.path)
            rows = self.mapped_rows = SortedRows(deserialize_rows(content), partial(_release_mapping, content))
        return rows

    def _verify(self) -> None:
        status = self.path.stat()
        if (status.st_size, status.st_mtime_ns) != (self.size_bytes, self._modified_ns):
            raise OSError(f"another program has changed {self.path}")


class CompressedFile:
    """A compressed segment on the local disk, named ``<number>.<checksum>``.

    After the upload, the name also ends with ``.<key>``, by which a later process finds the file.
    """

    def __init__(self, path: Path) -> None:
        weakref.finalize(self, remove_file, path)
        self.path = path
        self.size_bytes = path.stat().st_size
        self.checksum = path.name.split(".")[1]

    def read(self) -> pa.Buffer:
        """Return the verified bytes, or raise `OSError`."""
        content = self.path.read_bytes()
        if compute_checksum(content) != self.checksum:
            raise OSError(f"{self.path} is damaged")
        return pa.py_buffer(content)


Copy = MemoryCopy | DecodedFile | CompressedFile


def compute_checksum(content: bytes | pa.Buffer) -> str:
    """Return the checksum in the name of a `CompressedFile`."""
    return f"{google_crc32c.value(bytes(content)):08x}"


@cache
def read_boot_id() -> str:
    """Return the id of this run of the operating system. If it has none, return one that no other process has."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return uuid.uuid4().hex


def map_file(path: Path) -> pa.Buffer:
    """Return the bytes of a file without reading them, or raise `OSError`."""
    with pa.memory_map(str(path)) as file:
        return file.read_buffer()


def _release_mapping(content: pa.Buffer) -> None:
    """Let a result of `map_file` no longer count as memory. It stays readable, and in the system's page cache."""
    _load_madvise()(content.address, content.size, mmap.MADV_DONTNEED)


@cache
def _load_madvise() -> Callable[[int, int, int], int]:
    # Python's own mappings have this method, but each keeps a file descriptor open.
    madvise = ctypes.PyDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return madvise


def remove_file(path: Path) -> None:
    """Delete a file, if possible."""
    with suppress(OSError):
        path.unlink()
