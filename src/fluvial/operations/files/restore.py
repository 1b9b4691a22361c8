"""Restores tables from a backup, and changes no more than it must.

Files never change, so a lost one is simply copied back if the backup has it. Otherwise its partition is *set back*: it gets the
backup's list, and leaves the checkpoint. That is the state after a loss of checkpoints, which workers and `fluvial apply` handle.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from fluvial.errors import LostFileError, OutdatedStorageError, StorageError
from fluvial.operations.files.backup import copy_files, name_copy, replace_lists, require_storage
from fluvial.operations.files.checking import FileChecker, list_files
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.storage.log.bounds import Log, read_logs
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.segments import replace_segments
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage, locate_partition
from fluvial.stream_apps.checkpoints.table_lists import (
    TABLE_PREFIX,
    ListedTable,
    find_newest_list,
    format_version,
    list_tables_of,
    read_list,
    rewrite_list,
    select_tables,
)
from fluvial.stream_apps.shared_state import attach_sources
from fluvial.transport.admin import KafkaAdmin
from fluvial.transport.deployment import read_deployment
from fluvial.transport.publisher import Publisher


@dataclass(frozen=True, slots=True)
class PartitionRestore:
    """What happens to a partition of a table.

    Attributes:
        table: as the backup has it.
        files: those of the backup that are copied.
        lost_offsets: how many follow the backup, and are no longer in the log.
    """

    table: ListedTable
    files: Sequence[StoredFile]
    is_set_back: bool = False
    lost_offsets: int = 0


class Restore:
    """Blocking. All methods raise `FluvialError`.

    Attributes:
        is_storage_lost: whether ``storage.url`` lacks the folder that the deployment has used.
        is_storage_outdated: whether it has an earlier copy of that folder.
        undeclared_tables: those of the backup that `plan` has left out.
    """

    def __init__(self, settings: Settings, catalog: Catalog, backup: FileStorage) -> None:
        self._settings = settings
        self._catalog = catalog
        self._backup = backup
        self._store = open_checkpoints(settings)
        self.storage = require_storage(self._store)
        self._checker = FileChecker()
        self.undeclared_tables: set[str] = set()
        self.is_storage_lost = not self.storage.has_marker() and self._has_other_storage()
        self.is_storage_outdated = self.storage.was_marked and self._has_outdated_storage()

    def plan(self) -> list[PartitionRestore]:
        """Check the present files, and return the partitions that need the backup. It changes nothing."""
        self._backup.has_marker()  # refuses the layout of a newer release
        tables = list(filter(None, (read_list(self._backup, folder) for folder in self._backup.list_table_folders())))
        # A storage that was set back is a backup of that time, even if it had no tables yet.
        is_own_folder = str(self._backup) == str(self.storage)
        if not tables and not (is_own_folder and self.is_storage_outdated):
            raise StorageError(
                f"{self._backup} has no tables",
                hint="name a folder of `fluvial storage backup`, or that of a former deployment; both contain `tables`",
            )
        if is_own_folder and not self.storage.was_marked:
            raise StorageError(f"{self._backup} is the deployment's own folder", hint="name a backup")
        declared = self._catalog.tables
        self.undeclared_tables = {table.name for table in tables} - declared.keys()
        tables = [replace(table, topic=declared[table.name].topic) for table in tables if table.name in declared]
        logs = read_logs(self._settings, sorted({table.topic for table in tables}))
        restores = [self._plan_partition(table, logs.get(table.topic, Log())) for table in tables]
        return [restore for restore in restores if restore.files or restore.is_set_back]

    def run(self, restores: Sequence[PartitionRestore]) -> list[str]:
        """Restore partitions; it can be repeated. Return the views and tables that still lack files."""
        set_back_tables = [restore.table for restore in restores if restore.is_set_back]
        if set_back_tables or self.is_storage_lost or self.is_storage_outdated:
            self._require_stopped_workers()
        # All files first: a damaged backup must not cost a checkpoint.
        for restore in restores:
            folder = self.storage.table_folder(restore.table.name, restore.table.partition)
            copy_files(restore.files, self.storage, folder)
            self._checker.problems |= {name_copy(file, folder): "" for file in restore.files}
        if self.is_storage_lost:
            self.storage.mark()
        if self.is_storage_lost or self.is_storage_outdated:
            asyncio.run(self._adopt_storage())
        deployment = read_deployment(self._settings)
        version = format_version(0, 0, time.time_ns())  # below that of any checkpoint
        for table in set_back_tables:
            component = {**table.component, "generation": deployment.generation(TABLE_PREFIX + table.name)}
            replace_lists(self.storage, replace(table, version=version, component=component))
        asyncio.run(self._remove_from_checkpoints(set_back_tables))
        return sorted({lost.owner for lost in self._checker.find_lost_files(self._settings, self._store)})

    def repair_lists(self) -> list[str]:
        """Write damaged lists again, and return their folders. That needs no backup, and sets no table back."""
        repaired_folders = []
        for folder in FileChecker().find_damaged_lists(self.storage):
            try:
                table = read_list(self.storage, folder)
            except LostFileError:
                table = self._list_from_checkpoint(folder)
            if table is not None:
                rewrite_list(self.storage, table)
                repaired_folders.append(folder)
        return repaired_folders

    def _list_from_checkpoint(self, folder: str) -> ListedTable | None:
        _, partition = locate_partition(folder)
        _, version = find_newest_list(self.storage, folder)
        for name, declared in self._catalog.tables.items():
            if self.storage.table_folder(name, partition) != folder:
                continue
            place = StateId(declared.topic, partition, self._settings.worker.generation)
            snapshot = self._store.load([place]).get(place, {"components": {}})
            tables = {**snapshot, "components": replace_segments(select_tables(snapshot["components"]))}
            for table in list_tables_of(tables, declared.topic, partition, version):
                if table.name == name:
                    return table
        return None

    def _has_other_storage(self) -> bool:
        try:
            self._store.check_storage()
        except StorageError:
            return True
        return False

    def _has_outdated_storage(self) -> bool:
        try:
            self._store.refuse_outdated_storage()
        except OutdatedStorageError:
            return True
        return False

    def _plan_partition(self, table: ListedTable, log: Log) -> PartitionRestore:
        folder = self.storage.table_folder(table.name, table.partition)
        copies = {name_copy(file, folder): file for file in table.files.values()}
        present_files = self._list_present_files(table)
        if present_files is not None:
            lost_names = {file.name for file in present_files if self._is_lost(file)}
            if lost_names <= copies.keys():
                return PartitionRestore(table, [copies[name] for name in sorted(lost_names)])
        next_offset = table.component["next_offset"] if table.topic_id == log.topic_id else 0
        log_start = log.first_offsets[table.partition] if table.partition < len(log.first_offsets) else 0
        files = [file for name, file in copies.items() if self._is_lost(file._replace(name=name, source=self.storage))]
        return PartitionRestore(table, files, is_set_back=True, lost_offsets=max(log_start - next_offset, 0))

    def _is_lost(self, file: StoredFile) -> bool:
        is_in_lost_folder = self.storage.owns(file.name) and not self.storage.was_marked
        return is_in_lost_folder or bool(self._checker.find_problem(file))

    def _list_present_files(self, table: ListedTable) -> list[StoredFile] | None:
        """Return the files that a partition needs now. None if it has no state that continues that of the backup."""
        snapshot = self._load(table)
        component = select_tables(snapshot.get("components", {})).get(TABLE_PREFIX + table.name)
        if component is not None:
            return list_files(component) if snapshot["topic_id"] == table.topic_id else None
        with suppress(LostFileError):
            listed = read_list(self.storage, self.storage.table_folder(table.name, table.partition))
            if listed is not None and listed.topic_id == table.topic_id:
                return list(listed.files.values())
        return None

    async def _adopt_storage(self) -> None:
        async with Publisher(self._settings.kafka) as publisher:
            await self._store.adopt_storage(publisher)

    async def _remove_from_checkpoints(self, tables: Sequence[ListedTable]) -> None:
        async with Publisher(self._settings.kafka) as publisher:
            await self._store.register_storage(publisher)
            for table in tables:
                snapshot = await asyncio.to_thread(self._load, table)
                components = dict(attach_sources(snapshot.get("components", {})))
                next_offset = min((component["next_offset"] for component in components.values()), default=0)
                if components.pop(TABLE_PREFIX + table.name, None) is None:
                    continue
                remainder = {**snapshot, "components": components}
                for _ in range(2):  # the last two checkpoints are kept
                    await self._store.write(publisher, self._locate(table), next_offset, remainder)

    def _load(self, table: ListedTable) -> Mapping[str, Any]:
        place = self._locate(table)
        return self._store.load([place]).get(place, {})

    def _locate(self, table: ListedTable) -> StateId:
        return StateId(table.topic, table.partition, self._settings.worker.generation)

    def _require_stopped_workers(self) -> None:
        group = self._settings.worker.group
        if KafkaAdmin.connect(self._settings.kafka).describe_group(group).members:
            raise StorageError(f"workers of the group {group} are running", hint="stop them, and repeat the restore")
