"""Plans what depends on the order of rows: window functions, ``LIMIT`` and sessions.

lag(x) OVER (PARTITION BY k ORDER BY t)           scope k, position t, one row before
sum(x) OVER (PARTITION BY k ORDER BY t)           scope k, position t, all rows before
rank() OVER (PARTITION BY k ORDER BY x) <= 3      scope k, position x, the first three rows

Each becomes a `Recompute` node, which runs SQL over a part of its stored input after a change. Its `Access`, shown on the right,
says which part: the scope has the columns of ``PARTITION BY``, and the position is the first column of ``ORDER BY``. For a top N,
``head`` is the number of first rows that are read.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import reduce
from operator import or_

from fluvial.stream_apps.plan.views.builder import Builder, columns_of, exchange, gather, is_gathered, measure_interval
from fluvial.stream_apps.plan.views.expiry.event_times import list_expiring_times
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    POSITION,
    SCOPE,
    WHOLE_SCOPE,
    Access,
    Kind,
    Node,
    Reach,
    Recompute,
    is_number,
    is_time,
)
from fluvial.stream_apps.plan.views.series_macros import NEIGHBOUR_MACROS
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    arguments_of,
    column_of,
    fetch_value,
    integer_of,
    print_expression,
    print_order,
    reference,
    signature,
    substitute,
)

_ROW_BY_ROW = {SCOPE: SCOPE, POSITION: POSITION, IDENTITY: ID}
BY_ID: Tree = {"type": "ORDER_DEFAULT", "null_order": "ORDER_DEFAULT", "expression": reference(ID)}
_RANKS = ("rank", "dense_rank", "rank_dense")
_SHARES = ("percent_rank", "cume_dist", "fill")


def plan_windows(builder: Builder, node: Node, calls: Sequence[Tree]) -> tuple[Node, dict[str, str]]:
    """Return a node that also has a column for each window function, and these columns by `signature`."""
    by_window: dict[str, dict[str, Tree]] = {}
    for call in calls:
        window = signature({"partitions": call["partitions"], "orders": call["orders"]})
        by_window.setdefault(window, {})[signature(call)] = call
    columns: dict[str, str] = {}
    for same_window in by_window.values():
        node = _plan_window(builder, node, list(same_window.values()))
        columns |= zip(same_window, node.columns[-len(same_window) :], strict=True)
    return node, columns


def _plan_window(builder: Builder, node: Node, calls: list[Tree]) -> Recompute:
    parts = [*calls[0]["partitions"], *(order["expression"] for order in calls[0]["orders"])]
    parts += [part for call in calls for part in (*arguments_of(call), call["filter_expr"]) if part]
    parts = [part for part in parts if columns_of(part)]
    node, columns = builder.compute(node, parts)
    calls = substitute(calls, dict(zip(map(signature, parts), columns, strict=True)))
    partition = [column for part in calls[0]["partitions"] if (column := column_of(part))]
    access = builder.choose_access(partition)
    ordered = order_scope(builder, access, calls[0]["orders"])
    if ordered is not None and set(access.scope) == set(partition):
        before, after = zip(*map(_find_reach, calls), strict=True)
        access = replace(ordered, before=reduce(or_, before), after=reduce(or_, after))
    node = gather(node, access.scope)
    results = builder.new_columns([node], [print_expression(_break_ties(call)) for call in calls], "FROM __input0")
    is_ranking = all(call["function_name"] in ("rank", "row_number") and not call.get("arg_orders") for call in calls)
    window = _extend_rows(node, "ranking" if is_ranking else "window", results, "FROM __input0", access)
    return replace(window, event_times=list_expiring_times(node, builder.types)) if is_ranking else window


def _extend_rows(node: Node, kind: Kind, results: dict[str, str], clauses: str, access: Access) -> Recompute:
    return Recompute(
        kind=kind,
        inputs=(node,),
        columns=(*node.columns, *results),
        traits=replace(node.traits, is_changing=True),
        select=_ROW_BY_ROW | {column: column for column in node.columns} | results,
        clauses=clauses,
        accesses=(access,),
    )


def order_scope(builder: Builder, access: Access, orders: Sequence[Tree]) -> Access | None:
    """Return an access whose positions follow ``ORDER BY``; None if its first column cannot be a position."""
    column = column_of(orders[0]["expression"]) if orders else None
    if column is None or not (is_time(builder.types[column]) or is_number(builder.types[column])):
        return None
    is_descending = orders[0]["type"] == "DESCENDING"
    return replace(
        access, position=column, is_descending=is_descending, has_nulls_first=orders[0]["null_order"] == "NULLS FIRST"
    )


def _break_ties(call: Tree) -> Tree:
    """Order equal rows by their ids where SQL leaves their order open, so that each part of a scope sees the same order."""
    function = call["function_name"]
    has_row_frame = call["start"].endswith("ROWS") or call["end"].endswith("ROWS")
    counts_rows = function in ("row_number", "lag", "lead", "ntile") or (
        has_row_frame and function not in (*_RANKS, *_SHARES)
    )
    has_peers = call["exclude_clause"] in ("GROUP", "TIES") or any(
        bound.startswith("EXPR") and not bound.endswith("ROWS") for bound in (call["start"], call["end"])
    )
    return call | {"orders": [*call["orders"], BY_ID]} if counts_rows and not has_peers else call


def _find_reach(call: Tree) -> tuple[Reach, Reach]:
    """Return how far a window function reads before and after its row."""
    function = call["function_name"]
    if call.get("arg_orders") or function in (*_SHARES, "ntile"):
        return WHOLE_SCOPE, WHOLE_SCOPE
    if function in (*_RANKS, "row_number"):
        return WHOLE_SCOPE, Reach()
    if function in ("lag", "lead"):
        arguments = arguments_of(call)
        rows = integer_of(arguments[1]) if len(arguments) > 1 else 1
        if rows is None or rows < 0 or any(argument.get("name") for argument in call["arguments"]):
            return WHOLE_SCOPE, WHOLE_SCOPE
        reach = WHOLE_SCOPE if call["ignore_nulls"] else Reach(rows=rows)
        return (reach, Reach()) if function == "lag" else (Reach(), reach)
    before = Reach()
    after = Reach()
    for bound, size in ((call["start"], call["start_expr"]), (call["end"], call["end_expr"])):
        if bound.startswith("CURRENT_ROW"):
            continue
        if bound.startswith("UNBOUNDED"):
            reach = WHOLE_SCOPE
        elif bound.endswith("ROWS") and (rows := integer_of(size)) is not None and rows >= 0:
            reach = Reach(rows=rows)
        elif bound.endswith("RANGE") and (distance := measure_interval(size)) is not None and distance >= 0:
            reach = Reach(distance)
        else:
            return WHOLE_SCOPE, WHOLE_SCOPE
        if "PRECEDING" in bound:
            before |= reach
        else:
            after |= reach
    return before, after


def limit_ranking(node: Node, conditions: Sequence[Tree]) -> Node:
    """Return a ranking that only reads and keeps its first rows, if a condition such as ``rank <= 3`` drops the others."""
    if not isinstance(node, Recompute) or node.kind != "ranking":
        return node
    for condition in conditions:
        if condition["type"] not in ("COMPARE_EQUAL", "COMPARE_LESSTHAN", "COMPARE_LESSTHANOREQUALTO"):
            continue
        rank = column_of(condition["left"]) or ""
        head = integer_of(condition["right"]) or 0
        if head < 1 or rank not in node.select or rank in node.inputs[0].columns:
            continue
        access = node.accesses[0]
        # Rows are identified by their ranks, so that a new leader replaces a row in Cassandra and leaves no tombstone.
        select = {**node.select, IDENTITY: node.select[rank]}
        if access.before == WHOLE_SCOPE:
            access = replace(access, after=WHOLE_SCOPE, head=head)
            select[POSITION] = "0"
        clauses = f"{node.clauses} QUALIFY {node.select[rank]} <= {head}"
        traits = replace(node.traits, key=access.scope, is_unique=False)
        top = replace(node, kind="top", select=select, clauses=clauses, accesses=(access,), traits=traits)
        window = node.select[rank].partition(" OVER ")[2]
        return replace(top, rank_limit=head, top_rows=head, top_rank=f"rank() OVER {window}")
    return node


def plan_limit(builder: Builder, node: Node, orders: Sequence[Tree], limit: int, offset: int) -> Node:
    """Plan ``ORDER BY … LIMIT … OFFSET`` over plain columns. Each partition passes on only its own first rows."""
    access = (
        order_scope(builder, Access(before=WHOLE_SCOPE, after=WHOLE_SCOPE, head=limit + offset), orders) or Access()
    )
    # Without the table, a name would mean the result's column, in which an enum is a text.
    order_by = "ORDER BY " + ", ".join(
        print_order(f"__input0.{print_expression(order['expression'])}", order) for order in (*orders, BY_ID)
    )

    def take_first(rows: Node, limit_clause: str) -> Recompute:
        first_rows = _extend_rows(rows, "top", {}, f"FROM __input0 {order_by} {limit_clause}", access)
        times = list_expiring_times(rows, builder.types)
        return replace(first_rows, top_rows=limit + offset, top_rank=f"rank() OVER ({order_by})", event_times=times)

    if not is_gathered(node, ()):
        node = exchange(take_first(node, f"LIMIT {limit + offset}"), ())
    top = take_first(node, f"LIMIT {limit} OFFSET {offset}")
    select = {**top.select, POSITION: "0", IDENTITY: f"row_number() OVER ({order_by})"}
    return replace(top, select=select, traits=replace(top.traits, key=(), is_unique=False))


def plan_places(builder: Builder, node: Node, call: Tree) -> Recompute:
    """Return the rows of a top N with a column for ``call``, a ``row_number()`` that also becomes the identity of a row."""
    ranking = _plan_window(builder, node, [call])
    access = builder.choose_access(filter(None, map(column_of, call["partitions"])))
    select = {**ranking.select, IDENTITY: ranking.select[ranking.columns[-1]]}
    return replace(ranking, select=select, accesses=(access,), reads_top_rows=True)


def plan_sessions(builder: Builder, node: Node, key: Sequence[Tree], time: Tree, gap: Tree) -> Node:
    """Return a node that also has the start and the end of each row's session."""
    node, (time_column, *key_columns) = builder.compute(node, [time, *key])
    access = builder.choose_access(key_columns)
    if (
        set(access.scope) == set(key_columns)
        and is_time(builder.types[time_column])
        and (size := measure_interval(gap) or 0) > 0
    ):
        access = Access(access.scope, time_column, Reach(gap=size), Reach(gap=size))
    clauses = f"FROM session(__input0, ({', '.join(key_columns)}), {time_column}, {print_expression(gap)})"
    node = gather(node, access.scope)
    results = builder.new_columns([node], ["window_start", "window_end"], clauses)
    sessions = _extend_rows(node, "session", results, clauses, access)
    return replace(sessions, traits=replace(sessions.traits, not_null=sessions.traits.not_null | set(results)))


def plan_neighbours(
    builder: Builder, node: Node, name: str, key: Sequence[Tree], arguments: Mapping[str, Tree]
) -> Recompute:
    """Return a node with the columns that the macro ``name`` computes from the neighbours of each row in a time series."""
    macro = NEIGHBOUR_MACROS[name]
    node, (time, value, *key_columns) = builder.compute(
        node, [arguments["time_column"], arguments["value_column"], *key]
    )
    access = builder.choose_access(key_columns)
    if set(access.scope) == set(key_columns):
        access = replace(access, position=time, before=Reach(rows=macro.earlier_rows), after=Reach(rows=1))
    gap = print_expression(arguments["gap"])
    last = ID if "tie" in arguments else print_expression(arguments["max_rate"])
    clauses = f"FROM {name}(__input0, ({', '.join(key_columns)}), {time}, {value}, {gap}, {last})"
    node = gather(node, access.scope)
    results = builder.new_columns([node], macro.columns, clauses)
    longest_gap_us = fetch_value(
        f"ceil(epoch_us({gap}) * if(year({gap}) = 0 AND month({gap}) = 0, 1, 31 / 30))::BIGINT"
    )
    return replace(_extend_rows(node, "window", results, clauses, access), lookahead_us=longest_gap_us)
