"""Turns a window of ranks into a top N, for the filters and limits that the translation does not recognise.

rank() … BETWEEN 2 AND 5        3 >= row_number() …        rank() … IN (1, 2)        dense_rank() … <= 3
SELECT rank() OVER (ORDER BY score DESC) … ORDER BY score DESC LIMIT 10

The translation only knows the form ``rank <= 3``, in `limit_ranking`. A window node computes the ranks of all rows after a
change, while a `TopN` node usually reads only the first rows. The filter or limit itself stays in the plan.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.expiry.links import list_links
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    SCOPE,
    WHOLE_SCOPE,
    Map,
    Node,
    Recompute,
    RunningWindow,
    TopN,
)
from fluvial.stream_apps.plan.views.rules.changing_tops import bound_top
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    conjuncts_of,
    find,
    integer_of,
    is_window,
    parse_expression,
    print_expression,
    reference,
)
from fluvial.stream_apps.plan.views.windows import BY_ID

_DENSE_RANKS = ("dense_rank", "rank_dense")
_RANKS = ("rank", "row_number", *_DENSE_RANKS)


def limit_filtered_ranks(builder: Builder, node: Node) -> Node:
    """Replace the window before a filter, if it computes only ranks, and the filter keeps only the first of them."""
    if not isinstance(node, Map) or node.source != "__input0":
        return node
    [window] = node.inputs
    if not isinstance(window, Recompute) or not _can_limit(builder, window):
        return node
    conditions = [parse_expression(text) for text in (window.qualify, node.where) if text]
    for rank, limit in _find_limits(conditions, _parse_results(window)):
        return replace(node, inputs=(_limit_window(builder, window, rank, limit),))
    return node


def limit_sorted_ranks(builder: Builder, node: Node) -> Node:
    """Replace the window before a ``LIMIT``, if it computes only ranks, and the limit follows their order."""
    if not isinstance(node, TopN) or node.rank_limit:
        return node
    [window] = node.inputs
    if not isinstance(window, Recompute) or window.qualify or not _can_limit(builder, window):
        return node
    limit_order = [_describe_order(order) for order in parse_expression(node.top_rank)["orders"]]
    for column, call in _parse_results(window).items():
        # The ids that break ties differ between the two nodes, so all ties must pass.
        orders = [order for order in call["orders"] if column_of(order["expression"]) != ID]
        has_same_order = limit_order[: len(orders)] == [_describe_order(order) for order in orders]
        is_sorted_by_rank = limit_order[0] == _describe_order(BY_ID | {"expression": reference(column)})
        if orders and (has_same_order or is_sorted_by_rank):
            rank = parse_expression("rank() OVER ()") | {"partitions": call["partitions"], "orders": orders}
            return replace(node, inputs=(_limit_window(builder, window, rank, node.top_rows),))
    return node


def _describe_order(order: Tree) -> tuple[set[str], bool, bool]:
    return columns_of(order["expression"]), order["type"] == "DESCENDING", order["null_order"] == "NULLS FIRST"


def _can_limit(builder: Builder, window: Recompute) -> bool:
    if window.kind not in ("window", "ranking") or window.reads_top_rows:
        return False
    # Ranks in the order of time become final, which lets rows expire. A top N would keep them.
    if any(link.sides[0].before == WHOLE_SCOPE for link in list_links(window, builder.types)):
        return False
    calls = find([*_parse_results(window).values(), parse_expression(window.qualify or "true")], is_window)
    return all(call["function_name"] in _RANKS and not call.get("arg_orders") for call in calls)


def _parse_results(window: Recompute) -> dict[str, Tree]:
    calls = window.calls if isinstance(window, RunningWindow) else window.select
    return {name: parse_expression(calls[name]) for name in window.columns if name not in window.inputs[0].columns}


def _limit_window(builder: Builder, window: Recompute, rank: Tree, limit: int) -> Node:
    """Return a `TopN` with the rows of a window up to a rank, or that window if no `TopN` can replace it."""
    top = bound_top(builder, _plan_top(window, rank, limit))
    if not isinstance(top, TopN):
        return window
    # Only the last step may drop leading rows: the ranks within a partition are not the final ones.
    return replace(top, clauses=f"{top.clauses} AND {window.qualify}") if window.qualify else top


def _find_limits(conditions: Sequence[Tree], results: Mapping[str, Tree]) -> Iterator[tuple[Tree, int]]:
    """Yield the calls of ranks, each with a number that the conditions don't let it exceed."""
    for condition in (part for whole in conditions for part in conjuncts_of(whole)):
        for operand, bounds in _list_upper_bounds(condition):
            rank = results.get(column_of(operand) or "", operand)
            limits = [integer_of(bound) or 0 for bound in bounds]
            if is_window(rank) and min(limits) > 0:
                yield rank, max(limits)


def _list_upper_bounds(condition: Tree) -> Iterator[tuple[Tree, list[Tree]]]:
    """Yield the operands that can be at most the greatest of some others."""
    kind = condition["type"].removesuffix("OREQUALTO")
    if kind in ("COMPARE_EQUAL", "COMPARE_LESSTHAN"):
        yield condition["left"], [condition["right"]]
    if kind in ("COMPARE_EQUAL", "COMPARE_GREATERTHAN"):
        yield condition["right"], [condition["left"]]
    if kind == "COMPARE_BETWEEN":
        yield condition["input"], [condition["upper"]]
    if kind == "COMPARE_IN":
        operand, *choices = condition["children"]
        yield operand, choices


def _plan_top(window: Recompute, rank: Tree, limit: int) -> Recompute:
    """Return a plain top N with the columns of a window, and its rows for which the call ``rank`` is at most ``limit``."""
    [access] = window.accesses
    has_dense_ranks = rank["function_name"] in _DENSE_RANKS and limit > 1
    if access.before == WHOLE_SCOPE and not has_dense_ranks:
        access = replace(access, after=WHOLE_SCOPE, head=limit)
    select = {column: column for column in window.columns}
    select |= {column: print_expression(result) for column, result in _parse_results(window).items()}
    call = print_expression(rank)
    return Recompute(
        kind="top",
        inputs=window.inputs,
        columns=window.columns,
        traits=window.traits,
        select={SCOPE: SCOPE, IDENTITY: ID, **select},
        clauses=f"FROM __input0 QUALIFY {call} <= {limit}",
        accesses=(access,),
        rank_limit=limit,
        top_rows=limit,
        top_rank=f"rank() OVER {call.partition(' OVER ')[2]}",
        has_dense_ranks=has_dense_ranks,
    )
