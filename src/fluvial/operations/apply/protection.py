"""Takes a snapshot before `fluvial apply` changes anything, so that the user can undo the change, and another after a resize.

The returned `Protection` has a note for the user, and says whether the change loses data that no snapshot can bring back.
"""

import logging
from collections.abc import Sequence

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.deployment.snapshots.keeper import open_keeper
from fluvial.deployment.snapshots.model import SnapshotSummary
from fluvial.errors import FluvialError, OutdatedStorageError, UnknownFormatError
from fluvial.operations.apply.changes import Change, ChangePlan, PlanOptions
from fluvial.operations.backups.protected_writes import Protection, describe_way_back, find_snapshot_obstacle
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)

# The reason of a snapshot names at most this many changes.
NAMED_CHANGES = 3


def protect_change(settings: Settings, catalog: Catalog, plan: ChangePlan, options: PlanOptions) -> Protection:
    """Take a snapshot if a plan changes tables or views, and return whether that can undo its losses. Blocking.

    Raises:
        OutdatedStorageError, UnknownFormatError: the change itself would be unsafe.
    """
    changes = [change for change in plan.changes if change.is_edit]
    has_tables = catalog.tables or any(change.name.startswith(TABLE_PREFIX) for change in changes)
    if not changes or not has_tables:
        return Protection()
    damaged_steps = options.survey.list_damaged_steps() if options.survey else []
    lost_tables = _list_restored_lost_tables(plan)
    endangered = {
        change.name.removeprefix(TABLE_PREFIX)
        for change in changes
        if change.loses_data and not _is_accepted(change, options)
    }
    # What the damaged and lost tables and their views lose is gone already, or stays in the backup.
    lost_names = {name.removeprefix(TABLE_PREFIX) for name in (*damaged_steps, *lost_tables)}
    endangered -= {*lost_names, *(view.name for view in catalog.views if not lost_names.isdisjoint(view.tables))}

    def go_without_snapshot(obstacle: str) -> Protection:
        return Protection(f"No snapshot can undo this: {obstacle}.", is_irreversible=bool(endangered))

    if damaged_steps:
        return go_without_snapshot(f"the present files of {', '.join(damaged_steps)} are lost")
    # Workers may have begun empty tables on the new topics. A return to these would discard all that is restored now.
    if lost_tables:
        return go_without_snapshot(f"Kafka has lost the records of {', '.join(lost_tables)}")
    try:
        summary = _take_snapshot(settings, plan, changes)
    except OutdatedStorageError, UnknownFormatError:
        raise
    except FluvialError as error:  # the change may be the remedy, as when a table has filled the storage
        return go_without_snapshot(error.message)
    if summary is not None:
        is_irreversible = not endangered.isdisjoint(summary.unsaved_views)
        return Protection(describe_way_back(settings, summary, summary.id), is_irreversible=is_irreversible)
    obstacle = find_snapshot_obstacle(settings)
    if obstacle and any(change.action != "add" for change in changes):
        return go_without_snapshot(obstacle)
    if any(change.losses for change in changes):
        return go_without_snapshot("storage.url has no table of this deployment")
    return Protection()


def _is_accepted(change: Change, options: PlanOptions) -> bool:
    """Return whether the user has given an option whose purpose is to accept the losses of a change."""
    return options.incomplete or (options.drop_removed and change.action == "remove")


def _take_snapshot(settings: Settings, plan: ChangePlan, changes: Sequence[Change]) -> SnapshotSummary | None:
    if (keeper := open_keeper(settings)) is None:
        return None
    continues_snapshot = bool(plan.seeds.continuations) and plan.seeds.replayed_views is not None
    if continues_snapshot or plan.seeds.restored_tables:
        return keeper.take("before restore")  # nothing is removed, because the restored snapshot may expire just now
    with Housekeeping(log, "expired snapshots stay for now").attempt():
        keeper.remove_expired()
    descriptions = [f"{change.action} {change.name}" for change in changes]
    named_changes = ", ".join(descriptions[:NAMED_CHANGES]) + (", …" if descriptions[NAMED_CHANGES:] else "")
    return keeper.take(f"before apply: {named_changes}")


def _list_restored_lost_tables(plan: ChangePlan) -> list[str]:
    recreated_names = (one.recipe.step.table.name for one in plan.seeds.tables if one.recipe.log == "recreated")
    return [name for name in recreated_names if name in plan.seeds.restored_tables]


def protect_resized_views(settings: Settings) -> None:
    """Take a snapshot after a resize, so that a restore need not move the state into the new tasks again. Blocking."""
    try:
        if keeper := open_keeper(settings):
            keeper.take("after resize")
    except FluvialError as error:
        log.warning("the new tasks have no snapshot until workers take the next: %s", error.message)
