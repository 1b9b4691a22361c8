"""A local or mounted directory with the operations of an object store, for a storage or a backup at a path."""

import os
import shutil
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from fluvial.base.archive.objects import StoredObject
from fluvial.base.archive.storage import UNFINISHED_PREFIX, sync_path

# Reading so many bytes between two ranges is cheaper than a further system call.
MAX_GAP_BYTES = 16 << 10


class DirectoryClient:
    """A `FileClient` whose files survive a power failure once `create` has returned."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def folders(self, path: str) -> list[str]:
        """Return the names of the folders in a folder."""
        return [entry.name for entry in self._list(path) if entry.is_dir()]

    def objects(self, path: str) -> Iterator[StoredObject]:
        """Find the files in a folder and its folders, also unfinished ones."""
        for entry in self._list(path):
            inner_path = f"{path}/{entry.name}".lstrip("/")
            if entry.is_dir():
                yield from self.objects(inner_path)
                continue
            with suppress(FileNotFoundError):  # deleted meanwhile
                status = entry.stat()
                yield StoredObject(inner_path, status.st_size, str(status.st_mtime_ns))

    def chunks(self, path: str) -> Iterator[bytes]:
        """Read a file."""
        yield (self._root / path).read_bytes()

    def read_ranges(self, path: str, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        """Read the bytes between ascending begins and ends, as far as the file has them."""
        parts: list[bytes] = []
        # It is not mapped, because a failure of a mounted directory would then kill the process.
        with (self._root / path).open("rb", buffering=0) as file:
            for group in _group_ranges(ranges):
                offset = group[0][0]
                content = os.pread(file.fileno(), group[-1][1] - offset, offset)
                parts += [content[begin - offset : end - offset] for begin, end in group]
        return parts

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        """Create a file, which appears completely or not at all. Return False if it exists."""
        del metadata  # a directory has no place for it
        target = self._root / path
        _make_folder(target.parent)
        unfinished = target.with_name(UNFINISHED_PREFIX + uuid.uuid4().hex)
        try:
            with unfinished.open("xb") as file:
                shutil.copyfileobj(data, file)
                file.flush()
                os.fsync(file.fileno())
            is_created = _publish(unfinished, target)
        finally:
            unfinished.unlink(missing_ok=True)
        sync_path(target.parent)
        return is_created

    def delete(self, path: str) -> None:
        """Delete a file."""
        (self._root / path).unlink()

    def _list(self, path: str) -> list[os.DirEntry[str]]:
        try:
            return sorted(os.scandir(self._root / path), key=lambda entry: entry.name)
        except FileNotFoundError:
            return []


def _publish(unfinished: Path, target: Path) -> bool:
    try:
        os.link(unfinished, target)  # unlike a rename, it never replaces a file
    except OSError:
        if target.exists():
            return False
        unfinished.rename(target)  # some network file systems have no hard links
    return True


def _group_ranges(ranges: Sequence[tuple[int, int]]) -> Iterator[Sequence[tuple[int, int]]]:
    first = 0
    for end in range(1, len(ranges) + 1):
        if end == len(ranges) or ranges[end][0] - ranges[end - 1][1] > MAX_GAP_BYTES:
            yield ranges[first:end]
            first = end


def _make_folder(folder: Path) -> None:
    if not folder.is_dir():
        _make_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        sync_path(folder.parent)
