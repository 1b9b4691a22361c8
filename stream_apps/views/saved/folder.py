"""Reads and writes the folder with a view's saved rows in the storage. Importing this loads neither DuckDB nor Arrow.

A "list" names the Parquet files, in runs that each have a row at most once. The rows of a view with expiring events are required
for recovery. Those of other views are optional: they only speed up scans, and may be discarded.

    GROUP/ID/views/NAME/VERSION.json             a list; only the newest counts
    GROUP/ID/views/NAME/VERSION-DIGEST.parquet   rows that were written for the list of that version

Writers need no lock. Only one can create the list of a version, and it only names its own files and those of the list before.
So a file is unused once a list of its version or a later one does not name it, unless a snapshot does. `FileRemover` deletes it.
"""

import hashlib
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, Self

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.results.layout import ViewLayout
from fluvial.errors import LostFileError, StorageError
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage, escape_name
from fluvial.stream_apps.checkpoints.view_lists import (
    LIST_ERRORS,
    VERSIONED_NAME,
    decode_view_list,
    encode_view_list,
    has_optional_rows,
    list_versions,
    locate_view_list,
)
from fluvial.stream_apps.log.bounds import Log

# Commands that replace all files take the next multiple of this as their version. So they conflict with each other, but no worker
# overtakes them.
REWRITE_STEP = 10**9
ATTEMPTS = 5
# Rows that are past a view's own retention leave the files after this share of it, or after a day if that is more.
EXPIRY_SHARE = 0.25
DAMAGE_HINT = "run `fluvial storage restore BACKUP`; or `fluvial apply --rebuild VIEW` if Cassandra has the rows"


