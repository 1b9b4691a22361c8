"""Archives in storage that is reached over HTTP: object stores (`cloud`) and HDFS (`webhdfs`).

The module also defines the interfaces of their clients. `FileClient` is the part that the files of tables and views use too.

Such storage has no locks, but can refuse to replace a file. So a file is named after the offset at which the archive ended before
it, and of two archivers only one can write the next file: ``topic=T/partition=N/log_date=D/<follows>.parquet``. The file's
metadata has its `Extent`: the offsets that it covers, its CRC-32 and its latest timestamp.
"""

import contextlib
import io
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Protocol, runtime_checkable

from fluvial.base.archive.storage import (
    SUFFIX,
    ArchiveError,
    ArchiveFile,
    Extent,
    date_of,
    file_name,
    named_extent,
    partition_path,
    partitions_in,
    topics_in,
)
from fluvial.base.formats.columnar.records import EVERY_PARTITION

_NAME = re.compile(r"\d{20}\.parquet")
# The name of a file with the date of a partition's first file, which later archivers must use for that file.
FIRST_DATE = "_first-date"
REQUESTS = 16


@dataclass(frozen=True, slots=True)
class StoredObject:
    """A complete file in the store. ``version`` changes when it is replaced."""

    path: str
    size: int
    version: str


class FileClient(Protocol):
    """The operations of a store that the files of tables need. Paths are relative to its URL.

    All raise OSError if they fail, and FileNotFoundError if there is no such file. Folders without files may not exist.
    """

    def folders(self, path: str) -> list[str]:
        """Return the names of the folders in a folder."""

    def objects(self, path: str) -> Iterable[StoredObject]:
        """Find the files in a folder and its folders."""

    def chunks(self, path: str) -> Iterator[bytes]:
        """Read a file."""

    def create(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> bool:
        """Create a file, which appears completely or not at all. Return False if it exists."""

    def delete(self, path: str) -> None:
        """Delete a file. Raises PermissionError if that is forbidden."""


@runtime_checkable
class VersioningClient(Protocol):
    """A client of a store that may keep deleted files."""

    def is_versioned(self, path: str) -> bool:
        """Return whether the store is known to keep a file after its deletion."""


class ObjectClient(FileClient, Protocol):
    """The further operations that archives need."""

    def metadata(self, path: str) -> Mapping[str, str]:
        """Return the metadata that a file was created with."""

    def read(self, path: str, start: int, end: int) -> bytes:
        """Read the bytes ``start`` to ``end`` (exclusive) of a file."""

    def replace(self, path: str, data: IO[bytes], metadata: Mapping[str, str]) -> None:
        """Create a file or replace it at once."""

    def remove_unfinished(self, path: str) -> None:
        """Remove what dead processes left in a partition's folder."""


class ObjectStorage:
    """An archive below a URL such as ``s3://bucket/folder``."""

    def __init__(self, url: str, client: ObjectClient) -> None:
        """Create the storage without connecting. ``url`` has no final slash."""
        self._url = url
        self.client = client
        self._extents: dict[tuple[str, str], Extent] = {}

    def __str__(self) -> str:
        return self._url

    def topics(self) -> list[str]:
        """Return the topics that have a folder."""
        with self._errors("list"):
            return topics_in(self.client.folders(""))

    def partitions(self, topic: str) -> list[int]:
        """Return the partitions of a topic that have a folder."""
        with self._errors("list"):
            return partitions_in(self.client.folders(f"topic={topic}"))

    def files(self, topic: str, partition: int) -> list[ArchiveFile]:
        """Return the finished files of a partition, ordered by name."""
        with self._errors("list"):
            listed = [o for o in self.client.objects(partition_path(topic, partition)) if _is_file(o.path)]
        with ThreadPoolExecutor(REQUESTS, "fluvial-archive-list") as pool:
            return sorted(pool.map(self._file, listed), key=lambda f: f.name)

    def has_date_folders(self) -> bool:
        """Whether files are in date folders; true for an empty archive. False for a copy of an old local archive."""
        with self._errors("list"):
            path = next((o.path for o in self.client.objects("") if _is_file(o.path)), None)
        return path is None or bool(date_of(path.split("/")[-2]))

    def reading(self, file: ArchiveFile) -> IO[bytes]:
        """Return an object that reads parts of the file when they are needed."""
        return io.BufferedReader(_ObjectReader(self.client, self._path(file), file.size), 1 << 16)

    @contextlib.contextmanager
    def fetched(self, file: ArchiveFile) -> Iterator[ArchiveFile]:
        """Download the file into the folder for temporary files while the block runs."""
        with tempfile.NamedTemporaryFile(prefix="fluvial-archive-") as data:
            with self._errors("read"):
                for chunk in self.client.chunks(self._path(file)):
                    data.write(chunk)
                data.flush()
            yield replace(file, local=Path(data.name))

    @contextlib.contextmanager
    def locked(self, topic: str, partitions: range = EVERY_PARTITION) -> Iterator[None]:
        """Do nothing: there are no locks. `publish` detects a second archiver."""
        yield

    def remove_unfinished(self, topic: str, partition: int) -> None:
        """Remove unfinished uploads. Files before their upload are temporary files, which end with their process."""
        with self._errors("write to"):
            self.client.remove_unfinished(partition_path(topic, partition))

    def begin(self, topic: str, partition: int) -> IO[bytes]:
        """Return a new temporary file without a name."""
        return tempfile.TemporaryFile(prefix="fluvial-archive-")

    def discard(self, data: IO[bytes]) -> None:
        """Close the file, which removes it."""
        data.close()

    def first_date(self, topic: str, partition: int, date: str) -> str:
        """Return the date folder of a partition's first file: ``date``, unless another archiver has chosen one.

        Two archivers may start at different offsets and dates if Kafka deletes records between them. Their first files
        must have the same name nevertheless.
        """
        path = f"{partition_path(topic, partition)}/{FIRST_DATE}"
        with self._errors("write to"):
            self.client.create(path, io.BytesIO(date.encode()), {})
            return b"".join(self.client.chunks(path)).decode()

    def publish(self, data: IO[bytes], topic: str, partition: int, date: str, extent: Extent) -> ArchiveFile:
        """Upload a file, unless the archive was continued at the same place, and close it.

        Raises:
            ArchiveError: another archiver has continued the archive at the same place, or the store refused the file.
        """
        path = f"{partition_path(topic, partition, date)}/{extent.follows:020d}{SUFFIX}"
        size = data.tell()
        data.seek(0)
        with self._errors("write to"):
            created = self.client.create(path, data, _metadata(extent))
        # Clients repeat a request whose response was lost: then the existing file is this one.
        if not created and self._extent(path) != extent:
            raise ArchiveError(
                f"another process archives {topic}[{partition}] into {self}",
                hint="run only one archiver for each topic and archive; nothing was stored twice",
            )
        data.close()
        return ArchiveFile(self, f"{self}/{path}", extent.first, extent.next, extent.crc, size, date)

    def replace(self, file: ArchiveFile, data: IO[bytes], topic: str, partition: int, extent: Extent) -> None:
        """Upload the new file under the same name, or, in a copy of a local archive, under that of its new checksum."""
        old = self._path(file)
        new = (
            old
            if named_extent(file.name) is None
            else self._beside(file, file_name(extent.first, extent.next, extent.crc))
        )
        data.seek(0)
        with self._errors("write to"):
            self.client.replace(new, data, _metadata(extent))
            if new != old:
                self.client.delete(old)
        data.close()

    def read_beside(self, file: ArchiveFile, name: str) -> bytes | None:
        """Return the content of another file in the same folder, None if it does not exist."""
        with self._errors("read"):
            try:
                return b"".join(self.client.chunks(self._beside(file, name)))
            except FileNotFoundError:
                return None

    def write_beside(self, file: ArchiveFile, name: str, data: bytes) -> None:
        """Write or replace another file in the same folder."""
        with self._errors("write to"):
            self.client.replace(self._beside(file, name), io.BytesIO(data), {})

    def _beside(self, file: ArchiveFile, name: str) -> str:
        return f"{self._path(file).rpartition('/')[0]}/{name}"

    def _file(self, listed: StoredObject) -> ArchiveFile:
        folder, _, name = listed.path.rpartition("/")
        location, date = f"{self}/{listed.path}", date_of(folder.rpartition("/")[2])
        if in_name := named_extent(name):  # copied from a local archive
            return ArchiveFile(self, location, *in_name, listed.size, date)
        key = listed.path, listed.version
        if key not in self._extents:
            self._extents[key] = self._extent(listed.path)
        e = self._extents[key]
        return ArchiveFile(self, location, e.first, e.next, e.crc, listed.size, date, latest=e.latest)

    def _extent(self, path: str) -> Extent:
        with self._errors("read"):
            metadata = self.client.metadata(path)
        try:
            follows = int(path.rpartition("/")[2].removesuffix(SUFFIX))
            return Extent(
                follows,
                int(metadata["first"]),
                int(metadata["next"]),
                int(metadata["crc"], 16),
                int(metadata["latest"]),
            )
        except KeyError, ValueError:
            raise ArchiveError(
                f"{self}/{path} lacks the metadata first, next, crc and latest",
                hint="copy files together with their metadata",
            ) from None

    def _path(self, file: ArchiveFile) -> str:
        return file.location.removeprefix(f"{self}/")

    @contextlib.contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as e:
            raise ArchiveError(
                f"cannot {action} {self}: {e}",
                hint="check the URL, the credentials and the endpoint in the environment; finished files are kept",
            ) from None


def _metadata(extent: Extent) -> dict[str, str]:
    return {
        "first": str(extent.first),
        "next": str(extent.next),
        "crc": f"{extent.crc:08x}",
        "latest": str(extent.latest),
    }


def _is_file(path: str) -> bool:
    name = path.rpartition("/")[2]
    return bool(_NAME.fullmatch(name) or named_extent(name))


class _ObjectReader(io.RawIOBase):
    """Reads ranges of a file on demand."""

    def __init__(self, client: ObjectClient, path: str, size: int) -> None:
        self._client, self._path, self._size, self._at = client, path, size, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._at = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._at, io.SEEK_END: self._size}[whence]
        return self._at

    def tell(self) -> int:
        return self._at

    def readinto(self, into: Any) -> int:
        end = min(self._at + len(into), self._size)
        if end <= self._at:
            return 0
        data = self._client.read(self._path, self._at, end)
        into[: len(data)] = data
        self._at += len(data)
        return len(data)
