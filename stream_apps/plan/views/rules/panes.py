"""Aggregates rows per "pane" before they are assigned to windows: a time bucket whose rows all have the same windows.

hop → Total                       becomes     Accumulate per step → hop → merge
Exchange → session → Total        becomes     Accumulate per gap → its first and last time → Exchange → session → merge

The first line is for hopping windows, and the second for sessions. A `Total` is an aggregate node that stores its input, and an
`Accumulate` is one that stores only its results. With panes, the windows are computed from one row for each pane instead of each
event, and the merge combines the partial results of a window's panes.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, measure_interval, unite_columns
from fluvial.stream_apps.plan.views.nodes import (
    POSITION,
    SCOPE,
    Distinct,
    Exchange,
    Map,
    Node,
    Partial,
    Recompute,
    Total,
)
from fluvial.stream_apps.plan.views.rules.summaries import accumulate
from fluvial.stream_apps.plan.views.syntax import arguments_of, column_of, parse_expression, print_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange

_INSTANTS = ("TIMESTAMP", "TIMESTAMP WITH TIME ZONE")


def aggregate_panes(builder: Builder, node: Node) -> Node:
    """Replace a total over hopping windows or sessions in a pruned plan. Return any other node as it is."""
    if isinstance(node, Distinct):
        return node
    match node:
        case Total(inputs=(Map() as hop,)) if hop.source.startswith("hop("):
            windows = _hop_panes(builder, node, hop)
        case Total(inputs=(Recompute(kind="session") as sessions,)):
            windows = _chain_panes(builder, node, sessions)
        case _:
            return node
    return node if windows is None else _merge_panes(builder, node, windows)


def _hop_panes(builder: Builder, total: Total, hop: Map) -> Node | None:
    """Return the totals of the panes, once for each of their windows; None if the total or the window sizes do not fit."""
    _, time, size, step = arguments_of(parse_expression(hop.source))
    time_column = column_of(time) or ""
    size_us = measure_interval(size) or 0
    step_us = measure_interval(step) or 0
    if builder.types.get(time_column) not in _INSTANTS or not 0 < step_us <= size_us or size_us % step_us:
        return None
    bucket = parse_expression(f"time_bucket({print_expression(step)}, {time_column})")
    rows, [pane] = builder.compute(hop.inputs[0], [bucket])
    keys = [column for column in total.groups if column not in hop.computed]
    panes = accumulate(builder, rows, (*keys, pane), total.partials)
    if panes is None:
        return None
    source = f"hop(__input0, {pane}, {print_expression(size)}, {print_expression(step)})"
    return replace(hop, inputs=(panes,), columns=(*total.groups, *total.partials), source=source)


def _chain_panes(builder: Builder, total: Total, sessions: Recompute) -> Node | None:
    """Return the totals of the panes with the bounds of their sessions; None if the total does not fit.

    No two times of a pane are further apart than the gap, so its first and its last time give the same sessions as all its times.
    """
    [access] = sessions.accesses
    [source] = sessions.inputs
    time = access.position or ""
    if not access.before.gap or builder.types[time] not in _INSTANTS or time in (*total.groups, *access.scope):
        return None
    # Infinite times have no number, and must not share a pane.
    of_infinity = f"({time} > '2000-01-01')::BIGINT + {1 << 62}"
    # The division rounds towards zero, so earlier times are moved away from the first pane of 1970.
    bucket = f"coalesce(epoch_us({time}) // {access.before.gap} - (epoch_us({time}) < 0)::BIGINT, {of_infinity})"
    rows = before_exchange(source)
    rows, [pane] = builder.compute(rows, [parse_expression(bucket)])
    keys = tuple(column for column in source.columns if column in (*access.scope, *total.groups))
    first = builder.new_column(builder.types[time], "first time")
    last = builder.new_column(builder.types[time], "last time")
    partials = {**total.partials, first: Partial("min", time), last: Partial("max", time)}
    panes = accumulate(builder, rows, (*keys, pane), partials)
    if panes is None:
        return None
    builder.labels[pane] = "pane"
    firsts = Map(inputs=(panes,), columns=(*keys, time, *total.partials), traits=panes.traits, computed={time: first})
    lasts = replace(firsts, columns=(*keys, time), computed={time: last}, where=f"{last} > {first}")
    times: Node = unite_columns(builder, [firsts, lasts])
    if isinstance(source, Exchange):
        times = replace(source, inputs=(times,), columns=times.columns)
    select = {name: text for name, text in sessions.select.items() if name in keys or name not in source.columns}
    select |= {column: column for column in total.partials}
    return replace(sessions, inputs=(times,), columns=(*total.groups, *total.partials), select=select)


def _merge_panes(builder: Builder, total: Total, windows: Node) -> Node:
    """Return a node with the rows of a total, from the partial results of the panes in each window."""
    merges = {
        column: Partial("sum" if partial.function == "count" else partial.function, column)
        for column, partial in total.partials.items()
    }
    if (merged := accumulate(builder, windows, total.groups, merges)) is not None:
        return replace(merged, columns=total.columns, traits=total.traits)
    groups = (SCOPE, POSITION, *total.groups)
    results = {column: f"{merge.function}({column})" for column, merge in merges.items()}
    return Recompute(
        kind="merge panes",
        inputs=(windows,),
        columns=total.columns,
        traits=total.traits,
        select={column: column for column in groups} | results,
        clauses=f"FROM __input0 GROUP BY {', '.join(groups)} HAVING sum(__input0.{next(iter(merges))}) > 0",
        accesses=total.accesses,
    )
