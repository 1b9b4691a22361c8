"""Takes the snapshot with which a change can be undone."""

import logging

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.deployment.snapshots.model import SnapshotSummary
from fluvial.errors import FluvialError, OutdatedStorageError, UnknownFormatError
from fluvial.operations.apply.planning.changes import ChangePlan
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)

# The reason of a snapshot names so many changes.
NAMED_CHANGES = 3


def protect_change(settings: Settings, catalog: Catalog, plan: ChangePlan) -> str:
    """Take a snapshot if a plan changes tables or views. Return what the user must know about that, if anything. Blocking.

    Raises:
        OutdatedStorageError, UnknownFormatError: the change itself would be unsafe.
    """
    pipelines = {pipeline.name for pipeline in catalog.engine.pipelines}
    changes = [change for change in plan.changes if change.is_edit and change.name not in pipelines]
    has_tables = catalog.tables or any(change.name.startswith(TABLE_PREFIX) for change in changes)
    if not changes or not has_tables:
        return ""
    continues_snapshot = bool(plan.continuations) and plan.replayed_views is not None
    restores = continues_snapshot or any(recipe.restored for recipe in plan.recipes)
    descriptions = [f"{change.action} {change.name}" for change in changes]
    named_changes = ", ".join(descriptions[:NAMED_CHANGES]) + (", …" if descriptions[NAMED_CHANGES:] else "")
    try:
        if keeper := open_keeper(settings):
            if not restores:  # the snapshot that is being restored may expire just now
                with Housekeeping(log, "expired snapshots stay for now").attempt():
                    keeper.remove_expired()
            if summary := keeper.take("before restore" if restores else f"before apply: {named_changes}"):
                return _describe_way_back(settings, summary)
    except (OutdatedStorageError, UnknownFormatError):
        raise
    except FluvialError as error:  # the change may be the remedy, as when a table has filled the storage
        return f"No snapshot can undo this: {error.message}."
    obstacle = _explain_no_snapshot(settings, "storage.url has no table of this deployment")
    if any(change.losses for change in changes):
        return f"No snapshot can undo these losses: {obstacle}."
    is_unprotected = not settings.storage.url and any(change.action != "add" for change in changes)
    return f"No snapshot can undo this: {obstacle}." if is_unprotected else ""


def protect_deletion(settings: Settings, table: str) -> str:
    """Take a snapshot before a ``DELETE`` of events. Return the way back, or why there is none. Blocking."""
    try:
        keeper = open_keeper(settings)
        summary = keeper.take(f"before a deletion in {table}") if keeper else None
    except FluvialError as error:
        return f"No snapshot can undo this: {error.message}."
    if summary is not None and table in summary.tables:
        return _describe_way_back(settings, summary)
    obstacle = _explain_no_snapshot(settings, f"workers have not stored {table} yet")
    return f"No snapshot can undo this: {obstacle}."


def protect_resized_views(settings: Settings) -> None:
    """Take a snapshot, from which a restore need not move the state again. Blocking."""
    try:
        if keeper := open_keeper(settings):
            keeper.take("after resize")
    except FluvialError as error:
        log.warning("the new tasks have no snapshot until workers take the next: %s", error.message)


def _describe_way_back(settings: Settings, summary: SnapshotSummary) -> str:
    until = iso_from_ms(summary.compute_expiry_ms(settings.storage.snapshot_days) // 1_000 * 1_000)
    way_back = f"To undo this, until {until}: fluvial storage restore --snapshot {summary.id}"
    if summary.unsaved_views:
        return f"No undo can bring back frozen rows of {summary.describe_unsaved_views()}.\n{way_back}"
    return way_back


def _explain_no_snapshot(settings: Settings, other_cause: str) -> str:
    if not settings.storage.url:
        return "storage.url is not set"
    return other_cause if settings.storage.snapshot_days else "storage.snapshot_days is 0"
