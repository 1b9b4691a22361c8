"""The folder in which a process keeps the segments of its views. Checkpoints have them too, so no other process reads it."""

import fcntl
import os
import shutil
import tempfile
import threading
import weakref
from contextlib import suppress
from itertools import count
from pathlib import Path

import pyarrow as pa

from fluvial.errors import FluvialError

FOLDER_PREFIX = "fluvial-views-"
DISK_HINT = "free space in worker.view_cache_dir, raise worker.view_disk_mb, or start further workers"
# It exists once the folder is locked.
_LOCKED = "locked"


class ViewResourceError(FluvialError):
    """A view needs more memory or disk than the worker has."""


class Budget:
    """A number of bytes that threads take from."""

    def __init__(self, most_bytes: int) -> None:
        self.most_bytes = most_bytes
        self.used_bytes = 0
        # Reentrant, because the garbage collector may release bytes at any moment.
        self._lock = threading.RLock()

    def reserve(self, size: int) -> bool:
        """Take bytes if there are enough, and return whether there were."""
        with self._lock:
            if self.used_bytes + size > self.most_bytes:
                return False
            self.used_bytes += size
            return True

    def release(self, size: int) -> None:
        """Give bytes back."""
        with self._lock:
            self.used_bytes -= size


class DiskCache:
    """Thread-safe; all methods raise `ViewResourceError`. The folder is deleted with this object, or by the next process."""

    def __init__(self, parent: Path | None, most_bytes: int) -> None:
        parent = parent or Path(tempfile.gettempdir())
        try:
            _remove_abandoned_folders(parent)
            self.folder = Path(tempfile.mkdtemp(prefix=FOLDER_PREFIX, dir=parent))
            handle = os.open(self.folder, os.O_RDONLY)
            weakref.finalize(self, os.close, handle)
            weakref.finalize(self, shutil.rmtree, self.folder, ignore_errors=True)
            # The system releases the lock when the process dies.
            fcntl.flock(handle, fcntl.LOCK_EX)
            (self.folder / _LOCKED).touch()
        except OSError as error:
            raise ViewResourceError(
                f"cannot keep the rows of views in {parent}: {error.strerror}",
                hint="set worker.view_cache_dir to an existing, writable directory on a local disk",
            ) from None
        self.budget = Budget(most_bytes)
        self._file_numbers = count()

    def write_file(self, content: pa.Buffer) -> Path:
        """Store bytes until `remove_file`."""
        if not self.budget.reserve(content.size):
            raise ViewResourceError(
                f"views need more than {self.budget.most_bytes >> 20} MB in {self.folder}", hint=DISK_HINT
            )
        path = self.folder / f"{next(self._file_numbers)}.arrow"
        try:
            path.write_bytes(content)
        except OSError as error:
            self.remove_file(path, content.size)
            if isinstance(error, FileNotFoundError):
                raise _describe_loss(self.folder, "it was deleted") from None
            raise ViewResourceError(
                f"cannot write the rows of views to {path}: {error.strerror}", hint=DISK_HINT
            ) from None
        return path

    def map_file(self, path: Path, size: int) -> pa.Buffer:
        """Return the bytes of a file. Only the pages that are used are read, and count as memory until it is dropped."""
        try:
            with pa.memory_map(str(path)) as file:
                content = file.read_buffer()
        except OSError as error:
            raise _describe_loss(path, str(error) if path.exists() else "it was deleted") from None
        if content.size != size:
            raise _describe_loss(path, f"it has {content.size} bytes instead of {size}")
        return content

    def remove_file(self, path: Path, size: int) -> None:
        """Delete a file."""
        with suppress(OSError):
            path.unlink()
        self.budget.release(size)


def _describe_loss(path: Path, reason: str) -> ViewResourceError:
    return ViewResourceError(
        f"cannot use the rows of views in {path}: {reason}",
        hint="restart the worker, which restores them from Kafka; let no other program clean up worker.view_cache_dir",
    )


def _remove_abandoned_folders(parent: Path) -> None:
    for folder in parent.glob(f"{FOLDER_PREFIX}*"):
        with suppress(OSError):  # it is in use, or belongs to another user
            if (folder / _LOCKED).exists():
                handle = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
                try:
                    fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    shutil.rmtree(folder)
                finally:
                    os.close(handle)
