"""Bounds what a top N that stores its input reads and sends.

rows → top                              becomes     rows → TopN
rows → Exchange by day → top by day     becomes     rows → TopN → Exchange by day → TopN

A plain top N is a `Recompute` node, which reads all rows of a group after a change. A `TopN` also keeps a copy of the group's
first rows, and usually reads only these. In the second case, each partition first takes its own top N, so that few rows pass the
exchange to the one busy partition.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import has_own_events
from fluvial.stream_apps.plan.views.expiry.links import list_links
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    POSITION,
    SCOPE,
    Access,
    Exchange,
    Leaders,
    Node,
    Recompute,
    TopN,
    is_time,
)
from fluvial.stream_apps.plan.views.syntax import column_of, parse_expression


def bound_top(builder: Builder, node: Node) -> Node:
    """Return a `TopN` for a plain top N where that is possible, and any other node as it is."""
    if type(node) is not Recompute or not node.top_rows:
        return node
    # A rebuild must continue the frozen state of a first stateful node. A top N without a time allows no retention, and so has no
    # frozen state.
    if has_own_events(node.inputs[0]) and any(list_links(node, builder.types)):
        return node
    [source] = node.inputs
    [access] = node.accesses
    if {column_of(part) for part in parse_expression(node.top_rank)["partitions"]} != set(access.scope):
        return node
    # Without positions, the stored output expires by these columns.
    times = {column: column for column in access.scope if is_time(builder.types[column])}
    top = replace(
        TopN(**vars(node)),
        select={**node.select, **times, POSITION: "0"},
        accesses=(access if access.head else Access(access.scope),),
    )
    # Other keys spread the changes over the partitions, and may have so few rows each that a local top N would copy all.
    has_one_busy_scope = len(times) == len(access.scope)
    if not node.rank_limit or not isinstance(source, Exchange) or not has_one_busy_scope:
        return top
    [rows] = source.inputs
    # A local top N of events that can expire would be a first stateful node, for which a rebuild has no frozen state.
    if isinstance(rows, Leaders) or (not rows.traits.is_changing and any(list_links(node, builder.types))):
        return top
    select = {SCOPE: SCOPE, POSITION: "0", IDENTITY: ID} | {column: column for column in rows.columns}
    traits = replace(rows.traits, is_changing=True)
    local = replace(top, inputs=(rows,), columns=rows.columns, traits=traits, select=select)
    return replace(top, inputs=(replace(source, inputs=(local,), traits=replace(source.traits, is_changing=True)),))
