"""Archives in a folder of a local file system: the `ArchiveStorage` that uses file locks and atomic renames.

A file is written under a hidden name (`begin`), and then renamed to ``<first offset>-<next offset>-<CRC-32>.parquet`` in
``topic=T/partition=N/log_date=D/`` (`publish`).
"""

import fcntl
import os
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO

from fluvial.base.archive.storage import (
    SUFFIX,
    UNFINISHED_PREFIX,
    ArchiveError,
    ArchiveFile,
    Extent,
    date_of,
    file_name,
    named_extent,
    partition_path,
    partitions_in,
    sync_path,
    topics_in,
    unwritable_archive,
)
from fluvial.base.formats.columnar.records import EVERY_PARTITION

# While a file is being replaced, an empty marker file has this prefix and the old file's name without its suffix.
# Listings leave out the old file as soon as another one has the same offsets.
REPLACED_PREFIX = ".replaced-"


class LocalStorage:
    """A folder of a local file system. Files have their offsets and checksum in their names."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __str__(self) -> str:
        return str(self._directory)

    def topics(self) -> list[str]:
        """Return the topics that have a folder."""
        return topics_in([folder.name for folder in self._directory.glob("topic=*")])

    def partitions(self, topic: str) -> list[int]:
        """Return the partitions of a topic that have a folder."""
        folder = self._directory / f"topic={topic}"
        return partitions_in([p.name for p in folder.iterdir()]) if folder.is_dir() else []

    def files(self, topic: str, partition: int) -> list[ArchiveFile]:
        """Return the finished files of a partition, ordered by name."""
        folder = self._directory / partition_path(topic, partition)
        if not folder.is_dir():
            return []
        entries = [(p, "") for p in folder.iterdir()]
        entries += [(inner, date) for p, _ in entries if (date := date_of(p.name)) for inner in p.iterdir()]
        extents = {p: extent for p, _ in entries if (extent := named_extent(p.name))}
        copies = Counter((first, end) for first, end, _ in extents.values())
        replaced = {
            old
            for p, _ in entries
            if p.name.startswith(REPLACED_PREFIX)
            and (old := _marked_file(p)) in extents
            and copies[extents[old][:2]] > 1
        }
        return [
            ArchiveFile(self, str(p), *extents[p], p.stat().st_size, date, p)
            for p, date in sorted(entries, key=lambda entry: entry[0].name)
            if p in extents and p not in replaced
        ]

    def has_date_folders(self) -> bool:
        """Whether files are in date folders; true for an empty archive."""
        return not any(named_extent(p.name) for p in self._directory.glob(f"topic=*/partition=*/*{SUFFIX}"))

    def reading(self, file: ArchiveFile) -> Path:
        """Return the file's path."""
        return file.path

    @contextmanager
    def fetched(self, file: ArchiveFile) -> Iterator[ArchiveFile]:
        """Return the file itself."""
        yield file

    @contextmanager
    def locked(self, topic: str, partitions: range = EVERY_PARTITION) -> Iterator[None]:
        """Lock partitions of a topic while the block runs. The operating system releases the lock if the process dies.

        Raises:
            ArchiveError: another process has locked it, or the folder is not writable.
        """
        folder = self._directory / f"topic={topic}"
        with ExitStack() as lock_files:
            try:
                folder.mkdir(parents=True, exist_ok=True)
                whole, parts = (
                    lock_files.enter_context((folder / n).open("a+")) for n in (".lock", ".partitions.lock")
                )
            except OSError as e:
                raise unwritable_archive(self, e) from None
            try:
                if partitions == EVERY_PARTITION:
                    fcntl.flock(whole, fcntl.LOCK_EX | fcntl.LOCK_NB)
                else:
                    fcntl.flock(whole, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    # One byte per partition, in another file: on NFS, both kinds of locks conflict with each other.
                    fcntl.lockf(parts, fcntl.LOCK_EX | fcntl.LOCK_NB, len(partitions), partitions.start)
            except OSError:
                raise ArchiveError(
                    f"another process archives {topic} into {self}", hint="wait for it, or stop it with SIGTERM"
                ) from None
            yield

    def remove_unfinished(self, topic: str, partition: int) -> None:
        """Create the partition's folder, and remove what a dead process left in it."""
        folder = self._directory / partition_path(topic, partition)
        folder.mkdir(parents=True, exist_ok=True)
        for unfinished in folder.glob(f"{UNFINISHED_PREFIX}*"):
            unfinished.unlink()
        visible = {file.path for file in self.files(topic, partition)}
        for mark in folder.rglob(f"{REPLACED_PREFIX}*"):
            old = _marked_file(mark)
            if old not in visible:
                old.unlink(missing_ok=True)
            mark.unlink()

    def begin(self, topic: str, partition: int) -> IO[bytes]:
        """Return a new file with a hidden name in the partition's folder."""
        name = f"{UNFINISHED_PREFIX}{uuid.uuid4().hex}"
        return (self._directory / partition_path(topic, partition) / name).open("xb")

    def discard(self, data: IO[bytes]) -> None:
        """Remove a file from `begin`."""
        Path(data.name).unlink(missing_ok=True)

    def first_date(self, topic: str, partition: int, date: str) -> str:
        """Return the date folder of a partition's first file: always ``date``, because the lock excludes other archivers."""
        return date

    def publish(self, data: IO[bytes], topic: str, partition: int, date: str, extent: Extent) -> ArchiveFile:
        """Close a file durably and rename it."""
        with data:
            data.flush()
            size = data.tell()
            os.fsync(data.fileno())
        folder = self._directory / partition_path(topic, partition, date)
        if not folder.is_dir():
            folder.mkdir()
            sync_path(folder.parent)
        target = folder / file_name(extent.first, extent.next, extent.crc)
        os.rename(data.name, target)
        sync_path(folder)
        return ArchiveFile(self, str(target), extent.first, extent.next, extent.crc, size, date, target)

    def replace(self, file: ArchiveFile, data: IO[bytes], topic: str, partition: int, extent: Extent) -> None:
        """Publish the new file, then remove the old one: their names differ, because they contain the checksum.

        From the moment when the new file is visible, `files` leaves out the old one, also if this process dies here.
        """
        mark = file.path.with_name(f"{REPLACED_PREFIX}{file.path.stem}")
        mark.touch()
        sync_path(mark.parent)
        self.publish(data, topic, partition, file.date, extent)
        file.path.unlink()
        mark.unlink()
        sync_path(mark.parent)

    def read_beside(self, file: ArchiveFile, name: str) -> bytes | None:
        """Return the content of another file in the same folder, None if it does not exist."""
        path = file.path.with_name(name)
        return path.read_bytes() if path.exists() else None

    def write_beside(self, file: ArchiveFile, name: str, data: bytes) -> None:
        """Write or replace another file in the same folder, completely or not at all."""
        unfinished = file.path.with_name(f"{UNFINISHED_PREFIX}{name}")
        unfinished.write_bytes(data)
        sync_path(unfinished)
        os.rename(unfinished, file.path.with_name(name))
        sync_path(file.path.parent)


def _marked_file(mark: Path) -> Path:
    return mark.with_name(mark.name.removeprefix(REPLACED_PREFIX) + SUFFIX)
