"""Backups of tables. One has the layout of a deployment's folder, so other tools read it alike. All functions block.

Views are not copied: they follow from the tables, and from the frozen states that the lists of these have. Tables are taken
from the checkpoints, because the lists in the storage may be far behind these.
"""

from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from fluvial.errors import LostFileError, StorageError
from fluvial.operations.files.checking import FileChecker
from fluvial.operations.files.table_progress import Lag, TablePartition, TableProgress
from fluvial.paths import object_url
from fluvial.settings import Settings
from fluvial.storage.archive.locations import file_client_at
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import LISTS, ListedTable, read_list, rewrite_list

CONCURRENT_COPIES = 8
# It has the folder of the deployment that a backup is of.
SOURCE_FILE = "_backup-of"


@dataclass(frozen=True, slots=True)
class CopiedPartition:
    """What a backup has done for a partition of a table.

    Attributes:
        table: the state that it has copied, if any.
        new_files: the files that the backup lacked, including ``repaired_files`` damaged ones.
        lag: what that state lacks.
        failure: why the backup could not be updated.
    """

    partition: TablePartition
    table: ListedTable | None = None
    new_files: Sequence[StoredFile] = ()
    repaired_files: int = 0
    lag: Lag | None = None
    failure: str = ""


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
    store.refuse_outdated_storage()
    _claim_folder(backup, storage)
    with lease_files(settings):
        progress = TableProgress(settings, store, storage)
        progress.wait_for_checkpoints()
        tables = progress.load_tables()
        for partition in sorted(tables.keys() | progress.positions.keys()):
            table = tables.get(partition)
            copied = _back_up_partition(partition, table, storage, backup)
            yield replace(copied, lag=progress.find_lag(partition, table))


def name_copy(file: StoredFile, folder: str) -> str:
    """Return the path of a file's copy in a folder."""
    return f"{folder}/{file.name.rpartition('/')[2]}"


def copy_files(files: Collection[StoredFile], target: FileStorage, folder: str) -> None:
    """Verify files, and put them into a folder, in place of any with the same names."""

    def copy(file: StoredFile) -> None:
        target.overwrite(name_copy(file, folder), file.fetch())

    with ThreadPoolExecutor(CONCURRENT_COPIES, "fluvial-copy") as pool:
        list(pool.map(copy, files))


def replace_lists(target: FileStorage, table: ListedTable) -> None:
    """Make a list the only one of its partition, also if others have higher versions."""
    lists = f"{target.table_folder(table.name, table.partition)}/{LISTS}"
    rewrite_list(target, table)
    for path in sorted(target.list_sizes(lists)):
        if not path.startswith(f"{lists}/{table.version}-"):
            target.delete(path)


def _back_up_partition(
    partition: TablePartition, table: ListedTable | None, storage: FileStorage, backup: FileStorage
) -> CopiedPartition:
    """Copy a partition unless that would lose rows. A failure leaves the other partitions their backup."""
    if _is_backup_ahead(partition, table, backup):
        failure = (
            "the backup has later records than the deployment, and stays as it is; "
            "if Kafka has lost these, keep this backup, and choose an empty folder"
        )
        return CopiedPartition(partition, failure=failure)
    if table is None:
        return CopiedPartition(partition)
    folder = storage.table_folder(*partition)
    if not table.is_in_folder(folder):
        return CopiedPartition(partition, failure=f"workers have not moved all its files to {storage} yet")
    try:
        return _copy_partition(partition, table, backup)
    except LostFileError as error:
        return CopiedPartition(
            partition, failure=f"{error.message}; check storage.url, and run `fluvial storage verify`"
        )


def _is_backup_ahead(partition: TablePartition, table: ListedTable | None, backup: FileStorage) -> bool:
    try:
        previous = read_list(backup, backup.table_folder(*partition))
    except LostFileError:  # the new list replaces the damaged one
        return False
    if previous is None:
        return False
    if table is None:
        return bool(previous.component["rows"])
    is_same_log = previous.topic_id == table.topic_id
    return is_same_log and previous.component["next_offset"] > table.component["next_offset"]


def _copy_partition(partition: TablePartition, table: ListedTable, backup: FileStorage) -> CopiedPartition:
    folder = backup.table_folder(*partition)
    existing_paths = backup.list_sizes(folder).keys()
    files = {name_copy(file, folder): file for file in table.files.values()}
    missing_files = [file for path, file in files.items() if path not in existing_paths]
    damaged_files = _find_bad_copies([file for path, file in files.items() if path in existing_paths], backup, folder)
    new_files = [*missing_files, *damaged_files]
    copy_files(new_files, backup, folder)
    replace_lists(backup, table)
    for path in existing_paths - files.keys() - table.locate_groups(folder).keys():
        if not path.startswith(f"{folder}/{LISTS}/"):
            backup.delete(path)
    return CopiedPartition(partition, table, new_files, len(damaged_files))


def _find_bad_copies(files: Sequence[StoredFile], backup: FileStorage, folder: str) -> list[StoredFile]:
    """Return the files whose copies in a folder do not have their checksums."""
    copies = [file._replace(name=name_copy(file, folder), source=backup) for file in files]
    with ThreadPoolExecutor(CONCURRENT_COPIES, "fluvial-verify") as pool:
        problems = pool.map(FileChecker().find_problem, copies)
        return [file for file, problem in zip(files, problems, strict=True) if problem]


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
