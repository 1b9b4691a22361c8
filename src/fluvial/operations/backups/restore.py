"""Finds out what a deployment has lost, and where the newest copy of it is. `fluvial storage restore` uses it.

A `Survey` collects "candidates" for each partition of a table: its present checkpoint, the table lists in the storage and in the
backup, and the snapshots. It chooses the best intact ones that bring back no erased id, and repairs no more than it must. A
storage is "outdated" if it was set back.

Files never change, so a lost one is simply copied back if a backup has it. Otherwise its table becomes a `RestoredTable`, which
`fluvial apply` rebuilds like an edited one: the present rows stay until the seeds with the restored ones are recorded.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.publisher import open_publisher
from fluvial.deployment.snapshots.capture import load_checkpoints, read_erasure_number
from fluvial.deployment.snapshots.erasures import read_cassandra_erasure, read_folder_erasure
from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.deployment.snapshots.kept_erasures import ErasureChain, KeptErasure, KeptErasureFolder, KeptErasureTopic
from fluvial.deployment.snapshots.model import (
    RestoredTable,
    Snapshot,
    TablePartitionId,
    choose_tables,
    group_by_table,
    list_stored_files,
)
from fluvial.errors import LostFileError, OutdatedStorageError, StorageError
from fluvial.operations.backups.backup import copy_files, locate_copy
from fluvial.operations.backups.checking import FileChecker
from fluvial.operations.backups.erasure_history import ErasureHistory
from fluvial.operations.backups.lineage import (
    LineageEntry,
    continues,
    find_entry,
    find_last_snapshot_ms,
    is_backup,
    read_lineage,
    write_lineage,
)
from fluvial.operations.backups.undone_writes import WriteHistory
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import open_checkpoints, open_storage
from fluvial.stream_apps.checkpoints.set_back import find_set_back_topics
from fluvial.stream_apps.checkpoints.snapshots import StoredFile
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.table_lists import (
    TABLE_PREFIX,
    ListedTable,
    find_newest_list,
    format_version,
    read_list,
    rewrite_list,
)
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.saved.folder import SavedRows, SavedView, ViewFolder, retry_if_replaced
from fluvial.stream_apps.views.saved.saving import compact_rows
from fluvial.stream_apps.views.tables.history import TableHistory

log = logging.getLogger(__name__)

_PRESENT = "its present state"


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A state of a partition. It ``is_foreign`` if another deployment has stored it, such as one whose Kafka is lost.

    ``origin`` tells the user where it is. A deployment that was restored from another has a greater ``since_ms``. ``revived_ms``
    has the times of the writes in this state that were undone later.
    """

    table: ListedTable
    origin: str
    erasure_number: int
    is_foreign: bool = False
    schema: Mapping[str, Any] | None = None
    since_ms: int = 0
    revived_ms: Sequence[int] = ()

    @property
    def layout(self) -> tuple[object, ...]:
        """Partitions only form a table if they agree in this."""
        table = self.table
        return table.topic_id, table.partitions, table.component["fingerprint"], table.description.get("record key")


def open_own_storage(settings: Settings) -> FileStorage:
    """Return the folder of the deployment, also if Kafka has none of its topics. Blocking."""
    if storage := open_storage(settings, KafkaAdmin.connect(settings.kafka)):
        return storage
    raise StorageError(
        "storage.url is not set, so tables and frozen rows have neither snapshots nor backups",
        hint="set it for all services and commands; workers then move the files there",
    )


