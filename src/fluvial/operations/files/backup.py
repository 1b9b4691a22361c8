"""Backups of tables. One has the layout of a deployment's folder, so other tools read it alike. All functions block.

Views are not copied: they follow from the tables, and from the frozen states that the lists of these have.
"""

from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from fluvial.errors import StorageError
from fluvial.paths import object_url
from fluvial.settings import Settings
from fluvial.storage.archive.locations import file_client_at
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import LISTS, TABLE_PREFIX, ListedTable, read_list, rewrite_list

CONCURRENT_COPIES = 8
# It has the folder of the deployment that a backup is of.
SOURCE_FILE = "_backup-of"


@dataclass(frozen=True, slots=True)
class CopiedPartition:
    """A partition of a table in a backup, and the files that the backup did not have before."""

    table: ListedTable
    new_files: list[StoredFile]


def open_backup(location: str) -> FileStorage:
    """Return the storage whose root is a directory or URL."""
    url = object_url(location) or str(Path(location).resolve())
    parent, _, root = url.rpartition("/")
    if not root or parent.endswith(":/"):
        raise StorageError(f"{location} has no folder", hint="give the backup a folder of its own")
    return FileStorage(parent, file_client_at(parent or "/"), root)


def require_storage(store: CheckpointStore) -> FileStorage:
    """Return the storage of a deployment, which must have one."""
    if store.storage is None:
        raise StorageError(
            "storage.url is not set", hint="set it for all services and commands; workers then move the files there"
        )
    return store.storage


def back_up(settings: Settings, backup: FileStorage) -> Iterator[CopiedPartition]:
    """Bring a backup up to date, while workers run. If it is interrupted, each partition has its old or its new state."""
    store = open_checkpoints(settings)
    storage = require_storage(store)
    storage.require_marker()
    _claim_folder(backup, storage)
    unlisted_folders = _list_expected_folders(settings, storage)
    with lease_files(settings):
        for folder in storage.list_table_folders():
            if (table := read_list(storage, folder)) is not None:
                unlisted_folders.discard(folder)
                yield _copy_partition(table, backup)
    if unlisted_folders:
        raise StorageError(
            f"the backup is incomplete: {storage.url}/{min(unlisted_folders)} has no list of its files yet",
            hint="let workers run until they have moved all files from Kafka, and repeat the backup",
        )


def name_copy(file: StoredFile, folder: str) -> str:
    """Return the path of a file's copy in a folder."""
    return f"{folder}/{file.name.rpartition('/')[2]}"


def copy_files(files: Collection[StoredFile], target: FileStorage, folder: str) -> None:
    """Verify files, and put them into a folder, in place of any with the same names."""

    def copy(file: StoredFile) -> None:
        content = file.fetch()
        target.delete(name_copy(file, folder))
        target.put(name_copy(file, folder), content)

    with ThreadPoolExecutor(CONCURRENT_COPIES, "fluvial-copy") as pool:
        list(pool.map(copy, files))


def replace_lists(target: FileStorage, table: ListedTable) -> None:
    """Make a list the only one of its partition, also if others have higher versions."""
    lists = f"{target.table_folder(table.name, table.partition)}/{LISTS}"
    rewrite_list(target, table)
    for path in sorted(target.list_sizes(lists)):
        if not path.startswith(f"{lists}/{table.version}-"):
            target.delete(path)


def _copy_partition(table: ListedTable, backup: FileStorage) -> CopiedPartition:
    folder = backup.table_folder(table.name, table.partition)
    sizes = backup.list_sizes(folder)
    files = {name_copy(file, folder): file for file in table.files.values()}
    new_files = [file for path, file in files.items() if sizes.get(path) != file.stored_bytes]
    copy_files(new_files, backup, folder)
    replace_lists(backup, table)
    for path in sizes.keys() - files.keys():
        if not path.startswith(f"{folder}/{LISTS}/"):
            backup.delete(path)
    return CopiedPartition(table, new_files)


def _claim_folder(backup: FileStorage, storage: FileStorage) -> None:
    """After a disaster, the scheduled backup of a new, empty deployment must not replace the only copy."""
    path = f"{backup.root}/{SOURCE_FILE}"
    if not backup.has_marker() and not backup.list_table_folders():
        backup.put(path, storage.root.encode())
    if backup.get(path) != storage.root.encode():
        raise StorageError(
            f"{backup} has tables, and is not a backup of this deployment", hint="choose an empty folder"
        )
    backup.mark()


def _list_expected_folders(settings: Settings, storage: FileStorage) -> set[str]:
    return {
        storage.table_folder(name.removeprefix(TABLE_PREFIX), stored.place.partition)
        for stored in read_all_checkpoints(settings)
        if stored.place.generation == settings.worker.generation and not stored.place.is_seed
        for newest in stored.complete()[:1]
        for name in newest.manifest.arrays
        if name.startswith(TABLE_PREFIX)
    }
