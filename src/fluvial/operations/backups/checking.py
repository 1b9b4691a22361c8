"""Finds missing and damaged files of checkpoints, table lists, saved rows and snapshots, by downloading and verifying them.

`fluvial storage verify`, `fluvial doctor`, backups and restores use it. All functions block.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fluvial.deployment.snapshots.folder import SnapshotFolder
from fluvial.errors import LostFileError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.checkpoints.segments import DIRECTORY, file_of
from fluvial.stream_apps.checkpoints.snapshots import StoredFile, list_segments
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX, read_list
from fluvial.stream_apps.upgrade.manifests import KAFKA_DIRECTORY
from fluvial.stream_apps.views.saved.folder import SavedView, ViewFolder, list_required_views


@dataclass(frozen=True, slots=True)
class LostFile:
    """A missing or damaged file. ``owner`` is what needs it: a view, ``table:NAME`` or a snapshot."""

    owner: str
    problem: str


def list_files(component: Mapping[str, Any]) -> list[StoredFile]:
    """Return the files of a loaded component."""
    return list(map(file_of, list_segments(component["arrays"])))


def find_needed_files(settings: Settings, store: CheckpointStore) -> Iterator[tuple[str, StoredFile]]:
    """Yield the files of the workers' checkpoints, each with its owner."""
    places = {
        stored.place
        for stored in read_all_checkpoints(settings)
        if stored.place.generation == settings.worker.generation and not stored.place.is_seed
        for newest in stored.complete()[:1]
        if any(DIRECTORY in arrays or KAFKA_DIRECTORY in arrays for arrays in newest.manifest.arrays.values())
    }
    for group in store.load_in_groups(sorted(places, key=str)):
        for snapshot in filter(None, group.values()):
            for name, component in snapshot["components"].items():
                yield from ((component.get("owner", name), file) for file in list_files(component))


class FileChecker:
    """Downloads each file once. ``problems`` says by name what is wrong with it, and is empty for an intact file."""

    def __init__(self) -> None:
        self.problems: dict[str, str] = {}

    def find_problem(self, file: StoredFile) -> str:
        """Return what is wrong with a file.

        Raises:
            StorageUnavailableError: the storage does not answer.
        """
        if file.name not in self.problems:
            try:
                file.fetch()
                self.problems[file.name] = ""
            except LostFileError as error:
                self.problems[file.name] = error.message
        return self.problems[file.name]

    def find_lost_files(self, settings: Settings, store: CheckpointStore) -> list[LostFile]:
        """Check all files of the workers' checkpoints."""
        needed_files = find_needed_files(settings, store)
        return [LostFile(owner, problem) for owner, file in needed_files if (problem := self.find_problem(file))]

    def find_damaged_lists(self, storage: FileStorage) -> dict[str, str]:
        """Check the newest list of each partition, and its recent rows. Return the problems by folder."""
        problems = {}
        for folder in storage.list_table_folders():
            try:
                table = read_list(storage, folder)
            except LostFileError as error:
                problems[folder] = error.message
                continue
            if table is not None and (file_problems := list(filter(None, map(self.find_problem, table.recent_files)))):
                problems[folder] = "; ".join(file_problems)
        return problems

    def find_lost_tables(self, storage: FileStorage) -> Iterator[LostFile]:
        """Check the files that the newest lists name. Damaged lists are left to `find_damaged_lists`."""
        for folder in storage.list_table_folders():
            with suppress(LostFileError):
                if table := read_list(storage, folder):
                    problems = map(self.find_problem, table.files.values())
                    yield from (LostFile(TABLE_PREFIX + table.name, problem) for problem in problems if problem)

    def find_lost_rows(self, storage: FileStorage) -> Iterator[LostFile]:
        """Check the saved rows of the views that need them. Those that only speed up scans are simply saved again."""
        for view in list_required_views(storage):
            folder = ViewFolder(storage, view)
            files = SavedView(folder.saved, storage).files if folder.saved else []
            problems = [folder.damage, *map(self.find_problem, files)]
            yield from (LostFile(view, problem) for problem in problems if problem)

    def find_damaged_snapshots(self, storage: FileStorage) -> Iterator[LostFile]:
        """Check the files of all snapshots, and yield the first lost one of each."""
        folder = SnapshotFolder(storage)
        for summary in folder.list_summaries():
            if problem := next(filter(None, map(self.find_problem, folder.read_files(summary.id))), ""):
                yield LostFile(f"snapshot {summary.id}", problem)
            elif not summary.tail_gap:
                try:
                    folder.read(summary.id).read_in_flight()
                except LostFileError as error:
                    yield LostFile(f"snapshot {summary.id}", error.message)
