"""Aggregates events before their join with a changing table, in the cases that the rule in `eager_aggregation` leaves out.

SELECT country, day, count(DISTINCT user) FROM likes JOIN users USING (user) GROUP BY ALL       a total by (user, day) first
SELECT post, count(like_id) FROM posts LEFT JOIN likes USING (post) GROUP BY ALL                a total by post first

These cases are outer joins, and joins that several totals read, as for a distinct count. One early total computes the partial
results for all readers, and each reader merges them after the join. So the join neither receives nor stores single events.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.expiry.first_stateful_nodes import has_own_events
from fluvial.stream_apps.plan.views.infallible import cannot_fail
from fluvial.stream_apps.plan.views.nodes import (
    OPTIONAL_SIDES,
    Accumulate,
    DeltaJoin,
    Map,
    Node,
    Partial,
    Total,
    columns_in,
    find_functions,
)
from fluvial.stream_apps.plan.views.rules.eager_aggregation import extend_rows, join_totals, merge_totals
from fluvial.stream_apps.plan.views.rules.key_joins import compares_only_keys
from fluvial.stream_apps.plan.views.rules.summaries import accumulate
from fluvial.stream_apps.plan.views.syntax import parse_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange, list_nodes


def aggregate_before_joins(builder: Builder, root: Node) -> Node:
    """Return a plan in which each suitable join that only totals read gets totals of its events."""
    nodes = list_nodes(root)
    readers = defaultdict[Node, list[Node]](list)
    for node in nodes:
        for source in node.inputs:
            readers[source].append(node)
    rewritten: dict[Node, Node] = {}
    for node in nodes:
        if node not in rewritten:
            rewritten[node] = replace(node, inputs=tuple(rewritten[source] for source in node.inputs))
        if not isinstance(join := rewritten[node], DeltaJoin):
            continue
        computed: Mapping[str, str] = {}
        joined = node
        match readers[node]:
            case [Map(where="", multiplies=False) as mapping] if not find_functions(mapping):
                computed = mapping.computed
                joined = mapping
        totals = [reader for reader in readers[joined] if isinstance(reader, Total)]
        if totals and totals == readers[joined]:
            rewritten |= _replace_totals(builder, join, computed, totals)
    return rewritten[root]


def _replace_totals(
    builder: Builder, join: DeltaJoin, computed: Mapping[str, str], totals: Sequence[Total]
) -> dict[Node, Node]:
    """Return a replacement for each of the totals that read a join; an empty dict if the rule does not apply.

    ``computed`` has the columns that a map between the join and the totals adds.
    """
    side = int(join.inputs[0].traits.is_changing)
    events = before_exchange(join.inputs[side])
    if not has_own_events(events) or not join.inputs[1 - side].traits.is_changing:
        return {}
    if join.is_filter or join.event_times or not compares_only_keys(join, builder.types):
        return {}
    of_events = {column: text for column, text in computed.items() if columns_in(text) & set(events.columns)}
    of_others = {column: text for column, text in computed.items() if column not in of_events}
    is_optional = side in OPTIONAL_SIDES.get(join.join_type, ())
    # An expression can have a value for the nulls of a missing event.
    if (is_optional and of_events) or not columns_in(*of_events.values()) <= set(events.columns):
        return {}
    if not all(cannot_fail(builder, events, parse_expression(text)) for text in of_events.values()):
        return {}
    early = _aggregate_events(builder, extend_rows(events, of_events), join.accesses[side].scope, totals)
    if early is None:
        return {}
    join = join_totals(join, side, early)
    read_columns = columns_in(*early.partials, *of_others.values()).union(*(total.groups for total in totals))
    join = replace(join, columns=tuple(column for column in join.columns if column in read_columns))
    sources = {one: column for column, one in early.partials.items()}
    for column, one in early.partials.items():
        if is_optional and one.function == "count":  # count(*) includes a row without events
            sources[one] = builder.new_column("BIGINT", "partial result")
            of_others[sources[one]] = f"coalesce({column}, {int(one == Partial('count'))})"
    joined = extend_rows(join, of_others)
    return {total: _merge_total(builder, total, sources, joined) for total in totals}


def _aggregate_events(
    builder: Builder, events: Node, join_key: Sequence[str], totals: Sequence[Total]
) -> Accumulate | None:
    """Return the partial results of all totals by join key and group; None if that is impossible or saves little."""
    if any(not set(total.columns) <= {*total.groups, *total.partials} for total in totals):
        return None
    # There may be as many pairs of a key and a counted value as there are events.
    if any(total.counted_column in set(events.columns) - set(join_key) for total in totals):
        return None
    deciding = set(join_key).union(*(total.groups for total in totals))
    types = {one: builder.types[column] for total in totals for column, one in total.partials.items()}
    partials = {builder.new_column(sql_type, "partial result"): one for one, sql_type in types.items()}
    return accumulate(builder, events, tuple(column for column in events.columns if column in deciding), partials)


def _merge_total(builder: Builder, total: Total, sources: Mapping[Partial, str], joined: Node) -> Node:
    if not isinstance(total, Accumulate):
        return merge_totals(builder, total, sources, joined)
    partials = {column: Partial("sum", sources[one]) for column, one in total.partials.items()}
    return replace(total, inputs=(joined,), partials=partials)
