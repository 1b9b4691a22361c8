"""Aggregates events before their join with a changing table, so that they are neither sent nor stored again.

SELECT building, hour, avg(celsius) FROM readings JOIN devices USING (device) GROUP BY ALL

readings → Exchange → join → Total       becomes     readings → Total by (device, hour) → Exchange → join → Total

The first total groups the events by the join key and by their part of the groups, and the second one merges its partial results.
The rule applies to a `DeltaJoin`, which is an inner join on equal keys.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.infallible import cannot_fail
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    POSITION,
    SCOPE,
    DeltaJoin,
    Map,
    Node,
    Partial,
    Total,
    columns_in,
)
from fluvial.stream_apps.plan.views.rules.summaries import accumulate, can_be_read_again
from fluvial.stream_apps.plan.views.syntax import parse_expression
from fluvial.stream_apps.plan.views.totals import BASIC_FUNCTIONS, TotalPlanner
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like


def aggregate_before_join(builder: Builder, node: Node) -> Node:
    """Replace a total over an inner join, if it aggregates only columns of the events."""
    if type(node) is not Total or any(one.function not in BASIC_FUNCTIONS for one in node.partials.values()):
        return node
    [join] = node.inputs
    computed: Mapping[str, str] = {}
    if isinstance(join, Map) and not join.where and not join.multiplies:
        computed = join.computed
        [join] = join.inputs
    if not isinstance(join, DeltaJoin) or join.fallible_condition != "true" or not join.traits.is_changing:
        return node
    if join.event_times:
        return node
    side = int(join.inputs[0].traits.is_changing)
    events = before_exchange(join.inputs[side])
    of_events = {column: text for column, text in computed.items() if columns_in(text) <= set(events.columns)}
    of_others = {column: text for column, text in computed.items() if column not in of_events}
    if not can_be_read_again(events) or not columns_in(*of_others.values()).isdisjoint(events.columns):
        return node
    if not all(cannot_fail(builder, events, parse_expression(text)) for text in of_events.values()):
        return node
    totals = _aggregate_events(builder, node, extend_rows(events, of_events), join.accesses[side].scope, join.clauses)
    if totals is None:
        return node
    sources = {one: column for column, one in totals.partials.items()}
    return merge_totals(builder, node, sources, extend_rows(join_totals(join, side, totals), of_others))


def extend_rows(node: Node, computed: Mapping[str, str]) -> Node:
    """Return the rows of a node with further columns."""
    if not computed:
        return node
    columns = (*node.columns, *computed)
    if isinstance(node, Map) and columns_in(*computed.values()).isdisjoint(node.computed):
        return replace(node, columns=columns, computed={**node.computed, **computed})
    return Map(inputs=(node,), columns=columns, traits=node.traits, computed=computed)


def _aggregate_events(
    builder: Builder, total: Total, events: Node, join_key: Sequence[str], join_clauses: str
) -> Total | None:
    """Return the partial results of the events with the same join key and group; None if compiled loops cannot."""
    deciding = {*join_key, *columns_in(join_clauses), *total.groups}
    groups = tuple(column for column in events.columns if column in deciding)
    if accumulate(builder, events, groups, total.partials) is None:
        return None
    # If no column is known to be free of nulls, each count gets a column of its own.
    planner = TotalPlanner(builder, replace(events, traits=replace(events.traits, not_null=frozenset())), groups)
    for one in total.partials.values():
        condition = f" FILTER (WHERE {one.condition})" if one.condition else ""
        planner.add(parse_expression(f"{one.function}({one.argument}){condition}"))
    return replace(planner.build(), inputs=(events,))


def join_totals(join: DeltaJoin, events_side: int, totals: Node) -> DeltaJoin:
    """Return the same join with totals instead of the events, and with all columns of its inputs."""
    inputs = list(join.inputs)
    inputs[events_side] = exchange_like(inputs[events_side], totals)
    columns = tuple(column for source in inputs for column in source.columns)
    select = {name: join.select[name] for name in (SCOPE, POSITION)}
    select |= {f"{IDENTITY}{side}": f"__input{side}.{ID}" for side in (0, 1)}
    select |= {column: column for column in columns}
    traits = replace(join.traits, key=(), is_unique=False)
    return replace(join, inputs=tuple(inputs), columns=columns, select=select, traits=traits)


def merge_totals(builder: Builder, total: Total, sources: Mapping[Partial, str], joined: Node) -> Node:
    """Return the rows of a total, from the joined partial results of its events. ``sources`` has their columns."""
    planner = TotalPlanner(builder, joined, total.groups)
    formulas = {
        column: planner.add(parse_expression(f"{'sum' if one.function == 'count' else one.function}({sources[one]})"))
        for column, one in total.partials.items()
        if column in total.columns
    }
    columns = (*total.groups, *formulas)
    return Map(inputs=(planner.build(),), columns=columns, traits=total.traits, computed=formulas)
