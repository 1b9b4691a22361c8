"""Compares single events with the clock before they are joined, so that the join can get their totals.

sales → join with shops → flag of the last hour      becomes     sales → flag of the last hour → join with shops

A "flag" is a boolean column with the result of a comparison with the clock, which a `ClockFilter` node keeps up to date. If the
compared bound moves continuously, the flag needs the time of each event, which a total no longer has. A "path" is the list of
nodes between the events and the flag.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.compact.event_paths import list_paths
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Map, Node, Recompute
from fluvial.stream_apps.plan.views.rounded_clocks import moves_in_steps
from fluvial.stream_apps.plan.views.syntax import parse_expression


def move_flags_to_events(node: Node) -> Node:
    """Return the same rows, with the flags at the end of the plan moved to the events if they need single events."""
    if not isinstance(node, Map | ClockFilter):
        return node
    source = move_flags_to_events(node.inputs[0])
    if source is not node.inputs[0]:
        node = replace(node, inputs=(source,))
    if isinstance(node, ClockFilter) and node.flag and not moves_in_steps(node):
        return _move_flag(node)
    return node


def _move_flag(node: ClockFilter) -> Node:
    if "DISTINCT" in parse_expression(node.condition)["type"]:  # it is not null where an outer join finds no event
        return node
    for path in list_paths(node.inputs[0]):
        events = path.events
        if node.accesses[0].position not in events.columns:
            continue
        traits = replace(events.traits, is_changing=True)
        flagged = replace(node, inputs=(events,), columns=(*events.columns, node.flag), traits=traits)
        steps = tuple((_pass_on(step, node.flag), side) for step, side in path.steps)
        return replace(path, steps=steps).replace_events(flagged)
    return node


def _pass_on(step: Node, column: str) -> Node:
    """Return a node that also passes on a column of its input."""
    if isinstance(step, Recompute) and not isinstance(step, ClockFilter):
        step = replace(step, select={**step.select, column: column})
    return replace(step, columns=(*step.columns, column))
