"""Verifies, backs up and restores the saved rows of views. All functions block, and raise `FluvialError`."""

from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial

from fluvial.errors import LostFileError, StorageError
from fluvial.settings import Settings
from fluvial.storage.log.bounds import read_logs
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.saved.folder import (
    DAMAGE_HINT,
    SavedFile,
    ViewFolder,
    list_saved_views,
    retry_if_replaced,
)
from fluvial.stream_apps.views.saved.selection import list_views_with_horizon, read_manifests
from fluvial.transport.deployment import read_deployment


def verify_saved_rows(storage: FileStorage) -> Iterator[str]:
    """Read those of all views in a storage or backup, and yield what is missing or damaged."""
    for view in list_saved_views(storage):
        yield from (f"{view}: {problem}" for problem in retry_if_replaced(partial(_list_problems, storage, view)))


def back_up_saved_rows(settings: Settings, storage: FileStorage, backup: FileStorage) -> None:
    """Bring them up to date, and copy them. Call it after the tables, so that no event has expired without its rows.

    Raises:
        StorageError: that was not possible for some views. The backup keeps what it had of these.
    """
    from fluvial.stream_apps.views.saved.saving import save_rows  # loads DuckDB

    problems = []
    removed_views = {
        name for name, rebuild in read_deployment(settings).rebuilds.items() if rebuild.status == "removed"
    }
    expiring_views = list_views_with_horizon(read_manifests(settings)) - removed_views
    for view in sorted({*list_saved_views(storage), *expiring_views}):
        try:
            if gap := save_rows(settings, storage, view):
                problems.append(f"{view} ({gap})")
                continue
            if _is_ahead(backup, storage, view):
                problems.append(f"{view} (it keeps later ones; if Kafka has lost these, first restore this backup)")
                continue
            is_copied = retry_if_replaced(partial(copy_saved_rows, storage, backup, view))
            if not is_copied and _has_published(settings, view):
                problems.append(f"{view} (they are not saved yet)")
        except LostFileError as error:
            problems.append(f"{view} ({error.message})")
    if problems:
        raise StorageError(
            f"the backup is incomplete: it lacks the current rows of {', '.join(problems)}",
            hint="run `fluvial apply`, with --rebuild VIEW if a file is lost, and repeat the backup",
        )


def restore_saved_rows(backup: FileStorage, storage: FileStorage, restored_views: Collection[str] = ()) -> list[str]:
    """Copy those that the storage lacks, or has in an older or damaged form. Return their views.

    ``restored_views`` are those whose tables are restored too.
    """
    views = [
        view
        for view in list_saved_views(backup)
        if retry_if_replaced(partial(_needs_backup, backup, storage, view, restored_views))
    ]
    for view in views:
        retry_if_replaced(partial(copy_saved_rows, backup, storage, view))
    return views


def copy_saved_rows(source: FileStorage, target: FileStorage, view: str) -> bool:
    """Give a target the saved rows of a view in place of its own, all at once. Return False if the source has no list."""
    original = ViewFolder(source, view)
    copy = ViewFolder(target, view)
    if original.damage:
        raise LostFileError(original.damage, hint=DAMAGE_HINT)
    if not original.version:
        return False
    if original.saved is None:
        copy.drop()
        return True
    lost_files = copy.find_lost_files()
    intact_files = {file.digest: file for file in (copy.saved.files if copy.saved else ()) if file not in lost_files}
    # The next version: a worker that takes it first may delete the files that are reused here.
    version = copy.version + 1

    def copy_file(file: SavedFile) -> SavedFile:
        if file.digest in intact_files:
            return intact_files[file.digest]
        new_file = copy.add_file(version, original.fetch(file), file.rows)
        copy.fetch(new_file)
        return new_file

    runs = tuple(tuple(map(copy_file, run)) for run in original.saved.runs)
    copy.commit(version, replace(original.saved, runs=runs))
    copy.delete_unfinished()
    return True


def _has_published(settings: Settings, view: str) -> bool:
    logs = read_logs(settings, [settings.kafka.topic(f"fluvial.{view}")])
    return any(any(log.end_offsets) for log in logs.values())


def _list_problems(storage: FileStorage, view: str) -> list[str]:
    folder = ViewFolder(storage, view)
    return [folder.damage] if folder.damage else list(folder.find_lost_files().values())


def _is_ahead(backup: FileStorage, storage: FileStorage, view: str) -> bool:
    """Return whether a backup has later rows, as after Kafka and the storage were set back together."""
    copy = ViewFolder(backup, view).saved
    present = ViewFolder(storage, view).saved
    if copy is None or present is None or (copy.topic_id, copy.generation) != (present.topic_id, present.generation):
        return False
    return sum(copy.next_offsets) > sum(present.next_offsets)


def _needs_backup(backup: FileStorage, storage: FileStorage, view: str, restored_views: Collection[str]) -> bool:
    copy = ViewFolder(backup, view)
    present = ViewFolder(storage, view)
    if copy.saved is None and not copy.damage:
        return False
    if not present.version or present.damage or present.find_lost_files():
        return True
    if present.saved is None or copy.saved is None:
        return False
    # Workers that start before the restore of a lost deployment save rows that are newer, but incomplete.
    is_incomplete = view in restored_views and present.saved.origin != copy.saved.origin
    return is_incomplete or present.saved.saved_ms < copy.saved.saved_ms
