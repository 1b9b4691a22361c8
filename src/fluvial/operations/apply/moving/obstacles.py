"""Says why the state of tables and views cannot move into other tasks, before a resize or a restore moves it.

Each obstacle is a text for the user, which names its remedy.
"""

from collections.abc import Iterator

from fluvial.operations.apply.moving.partials import can_take_removals, must_subtract
from fluvial.operations.apply.moving.parts import Part
from fluvial.stream_apps.plan.views.placement import explain_unsafe_ids, is_partial
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.shared_state import SOURCE_HISTORY
from fluvial.stream_apps.worker.stage import PartitionStage


def list_stage_obstacles(stage: PartitionStage) -> Iterator[str]:
    """Yield the obstacles to moving the state of one partition, after its `join_views` has run."""
    rebuilds = stage.rebuilds.deployment.rebuilds
    for name, component in stage.codec.left_out.items():
        is_removed = name in rebuilds and rebuilds[name].status == "removed"
        if SOURCE_HISTORY in component and not is_removed:
            yield f"view {name} has a state, but is left out; declare it again, or let `fluvial apply` remove it"
    for branch in stage.branches:
        head = branch.operator
        if isinstance(head, TableOperator) and head.rescued_states:
            yield f"the views of table {head.table.declared.name} have lost their state; let `fluvial apply` rebuild them"
        has_caught_up = branch.next_offset == stage.next_offset == stage.live_offset
        if isinstance(head, ViewOperator) and head.table is not None and not head.shares and has_caught_up:
            table = head.table.declared.name
            yield f"view {head.name} has read other rows than table {table} has; {_suggest_rebuild(head.name)}"


def list_part_obstacles(part: Part) -> Iterator[str]:
    """Yield the obstacles to moving the nodes of one view's plan, in all partitions."""
    view = part.view
    if reason := explain_unsafe_ids(view):
        yield reason
    for number, node in enumerate(view.nodes):
        # While the first horizon is on its way, only some partitions have frozen states.
        has_all_horizons = all(host.expiry.horizons for host in part.list_hosts(number))
        if is_partial(node) and has_all_horizons and not can_take_removals(node) and must_subtract(part, number):
            yield f"view {view.name} has no separate totals of its expired events; {_suggest_rebuild(view.name)}"


def _suggest_rebuild(name: str) -> str:
    return f"run `fluvial apply --rebuild {name}`"