class ListReplacedError(StorageError):
    """Another process has written a newer list."""


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A Parquet file in the folder of its list. ``checksum`` is its CRC-32, and ``rows`` includes tombstones."""

    name: str
    size_bytes: int
    checksum: int
    rows: int

    def locate(self, storage: FileStorage, folder: str) -> StoredFile:
        """Return the file as a file of a storage."""
        return StoredFile(f"{folder}/{self.name}", self.checksum, self.size_bytes, self.size_bytes, None, storage)


# Files that have each primary key at most once.
Run = tuple[SavedFile, ...]


@dataclass(frozen=True, slots=True)
class SavedRows:
    """What a list says: the rows of one generation of a view, as of some offsets of its result topic.

    Attributes:
        next_offsets: by partition, the first record that the files may lack.
        saved_ms: the time at which these offsets were the end of the topic.
        merged_ms: when all files were last written anew.
        origin: the folder of the deployment that has saved them.
        runs: the files, grouped into runs, with the newest run first.
    """

    layout: ViewLayout
    generation: int
    topic_id: str
    next_offsets: tuple[int, ...] = ()
    saved_ms: int = 0
    merged_ms: int = 0
    origin: str = ""
    runs: tuple[Run, ...] = ()

    @property
    def files(self) -> list[SavedFile]:
        """The files of all runs."""
        return [file for run in self.runs for file in run]

    def is_continued_by(self, log: Log) -> bool:
        """Return whether a result topic is the one from which these rows were saved, and was not set back."""
        if self.topic_id != log.topic_id or len(self.next_offsets) > len(log.end_offsets):
            return False
        return all(offset <= end for offset, end in zip(self.next_offsets, log.end_offsets, strict=False))

    def is_expiry_due(self, now_ms: int) -> bool:
        """Return whether all files must be written anew, without their expired rows."""
        retention_ms = self.layout.retention_ms
        return bool(retention_ms) and now_ms - self.merged_ms > max(EXPIRY_SHARE * retention_ms, DAY_MS)

    def to_json(self) -> dict[str, Any]:
        """Return the stored form, for lists and snapshots."""
        return asdict(self) | {"layout": self.layout.comment}

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """Return the rows whose stored form this is."""
        fields = dict(stored)
        fields["layout"] = ViewLayout.from_comment(fields["layout"])
        fields["next_offsets"] = tuple(fields["next_offsets"])
        fields["runs"] = tuple(tuple(SavedFile(**file) for file in run) for run in fields["runs"])
        return cls(**fields)


@dataclass(frozen=True, slots=True)
class SavedView:
    """Saved rows, and the storage or backup that has their files."""

    rows: SavedRows
    storage: FileStorage

    @property
    def files(self) -> list[StoredFile]:
        """The files of ``rows``, in the same order."""
        folder = _locate_folder(self.storage, self.rows.layout.name)
        return [file.locate(self.storage, folder) for file in self.rows.files]


class ViewFolder:
    """The folder of one view, as of its newest list. Blocking; all methods may raise `StorageError`.

    Attributes:
        version: the version of the newest list; 0 if there is none.
        saved: the content of the list. None without a list, if the list is damaged, or if the view was dropped.
        damage: what is wrong with the list.
        is_optional: whether only scans need the rows. The next list says the same, unless the caller changes this.
    """

    def __init__(self, storage: FileStorage, view: str) -> None:
        self.storage = storage
        self.path = _locate_folder(storage, view)
        self.version = 0
        self.saved: SavedRows | None = None
        self.damage = ""
        self.is_optional = False
        self._read_list()

    @property
    def rewrite_version(self) -> int:
        """The version for a list that has only new files."""
        return (self.version // REWRITE_STEP + 1) * REWRITE_STEP

    def fetch(self, file: SavedFile) -> bytes:
        """Return the verified content of a file. Raises `ListReplacedError` if it is gone because a newer list exists."""
        try:
            return file.locate(self.storage, self.path).fetch()
        except LostFileError as error:
            if self._find_version() != self.version:
                raise self._build_conflict() from None
            raise LostFileError(error.message, hint=DAMAGE_HINT) from None

    def find_lost_files(self) -> dict[SavedFile, str]:
        """Read all files, and return what is wrong with each that is missing or damaged."""
        problems = {}
        for file in self.saved.files if self.saved else ():
            try:
                self.fetch(file)
            except LostFileError as error:
                problems[file] = error.message
        return problems

    def add_file(self, version: int, content: bytes, rows: int) -> SavedFile:
        """Store a file for the list of a version."""
        name = f"{version:020}-{hashlib.blake2b(content, digest_size=12).hexdigest()}.parquet"
        self.storage.put(f"{self.path}/{name}", content)
        return SavedFile(name, len(content), zlib.crc32(content), rows)

    def commit(self, version: int, saved: SavedRows | None) -> None:
        """Write a list, and delete the earlier ones. Raises `ListReplacedError` if another one counts instead."""
        content = encode_view_list(saved.to_json() if saved else None, is_optional=self.is_optional)
        self.storage.put(locate_view_list(self.path, version), content)
        self._read_list()
        for other_version in list_versions(self.storage, self.path):
            if other_version < self.version and not self.damage:
                self.storage.delete(locate_view_list(self.path, other_version))
        if (self.version, self.saved) != (version, saved):
            raise self._build_conflict()

    def require_rows(self) -> None:
        """Record that the rows are no longer optional."""
        if self.is_optional:
            self.is_optional = False
            self.commit(self.version + 1, self.saved)

    def copy_from(self, source: SavedView) -> None:
        """Replace all rows, at once. The files get new names, because their previous ones may be due for removal."""
        self.is_optional = False
        version = self.rewrite_version
        copies = {
            file: self.add_file(version, stored.fetch(), file.rows)
            for file, stored in zip(source.rows.files, source.files, strict=True)
        }
        runs = tuple(tuple(copies[file] for file in run) for run in source.rows.runs)
        self.commit(version, replace(source.rows, runs=runs))

    def drop(self) -> None:
        """Release all files. An empty list stays, so that no delayed worker continues the previous one."""
        if self.version:
            self.commit(self.rewrite_version, None)
            self.delete_unfinished()

    def discard(self) -> None:
        """Release all optional rows with an empty list. That also stops a process that is saving the first ones just now."""
        self.is_optional = True
        self.commit(self.rewrite_version, None)
        self.delete_unfinished()

    def delete_unfinished(self) -> None:
        """Delete what interrupted uploads have left in a directory."""
        for path in self.storage.list_sizes(self.path):
            if not VERSIONED_NAME.fullmatch(path):
                self.storage.delete(path)

    def _read_list(self) -> None:
        while (version := self._find_version()) > self.version:
            path = locate_view_list(self.path, version)
            if (content := self.storage.get(path)) is None:
                continue  # it has just been replaced
            self.version = version
            try:
                fields = decode_view_list(content, f"{self.storage.url}/{path}")
                self.saved = SavedRows.from_json(fields) if fields else None
                self.is_optional = has_optional_rows(content)
                self.damage = ""
            except LIST_ERRORS:
                self.saved = None
                self.is_optional = False
                self.damage = f"the list {self.storage.url}/{path} is damaged"
            return

    def _find_version(self) -> int:
        return max(list_versions(self.storage, self.path), default=0)

    def _build_conflict(self) -> ListReplacedError:
        return ListReplacedError(f"another process has changed {self.storage.url}/{self.path}", hint="try again")


def list_saved_views(storage: FileStorage | None) -> list[str]:
    """Return the views that have a folder, including dropped ones. Blocking."""
    folders = storage.list_folders(storage.views_folder) if storage else []
    return [folder.rpartition("/")[2] for folder in folders]


def list_required_views(storage: FileStorage | None) -> list[str]:
    """Return the views with saved rows, except for those whose rows only scans need. Blocking."""
    return [view for view in list_saved_views(storage) if storage and not ViewFolder(storage, view).is_optional]


def retry_if_replaced[T](attempt: Callable[[], T]) -> T:
    """Call a function that opens a `ViewFolder`, and again if a worker has replaced its list meanwhile."""
    for _ in range(ATTEMPTS - 1):
        with suppress(ListReplacedError):
            return attempt()
    return attempt()


def _locate_folder(storage: FileStorage, view: str) -> str:
    return f"{storage.views_folder}/{escape_name(view)}"
