"""Decides which of the views that a restore rebuilds continue their state in a snapshot, instead of computing it."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.deployment import Rebuild
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.provision.alterations import TableChange
from fluvial.deployment.provision.topics import topic_specs
from fluvial.operations.apply.planning.copies import PlanSources
from fluvial.operations.apply.views.expired_events import ExpiredEvents
from fluvial.operations.apply.views.expired_input import ExpiredInput
from fluvial.stream_apps.checkpoints.table_lists import ListedTable
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.tables.history import TableHistory

if TYPE_CHECKING:
    from fluvial.operations.apply.planning.snapshot_views import SnapshotViews
    from fluvial.operations.apply.views.tables import TablePlanner


@dataclass(frozen=True, slots=True)
class Continuation:
    """How one view continues.

    Attributes:
        view: it has the plan of the snapshot.
        snapshot_id: `PRESENT_STATE` if it continues its checkpoints; see `unchanged_views`.
        rebuild: its last one before the snapshot, which says what its state lacks.
        gaps: what it may miss of each table whose records since the snapshot are gone, if events have expired since.
        former_tables: the declarations with which workers have read those of its tables that are converted now, by name.
        is_resumed: whether it continues the seeds of an interrupted run instead.
    """

    view: PlannedView
    snapshot_id: str
    rebuild: Rebuild
    gaps: Mapping[str, str]
    former_tables: Mapping[str, SqlTable] = field(default_factory=dict)
    is_resumed: bool = False


def plan_continuation(
    source: "SnapshotViews", name: str, tables: Sequence["TablePlanner"], sources: PlanSources
) -> Continuation | str:
    """Return how a view continues, or why it is computed again."""
    if name not in source.views:
        return source.obstacles[name]
    view = source.views[name]
    snapshot = source.snapshot
    if obstacle := next(_find_obstacles(source, view, tables, sources), ""):
        return obstacle
    expired = [table.find_expired_events() for table in tables]
    gaps = {}
    for table, events in zip(tables, expired, strict=True):
        replayed = source.tables[events.table_name]
        log = sources.deployed.log(table.step.table.task_topic)
        if any(_may_expire(table.inputs, one) and not can_read_on(table.inputs, one, log) for one in replayed):
            if events.horizon_ms > snapshot.summary.taken_ms:
                return f"the snapshot is older than the horizon of table {events.table_name}"
            gaps[events.table_name] = (
                f"any late events and deletions in table {events.table_name} that have come after "
                f"{iso_from_ms(snapshot.summary.taken_ms)}, and are behind its horizon by now"
            )
    if gaps and not would_lose_results(view, expired, sources.settings.clients.now_ms()):
        return "its totals of expired events are newer than the snapshot"
    if not view.matches(source.digests[name]) and not would_lose_results(
        view, expired, sources.settings.clients.now_ms()
    ):
        return "the snapshot is of another version of DuckDB"
    return Continuation(view, snapshot.summary.id, snapshot.deployment.rebuilds.get(name, Rebuild("", 0)), gaps)


def would_lose_results(view: PlannedView, expired: Sequence[ExpiredEvents], now_ms: int) -> bool:
    """Return whether some rows of a view would be wrong, or would stop changing, if it were computed again."""
    # A horizon at the very start of a bucket loses nothing, but it may move before the seeds are made.
    later = list(map(copy.copy, expired))
    for events in later:
        events.horizon_ms += bool(events.horizon_ms)
    return any(ExpiredInput(view, tables, now_ms).list_losses(TableChange()) for tables in (expired, later))


def can_read_on(inputs: TableInputs, replayed: ListedTable, log: Log) -> bool:
    """Return whether the log has the records that a partition has got since the snapshot."""
    if not inputs.has_former_log or inputs.former.is_undone or log.topic_id != replayed.topic_id:
        return False
    history = TableHistory.from_json(replayed.component["history"])
    present = inputs.former.partitions[replayed.partition].history
    has_same_numbers = (history.event_base, history.router_generation) == (
        present.event_base,
        present.router_generation,
    )
    return has_same_numbers and log.first_offsets[replayed.partition] <= replayed.component["next_offset"]


def _may_expire(inputs: TableInputs, replayed: ListedTable) -> bool:
    """Return whether the seeds of a partition may have a later horizon than the snapshot."""
    recipe = inputs.recipe
    reads_expiry_marks = recipe.is_rebuilt and inputs.has_former_log and not inputs.former.is_undone
    if recipe.step.table.retention_ms and reads_expiry_marks:
        return True
    horizon_ms = TableHistory.from_json(replayed.component["history"]).horizon_ms
    return inputs.former.partitions[replayed.partition].history.horizon_ms > horizon_ms


def _find_obstacles(
    source: "SnapshotViews", view: PlannedView, tables: Sequence["TablePlanner"], sources: PlanSources
) -> Iterator[str]:
    settings = sources.settings
    division = sources.deployed.deployment.division
    # A new generation can begin at any `version_base`.
    if (view.division.number, view.division.tasks) != (division.number, division.tasks):
        yield "the snapshot has other tasks, as from before a resize"
    counts = {
        spec.name: spec.partitions for spec in topic_specs(sources.catalog, settings.kafka, settings.worker.group)
    }
    counts |= {topic: len(log.end_offsets) for topic, log in sources.deployed.logs.items()}
    for topic, count in source.count_partitions().items():
        if topic in view.topics.values() and counts.get(topic) != count:
            yield f"topic {topic} had {count} partitions in the snapshot"
    for table in tables:
        name = table.step.table.name
        recipe = table.inputs.recipe
        former = table.inputs.former
        if recipe.converts or recipe.rereads or recipe.redistributes or recipe.log == "copied":
            yield f"the rows of table {name} are converted, moved or read again"
        if recipe.log != "same" and _has_deletion_marks(table.inputs):
            yield f"the log of table {name} has a DELETE that names events by other offsets"
        for replayed in source.tables[name]:
            horizon_ms = TableHistory.from_json(replayed.component["history"]).horizon_ms
            if former.partitions[replayed.partition].history.horizon_ms < horizon_ms:
                yield f"table {name} has events that had expired in the snapshot"
        has_expiry = table.step.table.retention_ms or table.find_expired_events().horizon_ms
        if has_expiry and view.name not in source.snapshot.saved_views:
            yield "the snapshot lacks its rows"


def _has_deletion_marks(inputs: TableInputs) -> bool:
    """Return whether a log that is new or set back may have one. Workers would read it with another `event_base`."""
    former = inputs.former
    if former.step.table.division.is_routed or not any(former.log.end_offsets):  # tasks begin at the end of theirs
        return False
    components = [component for _, name, component in former.list_components() if name == former.step.name]
    if inputs.recipe.log == "truncated":
        components += former.own_components
    spans = (span for component in components for span in TableHistory.from_json(component["history"]).deletions)
    return any(span.mark_offset >= min(former.log.first_offsets) for span in spans)
