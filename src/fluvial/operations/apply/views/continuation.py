"""Decides whether a view that a restore rebuilds can continue its state in a snapshot.

That is quicker than computing it, and keeps the results of expired events. It needs the records that its tables have got since
the snapshot. `unchanged_views` answers the same question for the checkpoints of the workers.

The functions here compare the tables as the snapshot has them (the "loaded" or "replayed" partitions) with the tables after the
restore. If events have expired in between, the view must read the log, because neither state has these events.
"""

import copy
from collections.abc import Iterator, Sequence

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import ReplacedTask
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.provision.alterations import TableChange
from fluvial.operations.apply.histories import Continuation, Obstacle
from fluvial.operations.apply.loading.loader import StateLoader
from fluvial.operations.apply.loading.snapshots import SnapshotViews
from fluvial.operations.apply.sources import PlanSources
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.operations.apply.views.tables import TablePlanner
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.tables.history import TableHistory


def plan_continuation(
    source: SnapshotViews, name: str, tables: Sequence[TablePlanner], sources: PlanSources
) -> Continuation | Obstacle:
    """Return how a view continues its state in a snapshot, or why it is computed again."""
    loader = source.loader
    if name not in loader.views:
        return Obstacle(loader.obstacles[name])
    stored_view = loader.views[name]
    is_renamed = name in source.renamed_views
    view = source.renamed_views[name].with_division(stored_view.division) if is_renamed else stored_view
    snapshot = source.snapshot
    if obstacle := next(_find_obstacles(source, view, tables), ""):
        return Obstacle(obstacle)
    expired = [table.find_expired_events() for table in tables]
    gaps = {}
    for table, events in zip(tables, expired, strict=True):
        log = sources.deployed.log(table.step.table.task_topic)
        advances = _compare_horizons(loader, table.inputs)
        expiring = (one for one, advance_ms in advances if advance_ms > 0 or _reads_expiry_marks(table.inputs))
        if any(find_readable_end(table.inputs, one, log) is None for one in expiring):
            if events.horizon_ms > snapshot.summary.taken_ms:
                return Obstacle(f"the snapshot is older than the horizon of table {events.table_name}")
            gaps[events.table_name] = (
                f"any late events and deletions in table {events.table_name} that have come after "
                f"{iso_from_ms(snapshot.summary.taken_ms)}, and are behind its horizon by now"
            )
    if gaps and not would_lose_results(view, expired, sources.settings.clients.now_ms()):
        return Obstacle("its totals of expired events are newer than the snapshot")
    if not stored_view.matches(source.digests[name]) and not would_lose_results(
        view, expired, sources.settings.clients.now_ms()
    ):
        return Obstacle("the snapshot is of another version of DuckDB")
    rebuild = source.renames.rename_frozen_rows(name, snapshot.deployment.view_rebuild(name))
    return Continuation(view, snapshot.summary.id, rebuild, gaps, deployed_view=stored_view if is_renamed else None)


def list_reused_names(view: PlannedView, tables: Sequence[TablePlanner]) -> list[str]:
    """Return the columns that a view reads, and whose names meant other columns in the stored rows of its tables."""
    return [
        name
        for table in tables
        for name in view.fields_of(table.step.table.name)
        if name in table.inputs.deployed.edit.cleared_names
    ]


def would_lose_results(view: PlannedView, expired: Sequence[ExpiredEvents], now_ms: int) -> bool:
    """Return whether some rows of a view would be wrong, or would stop changing, if it were computed again."""
    # A horizon at the very start of a bucket loses nothing, but it may move before the seeds are made.
    later = list(map(copy.copy, expired))
    for events in later:
        events.horizon_ms += bool(events.horizon_ms)
    return any(ExpiredInput(view, tables, now_ms).list_losses(TableChange()) for tables in (expired, later))


def find_readable_end(inputs: TableInputs, replayed: ListedTable, log: Log) -> int | None:
    """Return the offset up to which a partition can read what it has got since the snapshot; None if some of it is gone."""
    number = replayed.partition
    next_offset = replayed.component["next_offset"]
    is_same_log = (replayed.topic, replayed.topic_id) == (inputs.table.task_topic, log.topic_id)
    if not (is_same_log and _follows_log(inputs)) or next_offset < log.first_offsets[number]:
        return None
    history = TableHistory.from_json(replayed.component["history"])
    numbers = (history.event_base, history.router_generation)
    present = inputs.deployed.partitions[number].history
    if numbers == (present.event_base, present.router_generation):
        return log.end_offsets[number]
    # The seeds of an interrupted run ignore what the previous routers have written since, so the views must not read that.
    task = dict(enumerate(_list_interrupted_tasks(inputs))).get(number)
    if task is not None and numbers == (task.event_base, task.router_generation) and next_offset <= task.end_offset:
        return task.end_offset
    return None


