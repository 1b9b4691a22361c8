"""The *list* of a table's partition: a JSON file beside its files, with all that a checkpoint has about it.

Other tools read the table by it, backups copy what it names, and it outlives the checkpoints. The few rows that have no file
yet are in it twice: as the arrays of the checkpoint, and as a Parquet file for other tools.

    _lists/VERSION-CHECKSUM.json
    _lists/VERSION-recent-N.parquet

Workers never replace a list: the one with the greatest name counts. The version follows from the offset of the checkpoint's
manifest, so a former owner cannot set a table back, however late its upload arrives.
"""

import json
import logging
import re
import zlib
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from fluvial.errors import LostFileError
from fluvial.formats.versions import CHECKPOINT, FORMAT_FIELD, TABLE_LIST
from fluvial.stream_apps.checkpoints.format import pack_block, unpack_block
from fluvial.stream_apps.checkpoints.frozen_states import with_frozen_states
from fluvial.stream_apps.checkpoints.snapshots import Immutable, StoredFile, arrays_of
from fluvial.stream_apps.checkpoints.storage import LOST_HINT, FileStorage, locate_partition

log = logging.getLogger(__name__)

FORMAT = 1
VERSIONED_STATE_FORMAT = 2
# It begins the names of the components that are tables.
TABLE_PREFIX = "table:"
LISTS = "_lists"
_LIST_PATH = re.compile(r".*/_lists/(?P<version>[\d.]+)-(?P<checksum>[0-9a-f]{8})\.json")
# The names of the segments with rows, among the arrays of a table.
_ROWS = re.compile(r"rows\.\d+\.\d+")


@dataclass(frozen=True, slots=True)
class ListedTable:
    """A partition of a table, as of a checkpoint.

    Attributes:
        partitions: how many its topic had.
        description: that of the declaration with which it is stored.
        component: as in a snapshot. Until `with_segments`, its arrays have a `StoredFile` in place of each segment.
        recent_files: those of the list that was read, which only other tools need.
    """

    name: str
    partition: int
    topic: str
    topic_id: str
    partitions: int
    description: Mapping[str, str]
    version: str
    component: dict[str, Any]
    recent_files: tuple[StoredFile, ...] = field(default=(), compare=False)

    @property
    def files(self) -> dict[str, StoredFile]:
        """Its files, by their names in the state."""
        return {name: part for name, part in self.component["arrays"].items() if isinstance(part, StoredFile)}

    def with_segments(self, keep: Callable[[StoredFile], Immutable]) -> Self:
        """Return it with a component that an operator can restore."""
        arrays = self.component["arrays"] | {name: keep(file) for name, file in self.files.items()}
        return replace(self, component={**self.component, "arrays": arrays})


def format_version(generation: int, checkpoint_partitions: int, manifest_offset: int) -> str:
    """Return the version of a list. With further partitions of the checkpoint topic, offsets may begin again."""
    return f"{generation:06d}.{checkpoint_partitions:05d}.{manifest_offset:019d}"


def write_list(storage: FileStorage, table: ListedTable) -> str:
    """Write a list, and return its path. The table's folder must have its files. Blocking."""
    return _write_list(storage, table, storage.put)


def rewrite_list(storage: FileStorage, table: ListedTable) -> None:
    """Like `write_list`, in place of a list with the same version, which may be damaged."""

    def put_or_repair(path: str, content: bytes) -> None:
        if storage.get(path) != content:
            storage.overwrite(path, content)

    new_path = _write_list(storage, table, put_or_repair)
    for path in storage.list_sizes(new_path.rpartition("/")[0]):
        if path != new_path and choose_newest_list([path]) == (path, table.version):
            storage.delete(path)


def _write_list(storage: FileStorage, table: ListedTable, put: Callable[[str, bytes], None]) -> str:
    folder = storage.table_folder(table.name, table.partition)
    files = {
        name: (file.name.rpartition("/")[2], file.checksum, file.size_bytes, file.stored_bytes)
        for name, file in table.files.items()
    }
    arrays = arrays_of({name: part for name, part in table.component["arrays"].items() if name not in files})
    row_files = [entry[0] for name, entry in files.items() if _ROWS.fullmatch(name)]
    recent_files = {}
    if recent_segments := [array for name, array in arrays.items() if _ROWS.fullmatch(name)]:
        from fluvial.stream_apps.checkpoints.recent_rows import pack_recent_rows  # loads Arrow

        for number, content in enumerate(pack_recent_rows(recent_segments)):
            name = f"{LISTS}/{table.version}-recent-{number}.parquet"
            recent_files[name] = (zlib.crc32(content), len(content))
            put(f"{folder}/{name}", content)
    document = {
        # 0.4 would not look at the format of the state, but stops at a later one of the list.
        FORMAT_FIELD: VERSIONED_STATE_FORMAT if FORMAT_FIELD in table.component else FORMAT,
        "table": table.name,
        "partition": table.partition,
        "topic": table.topic,
        "topic_id": table.topic_id,
        "partitions": table.partitions,
        "declared": table.description,
        "files": [*row_files, *recent_files],
        "recent": recent_files,
        "state": {name: value for name, value in table.component.items() if name != "arrays"},
        "segments": files,
        "arrays": {name: _encode_array(array) for name, array in arrays.items()},
    }
    content = json.dumps(document, separators=(",", ":")).encode()
    path = f"{folder}/{LISTS}/{table.version}-{zlib.crc32(content):08x}.json"
    put(path, content)
    return path


