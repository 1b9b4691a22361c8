"""Captures the saved rows of views. It follows the checkpoints, so that no event has expired without its rows."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.deployment.snapshots.model import SavedCheckpoint
from fluvial.errors import FluvialError, UnknownFormatError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.saved.folder import SavedView, ViewFolder, list_required_views
from fluvial.stream_apps.views.saved.selection import list_expiring_views


@dataclass(frozen=True, slots=True)
class CapturedRows:
    """`Snapshot.saved_views` and `SnapshotSummary.unsaved_views`."""

    views: dict[str, SavedView] = field(default_factory=dict)
    gaps: dict[str, str] = field(default_factory=dict)


def capture_rows(
    settings: Settings,
    storage: FileStorage | None,
    checkpoints: Sequence[SavedCheckpoint],
    deployment: DeploymentRecord,
) -> CapturedRows:
    """Bring the saved rows of the views up to date, and return them. Blocking."""
    captured = CapturedRows()
    if storage is None:
        return captured
    names = {name for one in checkpoints for name in list_expiring_views(one.state) if not deployment.is_removed(name)}
    for name in sorted(names.union(list_required_views(storage))):
        gap = _save(settings, storage, name)
        folder = ViewFolder(storage, name)
        if folder.saved is not None:
            captured.views[name] = SavedView(folder.saved, storage)
        elif name in names and _has_published(settings, name):
            gap = gap or folder.damage or "they are not saved yet"
        if gap:
            captured.gaps[name] = gap
    return captured


def _save(settings: Settings, storage: FileStorage, view: str) -> str:
    """Return why that is impossible, if it is. The tables still need their snapshot then."""
    from fluvial.stream_apps.views.saved.saving import save_rows  # loads DuckDB

    try:
        return save_rows(settings, storage, view)
    except UnknownFormatError:
        raise
    except FluvialError as error:
        return error.message


def _has_published(settings: Settings, view: str) -> bool:
    logs = read_logs(settings, [settings.kafka.topic(f"fluvial.{view}")])
    return any(any(log.end_offsets) for log in logs.values())
