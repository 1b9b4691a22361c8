"""The files with the saved rows of a view. Importing this loads neither DuckDB nor Arrow.

    GROUP/ID/views/NAME/VERSION.json             a list; only the newest counts
    GROUP/ID/views/NAME/VERSION-DIGEST.parquet   rows that were written for the list of that version

Writers need no lock. Only one can create the list of a version, and it only names its own files and those of the list before.
So a file can go as soon as a list of its version or a later one does not name it.
"""

import hashlib
import json
import re
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TypeVar

from fluvial.errors import LostFileError, StorageError
from fluvial.formats.versions import FORMAT_FIELD, VIEW_LIST
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage, escape_name
from fluvial.stream_apps.views.results.layout import ViewLayout

# Commands that replace all files take the next multiple of this. So they conflict with each other, but no worker overtakes them.
REWRITE_STEP = 10**9
ATTEMPTS = 5
DAMAGE_HINT = "run `fluvial storage restore BACKUP`; or `fluvial apply --rebuild VIEW` if Cassandra has the rows"
_VERSIONED_NAME = re.compile(r".*/(?P<version>\d{20})(?P<suffix>\.json|-\w+\.parquet)")
_T = TypeVar("_T")


class ListReplacedError(StorageError):
    """Another process has written a newer list."""


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A Parquet file in the folder of its list. ``checksum`` is its CRC-32, and ``rows`` includes tombstones."""

    name: str
    size_bytes: int
    checksum: int
    rows: int

    @property
    def digest(self) -> str:
        """The part of its name that follows from its content."""
        return self.name.partition("-")[2]


# Files that have each primary key at most once.
Run = tuple[SavedFile, ...]


@dataclass(frozen=True, slots=True)
class SavedRows:
    """What a list says: the rows of one generation of a view, as of some offsets of its result topic.

    Attributes:
        next_offsets: by partition, the first record that the files may lack.
        saved_ms: when these were the newest records.
        merged_ms: when all files were last written anew.
        origin: the folder of the deployment that has saved them.
        runs: the newest first.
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
        """Those of all runs."""
        return [file for run in self.runs for file in run]


class ViewFolder:
    """The folder of one view, as of its newest list. Blocking; all methods may raise `StorageError`.

    Attributes:
        version: that of the list; 0 if there is none.
        saved: None without a list, if the list is damaged, or if the view was dropped.
        damage: what is wrong with the list.
    """

    def __init__(self, storage: FileStorage, view: str) -> None:
        self.storage = storage
        self.path = f"{storage.root}/views/{escape_name(view)}"
        self.version = 0
        self.saved: SavedRows | None = None
        self.damage = ""
        self._read_list()

    @property
    def rewrite_version(self) -> int:
        """The version for a list that has only new files."""
        return (self.version // REWRITE_STEP + 1) * REWRITE_STEP

    def fetch(self, file: SavedFile) -> bytes:
        """Return the verified content of a file. Raises `ListReplacedError` if it is gone for that reason."""
        path = f"{self.path}/{file.name}"
        try:
            return StoredFile(path, file.checksum, file.size_bytes, file.size_bytes, None, self.storage).fetch()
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
        """Write a list, and delete what it replaces. Raises `ListReplacedError` if another one counts instead."""
        self.storage.put(self._locate_list(version), _pack_list(saved))
        self._read_list()
        self._delete_unlisted()
        if (self.version, self.saved) != (version, saved):
            raise self._build_conflict()

    def drop(self) -> None:
        """Delete all rows. An empty list stays, so that no delayed worker continues the former one."""
        if self.version:
            self.commit(self.rewrite_version, None)
            self.delete_unfinished()

    def delete_unfinished(self) -> None:
        """Delete what interrupted uploads have left in a directory."""
        for path in self.storage.list_sizes(self.path):
            if not _VERSIONED_NAME.fullmatch(path):
                self.storage.delete(path)

    def _read_list(self) -> None:
        while (version := self._find_version()) > self.version:
            path = self._locate_list(version)
            if (content := self.storage.get(path)) is None:
                continue  # it has just been replaced
            self.version = version
            try:
                self.saved = _unpack_list(content, f"{self.storage.url}/{path}")
                self.damage = ""
            except (ValueError, KeyError, TypeError):
                self.saved = None
                self.damage = f"the list {self.storage.url}/{path} is damaged"
            return

    def _find_version(self) -> int:
        return max((int(name["version"]) for name in self._list_names() if name["suffix"] == ".json"), default=0)

    def _list_names(self) -> list[re.Match[str]]:
        return list(filter(None, map(_VERSIONED_NAME.fullmatch, self.storage.list_sizes(self.path))))

    def _delete_unlisted(self) -> None:
        if self.damage:
            return
        files = self.saved.files if self.saved else ()
        listed_paths = {self._locate_list(self.version), *(f"{self.path}/{file.name}" for file in files)}
        for name in self._list_names():
            if int(name["version"]) <= self.version and name.string not in listed_paths:
                self.storage.delete(name.string)

    def _locate_list(self, version: int) -> str:
        return f"{self.path}/{version:020}.json"

    def _build_conflict(self) -> ListReplacedError:
        return ListReplacedError(f"another process has changed {self.storage.url}/{self.path}", hint="try again")


def list_saved_views(storage: FileStorage | None) -> list[str]:
    """Return the views that have a folder, including dropped ones. Blocking."""
    folders = storage.list_folders(f"{storage.root}/views") if storage else []
    return [folder.rpartition("/")[2] for folder in folders]


def retry_if_replaced(attempt: Callable[[], _T]) -> _T:
    """Call a function that opens a `ViewFolder`, and again if a worker has replaced its list meanwhile."""
    for _ in range(ATTEMPTS - 1):
        with suppress(ListReplacedError):
            return attempt()
    return attempt()


def _pack_list(saved: SavedRows | None) -> bytes:
    fields = None if saved is None else asdict(saved) | {"layout": saved.layout.comment}
    return json.dumps({FORMAT_FIELD: 1, "checksum": _compute_checksum(fields), "saved": fields}).encode()


def _unpack_list(content: bytes, location: str) -> SavedRows | None:
    document = VIEW_LIST.parse(content, location)
    fields = document["saved"]
    if document["checksum"] != _compute_checksum(fields):
        raise ValueError("wrong checksum")
    if fields is None:
        return None
    fields["layout"] = ViewLayout.from_comment(fields["layout"])
    fields["next_offsets"] = tuple(fields["next_offsets"])
    fields["runs"] = tuple(tuple(SavedFile(**file) for file in run) for run in fields["runs"])
    return SavedRows(**fields)


def _compute_checksum(fields: object) -> int:
    return zlib.crc32(json.dumps(fields).encode())
