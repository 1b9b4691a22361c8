"""Warns about the nodes of a view that read many rows for each change, or store many rows for each input row.

The warnings call a node a step, as `fluvial explain` does. They combine `estimate_costs`, which says what a change reads, with
`estimate_growth`, which says which nodes accumulate rows (growing) and which ones most events change (busy).
"""

from collections.abc import Iterator

from fluvial.stream_apps.plan.views.costs import Cost, describe_node, estimate_costs
from fluvial.stream_apps.plan.views.growth import estimate_growth
from fluvial.stream_apps.plan.views.nodes import (
    DeltaJoin,
    Exchange,
    Join,
    Map,
    Node,
    Recompute,
    Scan,
    is_time,
    is_unique_in,
)
from fluvial.stream_apps.plan.views.planned import PlannedView


def describe_slow_steps(view: PlannedView) -> Iterator[str]:
    """Yield a warning for each query that runs as a whole, and one for the worst other node.

    Each warning continues "view NAME …".
    """
    reference = f"(see `fluvial explain {view.name}`)"
    for node in view.nodes:
        if isinstance(node, Recompute) and node.fallback:
            yield f"recomputes a {node.description}; each change reads all rows of that query, in one partition {reference}"
    if reread := next(describe_rereads(view), None):
        yield f"can become slower as events accumulate: {reread} {reference}"
    elif cause := next(_describe_unkeyed_steps(view), None):
        yield f"keeps all rows of a step in one partition: {cause} {reference}"
    elif comparison := next(_describe_pairwise_steps(view), None):
        yield f"compares all pairs of rows again and again: {comparison} {reference}"
    elif pairs := next(_describe_stored_pairs(view), None):
        yield f"can store far more rows than its tables have: {pairs} {reference}"


def _list_unlimited_costs(view: PlannedView) -> Iterator[tuple[Recompute, Cost]]:
    """Yield each node with those of its ordinary costs that no time limit in that node bounds."""
    for node in view.nodes:
        if not isinstance(node, Recompute) or node.fallback or _matches_details(view, node):
            continue
        for cost in estimate_costs(view, node):
            if cost.grows_with_history and not cost.is_rare and not _reads_only_new_matches(view, node, cost):
                yield node, cost


def _reads_only_new_matches(view: PlannedView, node: Recompute, cost: Cost) -> bool:
    """Return whether a change in a join on equal keys meets other rows than the change before it.

    The total of a key meets all rows of that key again. In a join on the key and its maximum, it meets those with the new value.
    """
    if not isinstance(node, DeltaJoin):
        return False
    [changed] = cost.changed_inputs
    access = node.accesses[node.inputs.index(changed)]
    if not is_unique_in(changed, access):
        return type(node) is DeltaJoin
    return any(view.types[column] != "BOOLEAN" for column in set(access.scope) - set(changed.traits.key))


def _matches_details(view: PlannedView, node: Recompute) -> bool:
    """Return whether a node only matches the parts of one whole, like the items of an order, which are few.

    These share the first column of a primary key that has no time.
    """
    first_columns = set()
    for scan in (one for one in view.nodes if isinstance(one, Scan)):
        table = view.tables[scan.table]
        has_time_in_key = any(is_time(column.type) for column in table.columns if column.name in table.primary_key)
        if table.primary_key and not has_time_in_key:
            first_columns |= {column for column, name in scan.fields.items() if name == table.primary_key[0]}
    return len(node.accesses) == 2 and all(first_columns.intersection(access.scope) for access in node.accesses)


def _describe_cost(view: PlannedView, node: Recompute, cost: Cost) -> str:
    return f"in step {view.nodes.index(node) + 1} ({describe_node(view, node)}), {cost.work}"


def describe_rereads(view: PlannedView) -> Iterator[str]:
    """Yield what each step reads for an ordinary event, if that grows with the history."""
    growth = estimate_growth(view)
    for node, cost in _list_unlimited_costs(view):
        is_frequent = not growth.busy.isdisjoint(cost.changed_inputs or node.inputs)
        if is_frequent and not growth.growing.isdisjoint(cost.read_inputs or node.inputs):
            advice = "add a time bucket or a time limit"
            if node.kind == "subquery" and node.accesses[0].scope:
                advice = "add a time limit, or join a query that has GROUP BY or DISTINCT ON instead of the subquery"
            yield f"{_describe_cost(view, node, cost)}; unless these are few, {advice}"


def _describe_pairwise_steps(view: PlannedView) -> Iterator[str]:
    """Yield each join or subquery that an ordinary change repeats for many rows on both sides."""
    busy = estimate_growth(view).busy or set(view.nodes)  # without events, any table may be the busy one
    for node, cost in _list_unlimited_costs(view):
        reads_both_sides = not cost.read_inputs
        is_frequent = not busy.isdisjoint(cost.changed_inputs)
        if reads_both_sides and is_frequent and not any(map(is_unique_in, node.inputs, node.accesses, strict=False)):
            yield (
                f"{_describe_cost(view, node, cost)}; unless these are few, add an equality to its condition, "
                "or use a window function such as rank()"
            )


def _describe_stored_pairs(view: PlannedView) -> Iterator[str]:
    """Yield each join whose pairs are stored, if the keys of both sides say that a row can have many matches."""
    for node in view.nodes:
        if (
            not isinstance(node, Join)
            or node.is_filter
            or node.join_type.startswith("ASOF")
            or _matches_details(view, node)
        ):
            continue
        has_known_keys = all(source.traits.is_unique for source in node.inputs)
        is_many_to_many = has_known_keys and not any(map(is_unique_in, node.inputs, node.accesses, strict=False))
        is_unlimited = all(cost.grows_with_history for cost in estimate_costs(view, node))
        if is_many_to_many and is_unlimited and (node.stores_output or _is_stored_later(view, node)):
            yield (
                f"in step {view.nodes.index(node) + 1} ({describe_node(view, node)}), the rows of both sides can have "
                "many matches, and all these pairs are stored; unless they are few, filter or aggregate before the join"
            )


def _is_stored_later(view: PlannedView, rows: Node) -> bool:
    readers = (node for node in view.nodes if rows in node.inputs)
    return any(_is_stored_later(view, one) if isinstance(one, Map | Exchange) else one.stores_input for one in readers)


def _describe_unkeyed_steps(view: PlannedView) -> Iterator[str]:
    """Yield the cause and the way out for each step whose SQL seems to have a key, but which has none."""
    for node in view.nodes:
        if not isinstance(node, Recompute) or any(access.scope for access in node.accesses):
            continue
        if isinstance(node, Join) and node.has_unused_equality:
            yield "a join cannot use its equality as a key; compare single values of the same plain type"
        elif len(node.grouping_sets) > 1:
            yield "its grouping sets have no partial results; compute each set in a query of its own"
