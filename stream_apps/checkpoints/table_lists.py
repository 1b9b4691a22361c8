"""Writes and reads the *table list* of a partition: a JSON file beside its files, with all that a checkpoint has about it.

Other tools read the table by it, backups copy what it names, and it outlives the checkpoints. The few rows that have no file
yet are in it twice: as the arrays of the checkpoint, and as a Parquet file for other tools.

    _lists/VERSION-CHECKSUM.json
    _lists/VERSION-recent-N.parquet
    _groups/NAME.json                 hundreds of files of a large table, for all lists that have these

Within a generation, workers never replace a list: the one with the greatest name counts. The version follows from the offset of
the checkpoint's manifest, so a previous owner cannot set a table back, however late its upload arrives.
"""

import json
import logging
import re
import zlib
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.versions import CHECKPOINT, TABLE_LIST
from fluvial.errors import LostFileError
from fluvial.stream_apps.checkpoints.format import compress_block, decompress_block
from fluvial.stream_apps.checkpoints.frozen_states import with_frozen_states
from fluvial.stream_apps.checkpoints.groups import GROUPS, StoredGroup, locate_group
from fluvial.stream_apps.checkpoints.snapshots import Immutable, StoredFile, arrays_of
from fluvial.stream_apps.checkpoints.storage import LOST_HINT, FileStorage, locate_partition

log = logging.getLogger(__name__)

# It begins the names of the components that are tables.
TABLE_PREFIX = "table:"
LISTS = "_lists"
_LIST_PATH = re.compile(r".*/_lists/(?P<version>[\d.]+)-(?P<checksum>[0-9a-f]{8})\.json")
# The names of the segments with rows, among the arrays of a table.
_ROWS = re.compile(r"rows\.\d+\.\d+")
_ROW_GROUPS = re.compile(r"rows\.group\.\d+")

# By folder and name: what each group of the last list that was read there keeps.
KnownGroups = dict[str, dict[str, frozenset[str]]]


@dataclass(frozen=True, slots=True)
class ListedTable:
    """A partition of a table, as of a checkpoint.

    Attributes:
        partitions: the number of partitions that the table's topic had.
        description: describes the declaration with which the table is stored.
        component: the table's state. Until `with_segments`, its arrays have stored files and groups in place of segments.
        recent_files: the Parquet copies of the newest rows, if the table was read from a list. Only other tools need them.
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
        """All its files, by their names in the state. Those of a group are numbered."""
        grouped_files = {
            f"{name}.{number}": file for name, group in self.groups.items() for number, file in enumerate(group.files)
        }
        return grouped_files | self.single_files

    @property
    def single_files(self) -> dict[str, StoredFile]:
        """The files that are in no group, by their names in the state."""
        return {name: part for name, part in self.component["arrays"].items() if isinstance(part, StoredFile)}

    @property
    def groups(self) -> dict[str, StoredGroup]:
        """Its groups, by their names in the state."""
        return {name: part for name, part in self.component["arrays"].items() if isinstance(part, StoredGroup)}

    @property
    def progress(self) -> tuple[int, int]:
        """Its generation and next offset, by which the newer of two states is the greater."""
        return self.component["generation"], self.component["next_offset"]

    def as_checkpoint(self) -> dict[str, Any]:
        """Return the content of a checkpoint that has only this table."""
        step = TABLE_PREFIX + self.name
        return {
            "topic_id": self.topic_id,
            "partitions": self.partitions,
            "declared": {step: self.description},
            "components": {step: self.component},
        }

    def is_in_folder(self, folder: str) -> bool:
        """Return whether all its files are in a folder."""
        has_groups_there = all(group.folder == folder for group in self.groups.values())
        return has_groups_there and all(file.name.startswith(f"{folder}/") for file in self.single_files.values())

    def locate_groups(self, folder: str) -> dict[str, StoredGroup]:
        """Return its groups by the paths that they have with a list in a folder."""
        return {f"{folder}/{locate_group(group.name)}": group for group in self.groups.values()}

    def with_segments(self, keep: Callable[[StoredFile], Immutable]) -> Self:
        """Return the table with a component that an operator can restore."""
        return replace(self, component=with_segments(self.component, keep))


def with_segments(component: Mapping[str, Any], keep: Callable[[StoredFile], Immutable]) -> dict[str, Any]:
    """Return a component with segments in place of its stored files and groups."""
    parts = component["arrays"]
    segments = {name: keep(part) for name, part in parts.items() if isinstance(part, StoredFile)}
    groups = {name: part.with_segments(keep) for name, part in parts.items() if isinstance(part, StoredGroup)}
    return {**component, "arrays": {**parts, **segments, **groups}}


def format_version(generation: int, checkpoint_partitions: int, manifest_offset: int) -> str:
    """Return the version of a list. With further partitions of the checkpoint topic, offsets may begin again."""
    return f"{generation:06d}.{checkpoint_partitions:05d}.{manifest_offset:019d}"


def write_list(storage: FileStorage, table: ListedTable) -> str:
    """Write a list, and return its path. The table's folder must have its files. Blocking."""
    folder = storage.table_folder(table.name, table.partition)
    groups = table.locate_groups(folder)
    sizes = storage.list_sizes(f"{folder}/{GROUPS}") if groups else {}
    for path, group in groups.items():
        if path not in sizes:
            storage.put(path, group.content)
        elif sizes[path] != len(group.content):
            storage.overwrite(path, group.content)
    return _write_list(storage, table, storage.put)


