"""The interface of an archive's storage, and the names of its folders and files.

The folders follow Hive's convention, so Spark, Hive, Trino, DuckDB and pyarrow see ``topic``, ``partition`` and ``log_date``
as columns: ``topic=T/partition=N/log_date=YYYY-MM-DD/…``. An archive that was begun without date folders continues
without them.

A local folder (`local`) and object stores (`objects`) implement the interface. A writer gets a hidden file from `begin`, fills
it, and makes it visible with `publish`.
"""

import os
import re
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Protocol

from fluvial.base.formats.columnar.records import EVERY_PARTITION
from fluvial.errors import FluvialError

SUFFIX = ".parquet"
# Readers of Parquet folders ignore names that start with a dot or an underscore.
# A file without rows, which sorts before all others of its folder, so that readers take the list of columns from it.
SCHEMA_FILE = "0-schema.parquet"
UNFINISHED_PREFIX = ".unfinished-"
_NAME = re.compile(r"(\d{20})-(\d{20})-([0-9a-f]{8})\.parquet")
_PARTITION = re.compile(r"partition=(\d+)")
_DATE = re.compile(r"log_date=(\d{4}-\d\d-\d\d)")


class ArchiveError(FluvialError):
    """An archive is damaged, lacks requested records, or belongs to another topic."""


@dataclass(frozen=True, slots=True)
class Extent:
    """The offsets that a file covers: ``first`` ≤ offset < ``next``; ``crc`` is the CRC-32 (zlib's) of all its bytes.

    ``follows`` is the end of the archive when the file was started, 0 if it was empty. It equals ``first`` except after a gap.
    ``latest`` is the latest timestamp of a record (epoch ms), -1 if there is none.
    """

    follows: int
    first: int
    next: int
    crc: int
    latest: int


@dataclass(frozen=True, slots=True)
class ArchiveFile:
    """A finished file and the offsets that it covers: ``first`` ≤ offset < ``next``; ``crc`` covers all its bytes.

    ``location`` is its path or URL. ``date`` is the date of its folder, empty in archives without date folders. ``local`` is the
    path of its bytes, None if they are in an object store. ``latest`` is the latest timestamp of a record (epoch ms), None if
    only reading the file would tell.
    """

    storage: "ArchiveStorage" = field(repr=False, compare=False)
    location: str
    first: int
    next: int
    crc: int
    size: int
    date: str = ""
    local: Path | None = None
    latest: int | None = None

    @property
    def path(self) -> Path:
        """The path of a local file."""
        assert self.local is not None, "in an object store"
        return self.local

    @property
    def folder(self) -> str:
        """The folder or URL that contains it."""
        return self.location.rpartition("/")[0]

    @property
    def name(self) -> str:
        """Its name without the folder."""
        return self.location.rpartition("/")[2]


class ArchiveStorage(Protocol):
    """Stores finished files, which appear completely or not at all and never change. `str` gives its path or URL."""

    def topics(self) -> list[str]:
        """Return the topics that have a folder."""

    def partitions(self, topic: str) -> list[int]:
        """Return the partitions of a topic that have a folder."""

    def files(self, topic: str, partition: int) -> list[ArchiveFile]:
        """Return the finished files of a partition, ordered by name."""

    def has_date_folders(self) -> bool:
        """Whether files are in date folders; true for an empty archive."""

    def reading(self, file: ArchiveFile) -> IO[bytes] | Path:
        """Return a path, or an object that reads parts of the file when they are needed."""

    def fetched(self, file: ArchiveFile) -> AbstractContextManager[ArchiveFile]:
        """Provide the file in the local file system while the block runs."""

    def locked(self, topic: str, partitions: range = EVERY_PARTITION) -> AbstractContextManager[None]:
        """Prevent a second archiver of these partitions while the block runs, if the storage has locks."""

    def remove_unfinished(self, topic: str, partition: int) -> None:
        """Create the partition's folder, and remove what a dead process left in it."""

    def begin(self, topic: str, partition: int) -> IO[bytes]:
        """Return a new local file for data that is not visible to readers yet."""

    def discard(self, data: IO[bytes]) -> None:
        """Remove a file from `begin`, which may be closed."""

    def first_date(self, topic: str, partition: int, date: str) -> str:
        """Return the date folder of a partition's first file: ``date``, unless another archiver has chosen one."""

    def publish(self, data: IO[bytes], topic: str, partition: int, date: str, extent: Extent) -> ArchiveFile:
        """Make a complete file from `begin` visible, durably, and close it. Without ``date`` it is in no date folder.

        Raises:
            ArchiveError: another archiver has continued the archive at the same place.
        """

    def replace(self, file: ArchiveFile, data: IO[bytes], topic: str, partition: int, extent: Extent) -> None:
        """Replace a file by a complete file from `begin` with the same offsets, durably, and close it."""

    def read_beside(self, file: ArchiveFile, name: str) -> bytes | None:
        """Return the content of another file in the same folder, None if it does not exist."""

    def write_beside(self, file: ArchiveFile, name: str, data: bytes) -> None:
        """Write or replace another file in the same folder, completely or not at all."""


def partition_path(topic: str, partition: int, date: str = "") -> str:
    """Return the folder of a partition's files, relative to the archive."""
    return f"topic={topic}/partition={partition}" + (f"/log_date={date}" if date else "")


def topics_in(names: list[str]) -> list[str]:
    """Return the topics among the names of folders, sorted."""
    return sorted(name.removeprefix("topic=") for name in names if name.startswith("topic="))


def partitions_in(names: list[str]) -> list[int]:
    """Return the partitions among the names of folders, ascending."""
    return sorted(int(m[1]) for name in names if (m := _PARTITION.fullmatch(name)))


def date_of(folder: str) -> str:
    """Return the date of a date folder, empty for other names."""
    match = _DATE.fullmatch(folder)
    return match[1] if match else ""


def file_name(first: int, next_offset: int, crc: int) -> str:
    """Return the name of the file that covers these offsets; names sort like offsets."""
    return f"{first:020d}-{next_offset:020d}-{crc:08x}{SUFFIX}"


def named_extent(name: str) -> tuple[int, int, int] | None:
    """Return first offset, next offset and CRC-32 from a file's name; None if it is not one of an archive."""
    match = _NAME.fullmatch(name)
    return (int(match[1]), int(match[2]), int(match[3], 16)) if match else None


def unwritable_archive(place: object, error: OSError) -> ArchiveError:
    """Return the error of an archive whose disk is full, or whose folder cannot be written."""
    return ArchiveError(
        f"cannot write to {place}: {error.strerror or error}",
        hint="finished files are kept; correct the cause and run it again to continue after them",
    )


def sync_path(path: Path) -> None:
    """Make the content of a local file, or the names in a folder, survive a power failure."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
