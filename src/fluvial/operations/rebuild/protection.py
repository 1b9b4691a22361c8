"""Takes the snapshot with which a change can be undone."""

from fluvial.formats.parsing.timestamps import iso_from_ms
from fluvial.operations.rebuild.changes import ChangePlan
from fluvial.operations.snapshots.keeper import FilesElsewhereError, open_keeper
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.views.plan.step import TABLE_PREFIX

# The reason of a snapshot names so many changes.
NAMED_CHANGES = 3


def protect_change(settings: Settings, catalog: Catalog, plan: ChangePlan) -> str:
    """Take a snapshot if a plan changes tables or views. Return what the user must know about that, if anything. Blocking.

    Raises:
        FluvialError: Kafka or the storage does not answer.
    """
    pipelines = {pipeline.name for pipeline in catalog.pipelines}
    changes = [
        one
        for one in plan.changes
        if one.action not in ("finish", "configure", "restore") and one.name not in pipelines
    ]
    has_tables = catalog.tables or any(change.name.startswith(TABLE_PREFIX) for change in changes)
    if not changes or not has_tables:
        return ""
    restores = any(recipe.restored for recipe in plan.recipes)
    descriptions = [f"{change.action} {change.name}" for change in changes]
    named_changes = ", ".join(descriptions[:NAMED_CHANGES]) + (", …" if descriptions[NAMED_CHANGES:] else "")
    days = settings.storage.snapshot_days
    obstacle = "no table is stored yet" if days else "storage.snapshot_days is 0"
    if not settings.storage.url:
        obstacle = "storage.url is not set"
    elif keeper := open_keeper(settings):
        if not restores:  # the snapshot that is being restored may expire just now
            keeper.remove_expired()
        try:
            if summary := keeper.take("before restore" if restores else f"before apply: {named_changes}"):
                until = iso_from_ms(summary.compute_expiry_ms(days) // 1_000 * 1_000)
                return f"To undo this, until {until}: fluvial storage restore --snapshot {summary.id}"
        except FilesElsewhereError as error:
            obstacle = error.message
    return f"No snapshot can undo these losses: {obstacle}." if any(change.losses for change in changes) else ""