def rewrite_list(storage: FileStorage, table: ListedTable) -> None:
    """Write a list and its groups in place of a list with the same version, which may be damaged. Blocking."""

    def put_or_repair(path: str, content: bytes) -> None:
        if storage.get(path) != content:
            storage.overwrite(path, content)

    for path, group in table.locate_groups(storage.table_folder(table.name, table.partition)).items():
        put_or_repair(path, group.content)
    new_path = _write_list(storage, table, put_or_repair)
    for path in storage.list_sizes(new_path.rpartition("/")[0]):
        if path != new_path and choose_newest_list([path]) == (path, table.version):
            storage.delete(path)


def replace_lists(storage: FileStorage, table: ListedTable) -> None:
    """Make a list the only one of its partition, also if others have higher versions. Blocking."""
    rewrite_list(storage, table)
    delete_other_lists(storage, table)


def delete_other_lists(storage: FileStorage, table: ListedTable) -> None:
    """Delete the lists of a partition that have another version, the lowest first. Blocking."""
    lists = f"{storage.table_folder(table.name, table.partition)}/{LISTS}"
    for path in sorted(storage.list_sizes(lists)):
        if not path.startswith(f"{lists}/{table.version}-"):
            storage.delete(path)


def drop_lists(storage: FileStorage, name: str, first_partition: int = 0) -> None:
    """Delete all lists of a table, from one partition on. Blocking."""
    folders = storage.list_folders(storage.table_folder(name, 0).rpartition("/")[0])
    for folder in (folder for folder in folders if locate_partition(folder)[1] >= first_partition):
        for path in sorted(storage.list_sizes(f"{folder}/{LISTS}")):
            storage.delete(path)


def _write_list(storage: FileStorage, table: ListedTable, put: Callable[[str, bytes], None]) -> str:
    folder = storage.table_folder(table.name, table.partition)
    files = {
        name: (file.name.rpartition("/")[2], file.checksum, file.size_bytes, file.stored_bytes)
        for name, file in table.single_files.items()
    }
    groups = {name: (group.name, group.checksum, len(group.content)) for name, group in table.groups.items()}
    parts = table.component["arrays"].items()
    arrays = arrays_of({name: part for name, part in parts if name not in files and name not in groups})
    row_files = [entry[0] for name, entry in files.items() if _ROWS.fullmatch(name)]
    recent_files = {}
    if recent_segments := [array for name, array in arrays.items() if _ROWS.fullmatch(name)]:
        from fluvial.stream_apps.checkpoints.recent_rows import compress_recent_rows  # loads Arrow

        for number, content in enumerate(compress_recent_rows(recent_segments)):
            name = f"{LISTS}/{table.version}-recent-{number}.parquet"
            recent_files[name] = (zlib.crc32(content), len(content))
            put(f"{folder}/{name}", content)
    document = {
        "table": table.name,
        "partition": table.partition,
        "topic": table.topic,
        "topic_id": table.topic_id,
        "partitions": table.partitions,
        "declared": table.description,
        "files": [*_name_grouped_rows(table), *row_files, *recent_files],
        "recent": recent_files,
        "state": CHECKPOINT.add_version({name: value for name, value in table.component.items() if name != "arrays"}),
        "segments": files,
        "arrays": {name: encode_array(array) for name, array in arrays.items()},
        "groups": groups,
    }
    content = json.dumps(TABLE_LIST.add_version(document), separators=(",", ":")).encode()
    path = f"{folder}/{LISTS}/{table.version}-{zlib.crc32(content):08x}.json"
    put(path, content)
    return path


def _name_grouped_rows(table: ListedTable) -> list[str]:
    """Return the paths by which other tools find the rows in groups. These tools know only ``files``."""
    groups = [group for name, group in table.groups.items() if _ROW_GROUPS.fullmatch(name)]
    return list(chain.from_iterable(group.file_names for group in groups))


def find_newest_list(storage: FileStorage, folder: str) -> tuple[str, str]:
    """Return the path and the version of the newest list in a partition's folder; both empty if there is none. Blocking."""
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
    return _read_newest(storage, folder, partial(_decode_list, storage, folder))