def find_newest_list(storage: FileStorage, folder: str) -> tuple[str, str]:
    """Apply `choose_newest_list` to a partition's folder. Blocking."""
    return choose_newest_list(storage.list_sizes(f"{folder}/{LISTS}"))


def choose_newest_list(paths: Iterable[str]) -> tuple[str, str]:
    """Return the path and the version of the list that counts; both are empty if there is none."""
    matches = filter(None, map(_LIST_PATH.fullmatch, paths))
    return max(((match[0], match["version"]) for match in matches), default=("", ""))


def read_list(storage: FileStorage, folder: str) -> ListedTable | None:
    """Return the newest list in a partition's folder. Blocking.

    Raises:
        StorageError: the storage does not answer, or the list is damaged.
        UnknownFormatError: a newer release has written it.
    """
    path, version = find_newest_list(storage, folder)
    if not path and storage.was_marked:
        storage.require_marker()
        path, version = find_newest_list(storage, folder)  # the directory may have been mounted just now
    if not path:
        return None
    content = storage.get(path)
    if content is None and find_newest_list(storage, folder)[0] != path:
        return read_list(storage, folder)
    if content is None or not path.endswith(f"-{zlib.crc32(content):08x}.json"):
        raise LostFileError(f"the file {storage.url}/{path} is damaged: wrong checksum", hint=LOST_HINT)
    location = f"{storage.url}/{path}"
    document = TABLE_LIST.parse(content, location)
    CHECKPOINT.require_known(document["state"], location)
    arrays: dict[str, Any] = {name: _decode_array(*encoded) for name, encoded in document["arrays"].items()}
    for part, (name, checksum, size_bytes, stored_bytes) in document["segments"].items():
        arrays[part] = StoredFile(f"{folder}/{name}", checksum, size_bytes, stored_bytes, None, storage)
    return ListedTable(
        name=document["table"],
        partition=document["partition"],
        topic=document["topic"],
        topic_id=document["topic_id"],
        partitions=document["partitions"],
        description=document["declared"],
        version=version,
        component={**document["state"], "arrays": arrays},
        recent_files=tuple(
            StoredFile(f"{folder}/{name}", checksum, size_bytes, size_bytes, None, storage)
            for name, (checksum, size_bytes) in document.get("recent", {}).items()
        ),
    )


def find_table(storage: FileStorage, name: str, partition: int, topic_id: str) -> ListedTable | None:
    """Return the list of this deployment, or else one that was written with a deleted checkpoint topic. Blocking."""
    own_table = read_list(storage, storage.table_folder(name, partition))
    if own_table is not None or not topic_id.strip("A"):  # without ids, brokers report none, or zeros in base64
        return own_table
    tables = [read_list(other, other.table_folder(name, partition)) for other in storage.list_other_deployments()]
    return max(
        (table for table in tables if table is not None and table.topic_id == topic_id),
        key=lambda table: (table.component["generation"], table.component["next_offset"]),
        default=None,
    )


def select_listed(storage: FileStorage, paths: Iterable[str]) -> set[str]:
    """Return the files that the newest lists need, and those of lists that are being written. Blocking."""
    paths_by_folder = defaultdict(set)
    for path in paths:
        if path.startswith(f"{storage.root}/tables/"):
            paths_by_folder[locate_partition(path)[0]].add(path)
    listed_paths: set[str] = set()
    for folder, folder_paths in sorted(paths_by_folder.items()):
        try:
            table = read_list(storage, folder)
        except LostFileError as error:
            log.warning("%s; all files beside it stay until the next list", error.message)
            listed_paths |= folder_paths
            continue
        prefix = f"{folder}/{LISTS}/"
        first_path = prefix + (table.version if table else "")
        listed_paths |= {path for path in folder_paths if path.startswith(prefix) and path >= first_path}
        if table is not None:
            listed_paths |= folder_paths & {file.name for file in table.files.values()}
    return listed_paths


def select_tables(components: Mapping[str, Any]) -> dict[str, Any]:
    """Return the components of a snapshot that are tables, with all that their lists have."""
    names = (name for name in components if name.startswith(TABLE_PREFIX))
    return {name: with_frozen_states(components[name], components) for name in names}


def list_tables_of(snapshot: Mapping[str, Any], topic: str, partition: int, version: str) -> list[ListedTable]:
    """Return the tables of a snapshot that has a `StoredFile` in place of each segment."""
    return [
        ListedTable(
            name=name.removeprefix(TABLE_PREFIX),
            partition=partition,
            topic=topic,
            topic_id=snapshot.get("topic_id", ""),
            partitions=snapshot.get("partitions", 0),
            description=snapshot.get("declared", {}).get(name, {}),
            version=version,
            component=component,
        )
        for name, component in snapshot["components"].items()
        if name.startswith(TABLE_PREFIX)
    ]


def _encode_array(array: NDArray[Any]) -> tuple[str, tuple[int, ...], str]:
    return array.dtype.str, array.shape, b64encode(pack_block(array, shuffled=False)).decode()


def _decode_array(dtype: str, shape: list[int], text: str) -> NDArray[Any]:
    array = np.empty(shape, dtype)
    unpack_block(b64decode(text), array, shuffled=False)
    return array
