"""Selects the views whose rows must be saved in the storage, because expired events keep them from being computed again.

The background task that saves rows uses it, and so do snapshots. Importing this module loads neither DuckDB nor Arrow.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from fluvial.errors import StorageUnavailableError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.reading import read_all_checkpoints
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.saved.folder import list_required_views


def select_saved_views(
    views: Iterable[PlannedView], storage: FileStorage | None, manifests: Iterable[Manifest] = ()
) -> list[PlannedView]:
    """Return the views of tables that have a retention, or have had one. Blocking."""
    names = list_views_with_horizon(manifests)
    with suppress(StorageUnavailableError):  # only the selected views depend on the storage
        names.update(list_required_views(storage))
    return [view for view in views if view.name in names or any(table.retention_ms for table in view.tables.values())]


def list_views_with_horizon(manifests: Iterable[Manifest]) -> set[str]:
    """Return the views whose events have begun to expire."""
    return {name for manifest in manifests for name in list_expiring_views(manifest.values)}


def list_expiring_views(checkpoint: Mapping[str, Any]) -> list[str]:
    """Return the views that have expiring events, according to the values of one checkpoint."""
    components = checkpoint["components"].values()
    if not any(component.get("history", {}).get("horizon_ms") for component in components):
        return []
    descriptions = checkpoint.get("declared", {})
    return [name for name, description in descriptions.items() if SELECT_OF + name in description]


def read_manifests(settings: Settings) -> list[Manifest]:
    """Return the manifest of the newest complete checkpoint of each partition. Blocking."""
    return [newest.manifest for stored in read_all_checkpoints(settings) for newest in stored.complete()[:1]]