class Survey:
    """What is left of a deployment, in Kafka, in its storage and in a backup. Blocking; methods raise `FluvialError`.

    Attributes:
        replaces_storage: whether ``storage.url`` is lost or outdated, and becomes the current storage.
        is_storage_lost: whether ``storage.url`` lacks the folder that the deployment has used.
        present: the states from which workers would continue.
    """

    def __init__(self, settings: Settings, catalog: Catalog, backup: FileStorage | None) -> None:
        self._settings = settings
        self._catalog = catalog
        self._backup = backup
        self._checker = FileChecker()
        self._begun_ms = settings.clients.now_ms()
        self.storage = open_own_storage(settings)
        topic = settings.kafka.topic(checkpoint_topic(settings.worker.group))
        self._store = open_checkpoints(settings) if read_logs(settings, [topic]) else None
        self.replaces_storage = self._find_storage_error() is not None
        self.is_storage_lost = self.replaces_storage and not self.storage.was_marked
        self._folders = self._list_folders()
        self._lineages = {folder: read_lineage(folder) for folder in self._folders}
        # Lists before checkpoints, so that running workers cannot make a list look newer.
        self._listed = [candidate for folder in self._folders for candidate in self._read_lists(folder)]
        self.deployment = read_deployment(settings)
        self.writes = WriteHistory(settings, self.storage, self.deployment)
        self._checkpoints = load_checkpoints(settings, self._store, self.deployment) if self._store else []
        self.present = choose_tables(self._checkpoints, self.deployment)
        tables = catalog.with_division(self.deployment.division).tables.values()
        self.logs = read_logs(
            settings, list(dict.fromkeys(topic for one in tables for topic in (one.topic, one.task_topic)))
        )

    @property
    def has_lost_checkpoints(self) -> bool:
        """Whether the checkpoint topic is missing, or a table is only left in its lists."""
        return self._store is None or any(checkpoint.source == "list" for checkpoint in self._checkpoints)

    @cached_property
    def erasure_number(self) -> int:
        """The number of the last erasure that any system knows."""
        numbers = [self._kafka_erasure, read_cassandra_erasure(self._settings), *self._folder_erasures.values()]
        return max(numbers + [snapshot.summary.erasure_number for _, snapshot in self.snapshots])

    @property
    def has_last_erasure_in_kafka(self) -> bool:
        """Whether Kafka has been neither lost nor set back since the last erasure."""
        return self._kafka_erasure == self.erasure_number

    @cached_property
    def erasures(self) -> ErasureHistory:
        """What is known of the erasures that snapshots have outlasted."""
        origin_logs = {name: self.logs.get(table.topic, Log()) for name, table in self._catalog.tables.items()}
        chain = ErasureChain(self._kept_erasures, self.erasure_number)
        numbers_in_kafka = {record.number for record in self._kept_erasures_in_kafka}
        return ErasureHistory(chain, self.deployment, origin_logs, self.has_last_erasure_in_kafka, numbers_in_kafka)

    def can_repeat_erasures_from_kafka(self, snapshot: Snapshot) -> bool:
        """Return whether the later erasures have written their marks for its tables into the present Kafka."""
        tables = group_by_table(snapshot.tables.values()).values()
        is_missed = any(self.erasures.has_missed(own, snapshot.summary.erasure_number) for own in tables)
        return self.has_last_erasure_in_kafka and not is_missed

    @cached_property
    def _kept_erasures(self) -> list[KeptErasure]:
        in_folders = (record for storage in self._folders for record in KeptErasureFolder(storage).read())
        return [*self._kept_erasures_in_kafka, *in_folders]

    @cached_property
    def _kept_erasures_in_kafka(self) -> list[KeptErasure]:
        return KeptErasureTopic(self._settings.kafka, self._store.topic).read() if self._store else []

    @cached_property
    def _kafka_erasure(self) -> int:
        return read_erasure_number(self._settings, self._store) if self._store else 0

    @cached_property
    def _folder_erasures(self) -> dict[FileStorage, int]:
        """The last erasure that the lists of each folder have had. A backup without snapshots has no known age."""
        numbers = {}
        for storage in self._folders:
            of_snapshots = [summary.erasure_number for summary in SnapshotFolder(storage).list_summaries()]
            oldest = min(of_snapshots, default=0)
            newest = max(of_snapshots, default=0)
            # Unless earlier snapshots were kept on purpose, a deletion has failed, and old lists may be left too.
            are_kept = ErasureChain(self._kept_erasures, newest).first_number <= oldest
            numbers[storage] = read_folder_erasure(storage) or (newest if are_kept else oldest)
        return numbers

    @property
    def is_backup_before_erasure(self) -> bool:
        """Whether the backup may have an id that was erased since."""
        backup = self._backup
        return backup is not None and self._folder_erasures.get(backup, self.erasure_number) < self.erasure_number

    def list_set_back_topics(self) -> list[str]:
        """Return the topics of the tables whose newest rows only the storage has, because Kafka was set back."""
        return find_set_back_topics(self._settings, self.storage, self.deployment)

    def list_unrestored_drops(self) -> list[str]:
        """Return the dropped tables that are declared again, and stay empty. No mark in their topics repeats an erasure."""
        names = [name for name in self._catalog.tables if self.deployment.is_removed(TABLE_PREFIX + name)]
        if self._backup is None or not names:
            return names
        candidates = [*self._snapshot_candidates, *self._listed]
        unerased_names = {one.table.name for one in candidates if self._find_erasure_obstacle(one)}
        return [name for name in names if name in unerased_names]

    def list_undeclared_tables(self) -> list[str]:
        """Return the stored tables that cannot be restored, because they are not declared."""
        return sorted({candidate.table.name for candidate in self._listed} - self._catalog.tables.keys())

    @cached_property
    def replacements(self) -> dict[str, StoredFile]:
        """The intact copies that the backup has of lost files, by the paths of these."""
        if self._backup is None:
            return {}
        components = (one for checkpoint in self._checkpoints for one in checkpoint.state["components"].values())
        files = (file for component in components for file in list_stored_files(component))
        lost_files = [file for file in files if self.storage.owns(file.name) and self._is_lost(file)]
        copies = {file.name: locate_copy(file, self.storage, self._backup) for file in lost_files}
        return {path: copy for path, copy in copies.items() if not self._is_lost(copy)}

    def list_damaged_steps(self) -> list[str]:
        """Return the declared views and tables (``table:NAME``) that lack files even after the `replacements`."""
        declared = {*self._catalog.results, *(TABLE_PREFIX + name for name in self._catalog.tables)}
        names = {
            name
            for checkpoint in self._checkpoints
            for name, component in checkpoint.state["components"].items()
            if name in declared and component["generation"] >= self.deployment.generation(name)
            if not self._is_intact(component)
        }
        return sorted(names)

    def choose_tables(self) -> dict[str, RestoredTable]:
        """Return the tables of which a better state exists than the present one."""
        if not self._listed and not self.present and (others := self.storage.list_other_deployments()):
            # They may be of other clusters, so only the user can choose.
            raise StorageError(
                "this deployment has stored nothing",
                hint=f"name a backup, or the folder of the lost deployment: {', '.join(map(str, others))}",
            )
        present = group_by_table(self.present.values())
        names = [name for name in self._catalog.tables if name not in self.list_unrestored_drops()]
        return {name: table for name in names if (table := self._choose_table(name, present.get(name, [])))}

    def record_lineage(self) -> None:
        """Let the backups of the lost deployment accept this one. Call it when the restore has finished."""
        storage = open_own_storage(self._settings)  # a new checkpoint topic has a new folder
        if len(read_lineage(storage)) > 1:
            return
        sources = {folder: lineage for folder, lineage in self._lineages.items() if folder is not self.storage}
        lineage = max(sources.values(), key=lambda one: one[-1].since_ms, default=[LineageEntry(storage.root)])
        if lineage[-1].root != storage.root:
            since_ms = max([lineage[-1].since_ms + 1, *map(find_last_snapshot_ms, sources)])
            # No backup is newer than the folder of its deployment.
            if any(own == lineage and not is_backup(folder) for folder, own in sources.items()):
                since_ms = max(since_ms, self._begun_ms)
            lineage = [*lineage, LineageEntry(storage.root, since_ms)]
        write_lineage(storage, lineage)

    def repair_storage(self) -> list[str]:
        """Copy the `replacements`, and write lost lists again. Return the folders of these lists."""
        copy_files(self.replacements, self.storage)
        if self.is_storage_lost:
            self.storage.mark()
        asyncio.run(self._register_storage())
        damaged_folders = FileChecker().find_damaged_lists(self.storage)
        repaired_folders = []
        for partition, table in self.present.items():
            folder = self.storage.table_folder(*partition)
            path, version = find_newest_list(self.storage, folder)
            if (folder in damaged_folders or not path) and table.is_in_folder(folder):
                intact_list = replace(table, version=version or format_version(0, 0, 0))
                # If only its recent rows are damaged, it may be newer than the checkpoint.
                with suppress(LostFileError):
                    intact_list = read_list(self.storage, folder) or intact_list
                if self._is_intact(intact_list.component):
                    rewrite_list(self.storage, intact_list)
                    repaired_folders.append(folder)
        return repaired_folders

    @cached_property
    def unerased_views(self) -> list[str]:
        """The views whose saved rows were set back to before an erasure that Kafka cannot repeat."""
        if self._folder_erasures.get(self.storage, self.erasure_number) >= self.erasure_number:
            return []
        saved_rows = filter(None, (ViewFolder(self.storage, view.name).saved for view in self._catalog.views))
        own_rows = [rows for rows in saved_rows if rows.origin == self.storage.root]
        older_rows = [rows for rows in own_rows if rows.saved_ms < self.erasure_number]
        return [rows.layout.name for rows in older_rows if not self._has_erasure_in_log(rows)]

    def select_intact_rows(self, views: Mapping[str, SavedView]) -> dict[str, SavedView]:
        """Return the saved rows of a snapshot that have all their files."""
        intact_views = {name: view for name, view in views.items() if not any(map(self._is_lost, view.files))}
        for name in sorted(views.keys() - intact_views.keys()):
            log.warning("the snapshot has lost a file with rows of %s, so its frozen rows do not return", name)
        return intact_views

    def restore_saved_rows(self, tables: Mapping[str, RestoredTable]) -> list[str]:
        """Copy the saved rows of views that a snapshot or another folder has in a better form. Return these views."""
        storage = open_own_storage(self._settings)  # a new checkpoint topic has a new folder
        restored_views = {view.name for view in self._catalog.views if view.tables.keys() & tables.keys()}

        def restore(view: str) -> bool:
            folder = ViewFolder(storage, view)
            copies = (one for one in self._list_saved_copies(view, tables) if not any(map(self._is_lost, one.files)))
            copy = next(copies, None)
            is_unerased = view in self.unerased_views
            if copy is None and is_unerased:
                folder.drop()
                return True
            if copy is None or not (is_unerased or needs_copy(folder, copy.rows, restored_views)):
                return False
            folder.copy_from(copy)
            if self.erasure_number:  # the deletions in the result topic must also leave the files
                compact_rows(self._settings, storage, view)
            return True

        return [view.name for view in self._catalog.views if retry_if_replaced(partial(restore, view.name))]

    def _list_saved_copies(self, view: str, tables: Mapping[str, RestoredTable]) -> list[SavedView]:
        """Return the copies of a view's saved rows, the best first.

        Those of this deployment may be of workers that have started before its restore.
        """
        erasure_numbers = {
            snapshot.saved_views[view]: snapshot.summary.erasure_number
            for _, snapshot in self.snapshots
            if view in snapshot.saved_views
        }
        for storage, number in self._folder_erasures.items():
            if storage is not self.storage and (folder := ViewFolder(storage, view)).saved and not folder.is_optional:
                erasure_numbers[SavedView(folder.saved, storage)] = number
        copies = [
            copy
            for copy, number in erasure_numbers.items()
            if number >= self.erasure_number or self._has_erasure_in_log(copy.rows)
        ]
        partitions = [partition for table in tables.values() for partition in table.partitions]
        is_log_lost = any(partition.topic_id != self._find_log(partition).topic_id for partition in partitions)

        def rank(copy: SavedView) -> tuple[bool, int]:
            return is_log_lost and self._folders[copy.storage], copy.rows.saved_ms

        return sorted(copies, key=rank, reverse=True)

    def _has_erasure_in_log(self, rows: SavedRows) -> bool:
        """Return whether the result topic of a view has all later changes of its saved rows."""
        topic = self._settings.kafka.topic(f"fluvial.{rows.layout.name}")
        topic_log = read_logs(self._settings, [topic]).get(topic, Log())
        has_gap = any(offset < first for offset, first in zip(rows.next_offsets, topic_log.first_offsets, strict=False))
        return rows.topic_id == topic_log.topic_id and not has_gap and self.has_last_erasure_in_kafka

    async def _register_storage(self) -> None:
        async with open_publisher(self._settings.kafka) as publisher:
            store = open_checkpoints(self._settings)
            if self.replaces_storage:
                await store.adopt_storage(publisher)
            await store.register_storage(publisher)

    def _find_storage_error(self) -> StorageError | None:
        has_marker = self.storage.has_marker()
        try:
            if self._store is not None:
                self._store.check_storage()
        except StorageError as error:
            if has_marker and not isinstance(error, OutdatedStorageError):
                raise
            return error
        return None

    # --- candidates

    def _list_folders(self) -> dict[FileStorage, bool]:
        """Return where tables may be, and whether each folder is of another deployment."""
        folders = {self.storage: False} if self.storage.was_marked else {}
        backup = self._backup
        if backup is None or str(backup) == str(self.storage):
            return folders
        backup.has_marker()  # refuses the layout of a newer release
        if not backup.list_table_folders():
            raise StorageError(
                f"{backup} has no tables",
                hint="name a folder of `fluvial storage backup`, or that of a previous deployment; both contain `tables`",
            )
        # If only Kafka is lost, the folder that the backup was copied from is newer, and so are those restored from it.
        others = (one for one in self.storage.list_other_deployments() if str(one) != str(backup))
        folders |= {one: True for one in others if continues(one, backup) and one.has_marker()}
        return folders | {backup: not is_backup(backup) or read_lineage(backup)[-1].root != self.storage.root}

    def _read_lists(self, storage: FileStorage) -> Iterator[_Candidate]:
        for folder in storage.list_table_folders():
            try:
                if table := read_list(storage, folder):
                    candidate = _Candidate(table, str(storage), self._folder_erasures[storage], self._folders[storage])
                    yield replace(candidate, since_ms=self._lineages[storage][-1].since_ms)
            except LostFileError as error:
                log.warning("%s", error.message)

    @cached_property
    def snapshots(self) -> list[tuple[FileStorage, Snapshot]]:
        """The readable snapshots in the storage, the backup, and the folder that it was copied from."""
        snapshots = []
        for storage in self._folders:
            folder = SnapshotFolder(storage)
            for summary in folder.list_summaries():
                try:
                    snapshots.append((storage, folder.read(summary.id)))
                except LostFileError as error:
                    log.warning("%s", error.message)
        return snapshots

    @cached_property
    def _snapshot_candidates(self) -> list[_Candidate]:
        candidates = []
        for storage, snapshot in self.snapshots:
            origin = f"snapshot {snapshot.summary.id} in {storage}"
            author = find_entry(self._lineages[storage], snapshot.summary.taken_ms)
            candidates += [
                _Candidate(
                    table,
                    origin,
                    snapshot.summary.erasure_number,
                    self._folders[storage] or (storage is self._backup and author.root != self.storage.root),
                    snapshot.schemas.get(table.name),
                    author.since_ms,
                    self.writes.list_revived_ms(snapshot, table.name),
                )
                for table in snapshot.tables.values()
            ]
        return candidates

    # --- the choice

    def _choose_table(self, name: str, present: Sequence[ListedTable]) -> RestoredTable | None:
        candidates = [_Candidate(table, _PRESENT, self._find_present_erasure(table)) for table in present]
        candidates += [one for one in self._snapshot_candidates if one.table.name == name]
        candidates += [self._note_revived_writes(one) for one in self._listed if one.table.name == name]
        own_ids = {one.table.topic_id for one in candidates if not one.is_foreign}
        of_lost_log = [one for one in candidates if one.table.topic_id not in own_ids]
        of_own_log = [replace(one, since_ms=0) for one in candidates if one.table.topic_id in own_ids]
        was_restored = self.deployment.table_rebuild(name).keeps_below
        has_lost_rows = any(one.table.component["history"]["periods"] for one in of_lost_log)
        if has_lost_rows and not was_restored:
            # What workers have stored since they were started too early is read again from the new log.
            chosen = self._choose_partitions(of_lost_log)
        else:
            chosen = self._choose_partitions(of_own_log) or self._choose_partitions(of_lost_log)
        if not chosen and (of_lost_log or (candidates and not present)):
            problem = next(filter(None, self._checker.problems.values()), "a list is missing or damaged")
            raise LostFileError(f"no copy of table {name} is intact: {problem}", hint="name another backup")
        self._require_erased(chosen)
        others = [one for one in chosen if one.origin != _PRESENT]
        if not others:
            return None
        return RestoredTable(
            origin=" and ".join(dict.fromkeys(one.origin for one in others)),
            partitions=[one.table for one in chosen],
            schema=others[0].schema if len(others) == len(chosen) else None,
            is_log_truncated=any(self._is_ahead_of_checkpoint(one) for one in others),
            is_before_erasure=any(one.erasure_number < self.erasure_number for one in chosen),
            erasures={
                one.table.partition: self.erasures.list_marks([one.table], one.erasure_number)
                for one in filter(self._may_revive_id, chosen)
            },
            revived_ms=sorted({time_ms for one in chosen for time_ms in one.revived_ms}),
        )

    def _note_revived_writes(self, listed: _Candidate) -> _Candidate:
        """Add the undone writes to a candidate from a backup's lists, which are those of its newest snapshot."""
        snapshots = [snapshot for storage, snapshot in self.snapshots if storage is self._backup]
        if not snapshots or listed.origin != str(self._backup):
            return listed
        return replace(listed, revived_ms=self.writes.list_revived_ms(snapshots[-1], listed.table.name))

    def _find_present_erasure(self, table: ListedTable) -> int:
        """Return the erasure number of a present partition.

        A checkpoint has had the erasures of the lists, unless these are further, and are chosen instead.
        """
        of_lists = self._folder_erasures.get(self.storage, 0)
        has_checkpoint = TablePartitionId(table.name, table.partition) in self._checkpointed
        return max(self._kafka_erasure, of_lists) if has_checkpoint else of_lists

    def _require_erased(self, chosen: Sequence[_Candidate]) -> None:
        for candidate in filter(self._may_revive_id, chosen):
            # The present state may have had the erasure after all, and then later events of the ids.
            if candidate.origin != _PRESENT and not self._find_erasure_obstacle(candidate):
                continue
            erased_at = iso_from_ms(self.erasure_number // 1_000 * 1_000)
            raise StorageError(
                f"nothing was restored: table {candidate.table.name} in {candidate.origin} is older than the erasure of "
                f"{erased_at}, which Kafka cannot repeat",
                hint="name a later backup. Without one, see docs/reference/operations.md#backups-and-erasures",
            )

    def _find_erasure_obstacle(self, candidate: _Candidate) -> str:
        return self.erasures.find_obstacle([candidate.table], candidate.erasure_number)

    def _may_revive_id(self, candidate: _Candidate) -> bool:
        """Return whether it has rows from before an erasure, and will not meet the mark of that in the log."""
        table = candidate.table
        first_times = [period["first_ms"] or 0 for period in table.component["history"]["periods"]]
        has_older_rows = min(first_times, default=self.erasure_number) < self.erasure_number
        if candidate.erasure_number >= self.erasure_number or not has_older_rows:
            return False
        if not self._has_later_records(table) or self.erasures.has_missed([table], candidate.erasure_number):
            return True
        generation, _ = table.progress
        has_lost_log_since = self.deployment.table_rebuild(table.name).keeps_below > generation
        return has_lost_log_since or not self.has_last_erasure_in_kafka

    def _has_later_records(self, table: ListedTable) -> bool:
        """Return whether its task topic or its own topic continues a partition. Both have the marks of erasures."""
        origin_log = self.logs.get(self._catalog.tables[table.name].topic, Log())
        _, next_offset = table.progress
        for topic_log in (self._find_log(table), origin_log):
            if table.topic_id == topic_log.topic_id and next_offset >= topic_log.first_offsets[table.partition]:
                return True
        history = TableHistory.from_json(table.component["history"])
        is_same_origin = bool(history.origin_offsets) and history.origin_id == origin_log.topic_id
        return is_same_origin and not origin_log.has_deleted(history.origin_offsets)

    def _choose_partitions(self, candidates: Sequence[_Candidate]) -> list[_Candidate]:
        """Return the best intact state of each partition; nothing if one that may have rows has none."""
        by_layout = defaultdict(list)
        for candidate in sorted(candidates, key=self._rank, reverse=True):
            by_layout[candidate.layout].append(candidate)
        for fitting in by_layout.values():
            chosen: dict[int, _Candidate] = {}
            for candidate in fitting:
                if candidate.table.partition not in chosen and self._is_intact(candidate.table.component):
                    chosen[candidate.table.partition] = candidate
            absent_numbers = set(range(fitting[0].table.partitions)) - chosen.keys()
            if chosen and not any(self._may_have_rows(fitting[0], number) for number in absent_numbers):
                return list(chosen.values())
        return []

    def _may_have_rows(self, sibling: _Candidate, number: int) -> bool:
        """Return whether a partition without a state may have had rows that the log does not have."""
        table = sibling.table
        topic_log = self._find_log(table)
        is_whole_log = table.topic_id == topic_log.topic_id and not any(topic_log.first_offsets[number : number + 1])
        if is_whole_log and not self.deployment.table_rebuild(table.name).differs_from_log:
            return False
        if not sibling.is_foreign and (present := self.present.get(TablePartitionId(table.name, number))):
            return bool(present.component["history"]["periods"])
        folders = [storage for storage, is_foreign in self._folders.items() if is_foreign == sibling.is_foreign]
        return any(storage.list_sizes(storage.table_folder(table.name, number)) for storage in folders)

    def _rank(self, candidate: _Candidate) -> tuple[int, ...]:
        """Return a greater value for a better state. Fewer missing records count more than a later offset.

        A worker that was started without the storage has a later offset, but lacks more records.
        """
        table = candidate.table
        generation, next_offset = table.progress
        topic_log = self._find_log(table)
        first_offsets = dict(enumerate(topic_log.first_offsets)) if topic_log.topic_id == table.topic_id else {}
        deleted_records = max(first_offsets.get(table.partition, 0) - next_offset, 0)
        missing_records = table.component["history"]["missing_records"] + deleted_records
        return candidate.since_ms, generation, -missing_records, -len(candidate.revived_ms), next_offset

    def _find_log(self, table: ListedTable) -> Log:
        topic = self.deployment.division.name_task_topic(self._catalog.tables[table.name].topic)
        return self.logs.get(topic, Log())

    def _is_ahead_of_checkpoint(self, candidate: _Candidate) -> bool:
        table = candidate.table
        checkpointed = self._checkpointed.get(TablePartitionId(table.name, table.partition))
        return not candidate.is_foreign and checkpointed is not None and table.progress > checkpointed.progress

    @cached_property
    def _checkpointed(self) -> dict[TablePartitionId, ListedTable]:
        return choose_tables((one for one in self._checkpoints if one.source != "list"), self.deployment)

    def _is_intact(self, component: Mapping[str, Any]) -> bool:
        return self.has_files(list_stored_files(component))

    def has_files(self, files: Iterable[StoredFile]) -> bool:
        """Return whether all these files are intact after the `replacements`."""
        return all(file.name in self.replacements or not self._is_lost(file) for file in files)

    def _is_lost(self, file: StoredFile) -> bool:
        is_in_lost_folder = self.is_storage_lost and self.storage.owns(file.name)
        return is_in_lost_folder or bool(self._checker.find_problem(file))


def needs_copy(folder: ViewFolder, copy: SavedRows, restored_views: Collection[str]) -> bool:
    """Return whether the saved rows of a view are missing, damaged or older. The tables of ``restored_views`` return too."""
    if not folder.version or folder.damage or folder.find_lost_files():
        return True
    is_restored = copy.layout.name in restored_views
    if folder.saved is None:  # the view was dropped
        return is_restored
    # Workers that start before the restore of a lost deployment save rows that are newer, but incomplete.
    is_incomplete = is_restored and folder.saved.origin != copy.origin
    return is_incomplete or folder.saved.saved_ms < copy.saved_ms