def _read_newest[T](storage: FileStorage, folder: str, decode: Callable[[Mapping[str, Any], str], T]) -> T | None:
    """Apply ``decode`` to the document and the version of the newest list."""
    path, version = find_newest_list(storage, folder)
    if not path and storage.was_marked:
        storage.require_marker()
        path, version = find_newest_list(storage, folder)  # the directory may have been mounted just now
    if not path:
        return None
    try:
        return decode(_read_document(storage, path), version)
    except LostFileError:
        if find_newest_list(storage, folder)[0] == path:
            raise
    # It was replaced during the read, and it or one of its groups was removed.
    return _read_newest(storage, folder, decode)


def _read_document(storage: FileStorage, path: str) -> Mapping[str, Any]:
    content = storage.get(path)
    if content is None or not path.endswith(f"-{zlib.crc32(content):08x}.json"):
        raise LostFileError(f"the file {storage.url}/{path} is damaged: wrong checksum", hint=LOST_HINT)
    location = f"{storage.url}/{path}"
    document: Mapping[str, Any] = TABLE_LIST.parse(content, location)
    return {**document, "state": CHECKPOINT.remove_version(document["state"], location)}


def _read_group(storage: FileStorage, folder: str, name: str, checksum: int, size_bytes: int) -> StoredGroup:
    path = f"{folder}/{locate_group(name)}"
    content = StoredFile(path, checksum, size_bytes, size_bytes, None, storage).fetch()
    return StoredGroup.decode(name, folder, content, lambda _: storage)


def _decode_list(storage: FileStorage, folder: str, document: Mapping[str, Any], version: str) -> ListedTable:
    arrays: dict[str, Any] = {name: decode_array(*encoded) for name, encoded in document["arrays"].items()}
    for part, (name, checksum, size_bytes, stored_bytes) in document["segments"].items():
        arrays[part] = StoredFile(f"{folder}/{name}", checksum, size_bytes, stored_bytes, None, storage)
    for part, entry in document.get("groups", {}).items():
        arrays[part] = _read_group(storage, folder, *entry)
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
        key=lambda table: table.progress,
        default=None,
    )


def select_listed(storage: FileStorage, paths: Iterable[str], known_groups: KnownGroups | None = None) -> set[str]:
    """Return the files that the newest lists need, and those of lists that are being written. Blocking.

    It updates ``known_groups``, with which further calls only download new groups.
    """
    known_groups = {} if known_groups is None else known_groups
    paths_by_folder = defaultdict(set)
    for path in paths:
        if path.startswith(f"{storage.root}/tables/"):
            paths_by_folder[locate_partition(path)[0]].add(path)
    listed_paths: set[str] = set()
    for folder, folder_paths in sorted(paths_by_folder.items()):
        try:
            needs = _read_newest(storage, folder, partial(_list_needed_paths, storage, folder, known_groups))
        except LostFileError as error:
            log.warning("%s; all files beside it stay until it is replaced", error.message)
            listed_paths |= folder_paths
            continue
        prefix = f"{folder}/{LISTS}/"
        version, needed_parts = needs or ("", [])
        first_path = prefix + version
        listed_paths |= {path for path in folder_paths if path.startswith(prefix) and path >= first_path}
        for needed_paths in needed_parts:
            listed_paths |= folder_paths & needed_paths
    return listed_paths


def _list_needed_paths(
    storage: FileStorage, folder: str, known_groups: KnownGroups, document: Mapping[str, Any], version: str
) -> tuple[str, list[frozenset[str]]]:
    """Return the version of a list, the paths of its single files, and those of each group."""
    previous_groups = known_groups.get(folder, {})
    groups = known_groups[folder] = {
        name: previous_groups.get(name) or _read_group(storage, folder, name, checksum, size_bytes).linked_names
        for name, checksum, size_bytes in document.get("groups", {}).values()
    }
    single_paths = frozenset(f"{folder}/{name}" for name, *_ in document["segments"].values())
    return version, [single_paths, *groups.values()]


def select_tables(components: Mapping[str, Any]) -> dict[str, Any]:
    """Return the components of a snapshot that are tables, each with the frozen states of its views added."""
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


def encode_array(array: NDArray[Any]) -> tuple[str, tuple[int, ...], str]:
    """Return the type, shape and content of an array, for JSON."""
    return array.dtype.str, array.shape, b64encode(compress_block(array, shuffled=False)).decode()


def decode_array(dtype: str, shape: list[int], text: str) -> NDArray[Any]:
    """Return an array from the values that `encode_array` has returned."""
    array = np.empty(shape, dtype)
    decompress_block(b64decode(text), array, shuffled=False)
    return array
