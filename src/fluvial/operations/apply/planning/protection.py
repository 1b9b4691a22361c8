"""Takes the snapshot with which a change can be undone."""

import logging
from collections.abc import Sequence

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.errors import FluvialError, OutdatedStorageError, UnknownFormatError
from fluvial.operations.apply.planning.changes import ChangePlan
from fluvial.operations.backups.protected_writes import describe_way_back, explain_no_snapshot
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)

# The reason of a snapshot names so many changes.
NAMED_CHANGES = 3


def protect_change(settings: Settings, catalog: Catalog, plan: ChangePlan, damaged_steps: Sequence[str] = ()) -> str:
    """Take a snapshot if a plan changes tables or views. Return what the user must know about that, if anything. Blocking.

    ``damaged_steps`` are the tables and views that are known to lack files.

    Raises:
        OutdatedStorageError, UnknownFormatError: the change itself would be unsafe.
    """
    pipelines = {pipeline.name for pipeline in catalog.engine.pipelines}
    changes = [change for change in plan.changes if change.is_edit and change.name not in pipelines]
    has_tables = catalog.tables or any(change.name.startswith(TABLE_PREFIX) for change in changes)
    if not changes or not has_tables:
        return ""
    if damaged_steps:
        return f"No snapshot can undo this: the present files of {', '.join(damaged_steps)} are lost."
    # Workers may have begun empty tables on the new topics. A return to these would discard all that is restored now.
    if lost_names := _list_restored_lost_tables(plan):
        return f"No snapshot can undo this: Kafka has lost the records of {', '.join(lost_names)}."
    continues_snapshot = bool(plan.seeds.continuations) and plan.seeds.replayed_views is not None
    restores = continues_snapshot or plan.seeds.restored_tables
    descriptions = [f"{change.action} {change.name}" for change in changes]
    named_changes = ", ".join(descriptions[:NAMED_CHANGES]) + (", …" if descriptions[NAMED_CHANGES:] else "")
    try:
        if keeper := open_keeper(settings):
            if not restores:  # the snapshot that is being restored may expire just now
                with Housekeeping(log, "expired snapshots stay for now").attempt():
                    keeper.remove_expired()
            if summary := keeper.take("before restore" if restores else f"before apply: {named_changes}"):
                return describe_way_back(settings, summary, summary.id)
    except OutdatedStorageError, UnknownFormatError:
        raise
    except FluvialError as error:  # the change may be the remedy, as when a table has filled the storage
        return f"No snapshot can undo this: {error.message}."
    obstacle = explain_no_snapshot(settings, "storage.url has no table of this deployment")
    if any(change.losses for change in changes):
        return f"No snapshot can undo these losses: {obstacle}."
    is_unprotected = not settings.storage.url and any(change.action != "add" for change in changes)
    return f"No snapshot can undo this: {obstacle}." if is_unprotected else ""


def _list_restored_lost_tables(plan: ChangePlan) -> list[str]:
    recreated_names = (one.recipe.step.table.name for one in plan.seeds.tables if one.recipe.log == "recreated")
    return [name for name in recreated_names if name in plan.seeds.restored_tables]


def protect_resized_views(settings: Settings) -> None:
    """Take a snapshot, from which a restore need not move the state again. Blocking."""
    try:
        if keeper := open_keeper(settings):
            keeper.take("after resize")
    except FluvialError as error:
        log.warning("the new tasks have no snapshot until workers take the next: %s", error.message)
