"""Does the work of `fluvial storage backup`: takes a snapshot, and copies it and its files into another folder.

A backup has the layout of a deployment's folder, with the table lists of its newest tables, so other tools read it alike. Each
run also removes expired snapshots, and those from before an erasure. After `fluvial erase --keep-snapshots`, these stay, and the
backup gets the records with which a restore repeats that erasure: the `ErasureChain`. All functions block.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from fluvial.base.archive.locations import open_file_client
from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.deployment.snapshots.capture import capture_snapshot
from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.snapshots.kept_erasures import ErasureChain, KeptErasureFolder, KeptErasureTopic
from fluvial.deployment.snapshots.model import Snapshot, SnapshotSummary, TablePartitionId
from fluvial.deployment.snapshots.records import LastBackup, record_backup
from fluvial.deployment.upgrade.backups import end_legacy_backup
from fluvial.errors import LostFileError, StorageError
from fluvial.operations.backups.checking import FileChecker
from fluvial.operations.backups.lineage import (
    SOURCE_FILE,
    continues,
    is_backup,
    read_lineage,
    write_lineage,
)
from fluvial.operations.backups.table_progress import Lag, TableProgress
from fluvial.paths import object_url
from fluvial.settings import Clients, Settings
from fluvial.stream_apps.checkpoints.frozen_states import UNLISTED_VIEWS
from fluvial.stream_apps.checkpoints.opening import lease_files, open_checkpoints
from fluvial.stream_apps.checkpoints.set_back import refuse_set_back_kafka
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import LOST_HINT, DeletionRefusedError, FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import (
    TABLE_PREFIX,
    ListedTable,
    delete_other_lists,
    drop_lists,
    find_newest_list,
    read_list,
    rewrite_list,
    select_listed,
)

log = logging.getLogger(__name__)

CONCURRENT_COPIES = 8


@dataclass(frozen=True, slots=True)
class CopiedPartition:
    """What a backup has done for a partition of a table.

    Attributes:
        table: the state that it has copied, if any.
        new_files: the files that the backup lacked, including ``repaired_files`` damaged ones.
        lag: what that state lacks.
        failure: why the backup could not be updated.
    """

    partition: TablePartitionId
    table: ListedTable | None = None
    new_files: Sequence[StoredFile] = ()
    repaired_files: int = 0
    lag: Lag | None = None
    failure: str = ""

    @property
    def is_outdated(self) -> bool:
        """Whether it lacks more than the usual delay of workers explains."""
        return bool(self.failure) or (self.lag is not None and self.lag.is_stale)


def open_backup(clients: Clients, location: str) -> FileStorage:
    """Return the storage whose root is a directory or URL."""
    url = object_url(location) or str(Path(location).resolve())
    parent, _, root = url.rpartition("/")
    if not root or parent.endswith(":/"):
        raise StorageError(f"{location} has no folder", hint="give the backup a folder of its own")
    return FileStorage(parent, open_file_client(clients, parent or "/", root), root)


def require_storage(store: CheckpointStore) -> FileStorage:
    """Return the storage of a deployment, which must have one."""
    if store.storage is None:
        raise StorageError(
            "storage.url is not set, so tables and frozen rows have neither snapshots nor backups",
            hint="set it for all services and commands; workers then move the files there",
        )
    return store.storage


def locate_copy(file: StoredFile, origin: FileStorage, target: FileStorage) -> StoredFile:
    """Return a file of one folder as another would have it."""
    return file._replace(name=target.root + file.name.removeprefix(origin.root), source=target)


def copy_files(files: Mapping[str, StoredFile], target: FileStorage) -> None:
    """Verify files, and write each to the path that is its key, in place of any other."""
    with ThreadPoolExecutor(CONCURRENT_COPIES, "fluvial-copy") as pool:
        list(pool.map(lambda path: target.overwrite(path, files[path].fetch()), files))


class Backup:
    """One run of `fluvial storage backup`, while workers run. If it is interrupted, the earlier snapshots are intact.

    Attributes:
        summary: the summary of the new snapshot, when it exists.
        erased_snapshots: how many earlier snapshots were removed because of an erasure.
        kept_snapshots: the snapshots that stay although an erasure has followed them, because a restore repeats it.
        unerased_snapshots: the ids of the snapshots from before an erasure that could not be removed.
        has_unerased_versions: whether the store keeps the files of the ``erased_snapshots`` as noncurrent versions.
        refusal: the first deletion that the store has refused. The backup is valid nevertheless, and later runs try again.
    """

    def __init__(self, settings: Settings, target: FileStorage) -> None:
        self.summary: SnapshotSummary | None = None
        self.erased_snapshots = 0
        self.kept_snapshots: list[SnapshotSummary] = []
        self.unerased_snapshots: list[str] = []
        self.has_unerased_versions = False
        self.refusal = ""
        self._settings = settings
        self._store = open_checkpoints(settings)
        self._storage = require_storage(self._store)
        self._target = target
        self._folder = SnapshotFolder(target)
        self._earlier_paths: set[str] = set()
        self._copied_names: set[str] = set()

    def run(self) -> Iterator[CopiedPartition]:
        """Add a snapshot, and yield the outcome for each partition.

        Raises:
            FluvialError: a server does not answer, or the backup is incomplete. It has what could be copied then.
        """
        self._storage.require_marker()
        self._store.refuse_outdated_storage()
        self._claim_folder()
        with lease_files(self._settings):
            progress = TableProgress(self._settings, self._store, self._storage)
            progress.wait_for_checkpoints()
            snapshot = capture_snapshot(self._settings, self._store, "backup")
            if gap := snapshot.summary.tail_gap:
                log.warning("a restore of this snapshot must compute the views again: %s", gap)
            refuse_set_back_kafka(self._settings, self._storage, snapshot.deployment, snapshot.logs)
            self._earlier_paths = self._list_paths()
            chain = self._copy_erasures(snapshot.summary.erasure_number)
            self._folder.begin(snapshot, self._storage.root)
            try:
                yield from self._copy_snapshot(snapshot, progress, chain)
            finally:
                if self.summary is None:
                    self._delete_snapshots({snapshot.summary.id})
        self._record(snapshot.summary)

    def _copy_erasures(self, last_number: int) -> ErasureChain:
        """Give the backup the records that its earlier snapshots need, even if all servers are lost."""
        target = KeptErasureFolder(self._target)
        copies = target.read()
        in_kafka = KeptErasureTopic(self._settings.kafka, self._store.topic).read()
        chain = ErasureChain([*copies, *in_kafka, *KeptErasureFolder(self._storage).read()], last_number)
        oldest_number = min((one.erasure_number for one in self._folder.list_summaries()), default=last_number)
        for link in chain.links:
            if link.number > oldest_number and link not in copies:
                target.add(link)
        return chain

    def _settle_erasures(self, last_number: int, chain: ErasureChain) -> None:
        """Note the snapshots that need the records of erasures, and remove the other records."""
        summaries = self._folder.list_summaries()
        self.kept_snapshots = [one for one in summaries if chain.first_number <= one.erasure_number < last_number]
        oldest_number = min((one.erasure_number for one in self.kept_snapshots), default=last_number)
        target = KeptErasureFolder(self._target)
        with self._noting_refusal():
            target.delete([record.number for record in target.read() if record.number <= oldest_number])

    def _copy_snapshot(
        self, snapshot: Snapshot, progress: TableProgress, chain: ErasureChain
    ) -> Iterator[CopiedPartition]:
        partitions = []
        for partition in sorted(snapshot.tables.keys() | progress.positions.keys()):
            table = snapshot.tables.get(partition)
            copied = self._copy_partition(partition, table)
            partitions.append(replace(copied, lag=progress.find_lag(partition, table)))
            yield partitions[-1]
        summary = snapshot.summary
        try:
            if not any(partition.failure for partition in partitions):
                self._copy_views(snapshot)
                self._folder.finish(summary)
                self.summary = summary
            _require_complete(partitions, summary)
            # Only a complete snapshot replaces others.
            expired_ids = self._folder.list_expired(summary.taken_ms, self._settings.storage.snapshot_days)
            self._delete_snapshots(expired_ids - {summary.id})
        finally:
            self._remove_unwanted_files(snapshot, chain.first_number)
            self._settle_erasures(summary.erasure_number, chain)

    def _copy_partition(self, partition: TablePartitionId, table: ListedTable | None) -> CopiedPartition:
        """Copy a partition unless that would lose rows. A failure leaves the other partitions their backup."""
        if self._is_ahead(partition, table):
            failure = (
                "the backup has later records than the deployment, and stays as it is; "
                "if Kafka has lost these, run `fluvial storage restore` with it"
            )
            return CopiedPartition(partition, failure=failure)
        if table is None:
            return CopiedPartition(partition)
        if not table.is_in_folder(self._storage.table_folder(*partition)):
            return CopiedPartition(partition, failure=f"workers have not moved all its files to {self._storage} yet")
        try:
            new_files = self._copy_files(list(table.files.values()))
        except LostFileError as error:
            failure = f"{error.message}; check storage.url, and run `fluvial storage verify`"
            return CopiedPartition(partition, failure=failure)
        try:
            self._replace_lists(table)
        except DeletionRefusedError as error:
            return CopiedPartition(partition, failure=f"{error.message}; back up into a new folder")
        return CopiedPartition(partition, table, list(new_files.values()), len(new_files.keys() & self._earlier_paths))

    def _replace_lists(self, table: ListedTable) -> None:
        """Write the list of a partition, and delete its others. If the store refuses that, they must not hide the new one."""
        rewrite_list(self._target, table)
        try:
            delete_other_lists(self._target, table)
        except DeletionRefusedError as error:
            folder = self._target.table_folder(table.name, table.partition)
            if find_newest_list(self._target, folder)[1] != table.version:
                raise
            self.refusal = self.refusal or error.message

    def _is_ahead(self, partition: TablePartitionId, table: ListedTable | None) -> bool:
        try:
            previous = read_list(self._target, self._target.table_folder(*partition))
        except LostFileError:  # the new list replaces the damaged one
            return False
        if previous is None:
            return False
        if table is None:
            return bool(previous.component["rows"])
        return previous.topic_id == table.topic_id and previous.progress > table.progress

    def _copy_views(self, snapshot: Snapshot) -> None:
        files = [file for name, file in snapshot.files.items() if name not in self._copied_names]
        problem = "the backup has the tables, but no snapshot"
        if not all(self._storage.owns(file.name) for file in files):
            raise StorageError(f"{problem}: some files of views are not in {self._storage} yet", hint="let workers run")
        try:
            self._copy_files(files)
        except LostFileError as error:
            raise LostFileError(f"{problem}: {error.message}", hint=LOST_HINT) from None

    def _copy_files(self, files: Sequence[StoredFile]) -> dict[str, StoredFile]:
        """Copy the files of which the backup has no intact copy, and return them by their paths there."""
        checker = FileChecker()

        def is_intact(copy: StoredFile) -> bool:
            return copy.name in self._earlier_paths and not checker.find_problem(copy)

        copies = {locate_copy(file, self._storage, self._target): file for file in files}
        with ThreadPoolExecutor(CONCURRENT_COPIES, "fluvial-verify") as pool:
            verdicts = dict(zip(copies, pool.map(is_intact, copies), strict=True))
        new_files = {copy.name: file for copy, file in copies.items() if not verdicts[copy]}
        copy_files(new_files, self._target)
        self._copied_names.update(file.name for file in files)
        return new_files

    def _remove_unwanted_files(self, snapshot: Snapshot, erasure_number: int) -> None:
        """Remove the snapshots from before an erasure, the lists of dropped tables, and then all files that nothing needs."""
        erased_ids = self._folder.list_before_erasure(erasure_number) - {snapshot.summary.id}
        self.unerased_snapshots = self._delete_snapshots(erased_ids)
        self.erased_snapshots = len(erased_ids) - len(self.unerased_snapshots)
        if self.erased_snapshots:
            self.has_unerased_versions = self._folder.is_versioned(snapshot.summary.id)
        with self._noting_refusal():
            self._folder.delete_fragments()
        for name in snapshot.deployment.rebuilds:
            if name.startswith(TABLE_PREFIX) and snapshot.deployment.is_removed(name):
                with self._noting_refusal():
                    drop_lists(self._target, name.removeprefix(TABLE_PREFIX))
        for name, count in {table.name: table.partitions for table in snapshot.tables.values()}.items():
            if self.summary is not None and 0 < count == snapshot.deployment.division.tasks:
                with self._noting_refusal():
                    drop_lists(self._target, name, first_partition=count)  # a resize may have left fewer tasks
        # A concurrent run has begun its snapshot before it has copied any of these.
        paths = self._list_paths()
        for snapshot_id in self._folder.list_ids():
            paths.difference_update(file.name for file in self._folder.read_files(snapshot_id))
        for path in sorted(paths - select_listed(self._target, paths)):
            with self._noting_refusal():
                self._target.delete(path)

    def _delete_snapshots(self, snapshot_ids: Set[str]) -> list[str]:
        """Delete snapshots, and return the ids of those that must stay. These keep their files."""
        remaining_ids = sorted(snapshot_ids)
        for snapshot_id in sorted(snapshot_ids):
            with self._noting_refusal():
                self._folder.delete([snapshot_id])
                remaining_ids.remove(snapshot_id)
        return remaining_ids

    @contextmanager
    def _noting_refusal(self) -> Iterator[None]:
        try:
            yield
        except DeletionRefusedError as error:
            self.refusal = self.refusal or error.message

    def _list_paths(self) -> set[str]:
        target = self._target
        paths = (path for folder in ("tables", "state") for path in target.list_sizes(f"{target.root}/{folder}"))
        return {path for path in paths if "/partition=" in path}.union(target.list_sizes(target.views_folder))

    def _claim_folder(self) -> None:
        """Mark the folder as a backup of this deployment, and refuse one that belongs to another.

        After a disaster, the scheduled backup of a new, empty deployment must not replace the only copy.
        """
        target = self._target
        is_empty = not target.has_marker() and not target.list_table_folders()
        lineage = read_lineage(self._storage)
        if not is_empty and not (is_backup(target) and continues(self._storage, target)):
            hint = "choose an empty folder"
            if len(lineage) == 1 and is_backup(target):
                hint += f". If this deployment replaces that one, first let `fluvial storage restore {target}` finish"
            raise StorageError(f"{target} has tables, and is not a backup of this deployment", hint=hint)
        write = target.overwrite if is_empty else target.put
        write(f"{target.root}/{SOURCE_FILE}", self._storage.root.encode())
        write_lineage(target, lineage)
        with self._noting_refusal():
            end_legacy_backup(target)
        target.mark()

    def _record(self, summary: SnapshotSummary) -> None:
        with Housekeeping(log, "`fluvial doctor` and the metrics will not show this backup").attempt():
            record_backup(self._settings, LastBackup(summary.id, summary.complete_through_ms or summary.taken_ms))


def _require_complete(partitions: Sequence[CopiedPartition], summary: SnapshotSummary) -> None:
    if outdated_tables := sorted({one.partition.name for one in partitions if one.is_outdated}):
        raise StorageError(
            f"the backup is incomplete: it lacks the current rows of {', '.join(outdated_tables)}",
            hint="see the lines above. If workers are behind, check their log and the storage's free space, "
            "let them catch up, and repeat the backup",
        )
    if summary.unsaved_views:
        raise StorageError(
            f"the backup is incomplete: it lacks the current rows of {summary.describe_unsaved_views()}",
            hint="run `fluvial apply`, with --rebuild VIEW if a file is lost, and repeat the backup",
        )
    components = [one.table.component for one in partitions if one.table is not None]
    if unlisted_views := sorted({view for component in components for view in component.get(UNLISTED_VIEWS, ())}):
        raise StorageError(
            f"the backup has all tables, but lacks the frozen totals of {', '.join(unlisted_views)}",
            hint="these views are behind: let them catch up, or rebuild or drop them, and repeat the backup",
        )
