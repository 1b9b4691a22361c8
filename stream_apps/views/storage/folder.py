"""The private folder of a process in `worker.view_cache_dir`, and what earlier processes have left there.

A process locks its folder, and the system releases the lock when the process dies. The next process removes any folder without a
lock. A folder that is marked as persistent stays until a worker has taken the files that it can use.
"""

import fcntl
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

FOLDER_PREFIX = "fluvial-views-"
# This file is created once the folder is locked.
_LOCKED = "locked"
_PERSISTENT = "persistent"


class CacheFolder:
    """The cache folder of this process, which is deleted with this object. It is thread-safe. Writes raise `OSError`."""

    def __init__(self, parent: Path) -> None:
        self._parent = parent.absolute()
        self._is_persistent = False
        self._file_numbers = count()
        self._creating = threading.Lock()
        self._leftovers: dict[str, Path] = {}
        self._leftover_locks = ExitStack()
        self.remove_abandoned(folder for folder in self.list_abandoned() if not (folder / _PERSISTENT).exists())
        self.path = self._create()

    def _create(self) -> Path:
        path = Path(tempfile.mkdtemp(prefix=FOLDER_PREFIX, dir=self._parent))
        handle = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, handle)
        weakref.finalize(self, shutil.rmtree, path, ignore_errors=True)
        fcntl.flock(handle, fcntl.LOCK_EX)
        if self._is_persistent:
            (path / _PERSISTENT).touch()
        (path / _LOCKED).touch()
        return path

    def choose_path(self, suffix: str) -> Path:
        """Return the path for a new file. If another program has deleted the folder, create another one."""
        with self._creating:
            if not self.path.exists():
                self._parent.mkdir(0o700, exist_ok=True)
                self.path = self._create()
        return self.path / f"{next(self._file_numbers)}.{suffix}"

    def make_persistent(self) -> None:
        """Leave the folder to the next worker if this process is killed, and reserve the leftovers of earlier ones."""
        self._is_persistent = True
        for folder in self._list_folders():
            # A shared lock, because workers that start together don't know yet which of them gets which partition.
            if _try_lock(folder, fcntl.LOCK_SH, self._leftover_locks):
                self._leftovers |= {path.suffix[1:]: path for path in folder.glob("*.*")}
        with suppress(OSError):  # the disk is full, or the folder was deleted
            (self.path / _PERSISTENT).touch()

    def take_leftover(self, key: str) -> Path | None:
        """Link the reserved file whose name ends with ``key`` into this folder. Return its new path, or None if there is none."""
        if (leftover := self._leftovers.get(key)) is None:
            return None
        path = self.choose_path(leftover.name.partition(".")[2])
        path.hardlink_to(leftover)
        return path

    def release_leftovers(self) -> None:
        """End the reservation of `make_persistent`."""
        self._leftovers = {}
        self._leftover_locks.close()

    def leave_behind(self, paths: list[Path]) -> None:
        """Link files into an abandoned folder, for the next worker."""
        if not self._is_persistent or not paths:
            return
        folder = Path(tempfile.mkdtemp(prefix=FOLDER_PREFIX, dir=self._parent))
        (folder / _PERSISTENT).touch()
        (folder / _LOCKED).touch()
        for path in paths:
            with suppress(FileNotFoundError):
                (folder / path.name).hardlink_to(path)

    def list_abandoned(self) -> list[Path]:
        """Return the folders of this user's processes that have ended."""
        with ExitStack() as locks:
            return [folder for folder in self._list_folders() if _try_lock(folder, fcntl.LOCK_SH, locks)]

    def remove_abandoned(self, folders: Iterable[Path]) -> None:
        """Delete folders, except those that a starting worker has reserved, and will delete itself."""
        for folder in folders:
            with ExitStack() as locks:
                if _try_lock(folder, fcntl.LOCK_EX, locks):
                    shutil.rmtree(folder, ignore_errors=True)

    def _list_folders(self) -> Iterator[Path]:
        for folder in self._parent.glob(f"{FOLDER_PREFIX}*"):
            with suppress(OSError):  # it was deleted meanwhile
                if folder.lstat().st_uid == os.geteuid() and (folder / _LOCKED).exists():
                    yield folder


def _try_lock(folder: Path, mode: int, locks: ExitStack) -> bool:
    try:
        handle = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
        locks.callback(os.close, handle)
        fcntl.flock(handle, mode | fcntl.LOCK_NB)
    except OSError:
        return False
    return True