def list_replaced_tasks(inputs: TableInputs) -> tuple[ReplacedTask, ...]:
    """Return where the tasks of a rebuilt table have ended, so that a repetition of the command can read up to there."""
    if not (inputs.table.division.is_routed and _follows_log(inputs)):
        return ()
    return _list_interrupted_tasks(inputs) or tuple(
        ReplacedTask(one.history.event_base, one.history.router_generation, end_offset)
        for one, end_offset in zip(inputs.deployed.partitions, inputs.deployed.log.end_offsets, strict=True)
    )


def _list_interrupted_tasks(inputs: TableInputs) -> tuple[ReplacedTask, ...]:
    """Return the tasks that the last rebuild has replaced, if the table still has the rows of its seeds."""
    last = inputs.last_rebuild
    return last.former_tasks if last.is_waiting and inputs.deployed.restored is None else ()


def _follows_log(inputs: TableInputs) -> bool:
    """Return whether each partition of a table gets the records and marks of its log, like a worker."""
    return inputs.has_same_log and not inputs.skips_expiry and not inputs.recipe.redistributes


def _reads_expiry_marks(inputs: TableInputs) -> bool:
    """Return whether the seeds of a table may have a later horizon than its stored rows."""
    reads_log = inputs.recipe.is_rebuilt and inputs.has_same_log
    return reads_log and bool(inputs.table.retention_ms) and not inputs.skips_expiry


def _compare_horizons(loader: StateLoader, inputs: TableInputs) -> list[tuple[ListedTable, int]]:
    """Return the loaded partitions of a table, each with the milliseconds by which its stored rows have a later horizon."""
    loaded = [partition.table for partition in loader.tables[inputs.table.name]]
    loaded_horizons = [TableHistory.from_json(one.component["history"]).horizon_ms for one in loaded]
    # A table that was dropped has lost its tasks.
    horizons = [one.history.horizon_ms for one in inputs.deployed.partitions] or [0] * len(loaded)
    if loader.is_divided:  # each task has got the latest one
        return [(loaded[0], max(horizons) - max(loaded_horizons))]
    return [(one, horizons[one.partition] - loaded_horizons[one.partition]) for one in loaded]


def _find_obstacles(source: SnapshotViews, view: PlannedView, tables: Sequence[TablePlanner]) -> Iterator[str]:
    """Yield the changes of its tables that keep a view from continuing the snapshot."""
    yield from (f"the snapshot has a dropped column under the name {name}" for name in list_reused_names(view, tables))
    for table in tables:
        name = table.step.table.name
        recipe = table.inputs.recipe
        if table.regroups_keys or recipe.log == "copied" or (recipe.redistributes and not source.loader.is_divided):
            yield f"the rows of table {name} are grouped by other keys, or copied again"
        if recipe.log != "same" and _has_deletion_marks(table.inputs):
            yield f"the log of table {name} has a DELETE that names events by other offsets"
        if any(advance_ms < 0 for _, advance_ms in _compare_horizons(source.loader, table.inputs)):
            yield f"table {name} has events that had expired in the snapshot"
        has_expiry = table.step.table.retention_ms or table.find_expired_events().horizon_ms
        if has_expiry and view.name not in source.snapshot.saved_views:
            yield "the snapshot lacks its rows"


def _has_deletion_marks(inputs: TableInputs) -> bool:
    """Return whether a log that is new or set back may have the mark of a ``DELETE``.

    Workers would read such a mark with another `event_base`, and so delete other events.
    """
    deployed = inputs.deployed
    if deployed.step.table.division.is_routed or not any(deployed.log.end_offsets):  # tasks begin at the end of theirs
        return False
    components = [component for _, name, component in deployed.list_components() if name == deployed.step.name]
    if inputs.recipe.log == "truncated":
        components += deployed.own_components
    spans = (span for component in components for span in TableHistory.from_json(component["history"]).deletions)
    return any(span.mark_offset >= min(deployed.log.first_offsets) for span in spans)
