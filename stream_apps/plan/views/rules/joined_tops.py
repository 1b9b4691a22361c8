"""Reduces what a top N over a many-to-many join stores. Without this rule, it stores each joined row as a candidate.

    follows JOIN posts USING (author) QUALIFY row_number() OVER (PARTITION BY reader ORDER BY t DESC) <= 20

Only the newest 20 posts of an author can be among those of any reader, so only these are joined. And candidates have only the
keys of their posts: the texts are looked up for the chosen ones, and a last top N gives these their ranks and their ids.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from functools import partial

from fluvial.stream_apps.plan.views.builder import Builder, columns_of, exchange
from fluvial.stream_apps.plan.views.infallible import is_safe_condition
from fluvial.stream_apps.plan.views.join_order.graph import build_graph, list_applied_filters
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.nodes import (
    ID,
    IDENTITY,
    SHUFFLE,
    DeltaJoin,
    Exchange,
    Map,
    Node,
    Recompute,
    Scan,
    Traits,
    columns_in,
    is_number,
    is_time,
    is_unique_in,
)
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.syntax import Tree, parse_expression, reference
from fluvial.stream_apps.plan.views.traversal import list_nodes, reads_events, rewrite_nodes
from fluvial.stream_apps.plan.views.windows import limit_ranking, plan_windows


@dataclass(frozen=True)
class _Lookup:
    """The rows of a table from which ``columns`` can be read again by their primary key."""

    rows: Node
    columns: tuple[str, ...]


def narrow_tops(builder: Builder, root: Node, outputs: Set[str]) -> Node:
    """Apply both reductions to each such top N. The plan must not be pruned yet, so that it has the keys of all tables."""
    tops = filter(_is_top, list_nodes(prune_columns(root, outputs)))
    carried_columns = {column for top in tops for column in top.columns}
    return rewrite_nodes(root, partial(_narrow_top, builder, carried_columns)) if carried_columns else root


def _is_top(node: Node) -> bool:
    return type(node) is Recompute and node.kind == "top" and node.top_rows > 0


def _narrow_top(builder: Builder, carried_columns: Set[str], top: Node) -> Node:
    # A top N of events stores no candidates.
    if not _is_top(top) or reads_events(top) or (join := _find_multiplying_join(top.inputs[0])) is None:
        return top
    assert isinstance(top, Recompute)
    lookups = _list_lookups(builder, join, carried_columns - columns_in(top.top_rank))
    top = replace(top, inputs=(_replace_join(top.inputs[0], _limit_matches(builder, join, top)),))
    # Later nodes rely on its partitioning, which an exchange can only restore in the shuffle topic.
    if not lookups or not top.rank_limit or top.traits.place != SHUFFLE:
        return top
    rows: Node = _prepare_for_join(top)
    for lookup in lookups:
        rows = _look_up(builder, rows, lookup)
    partitioning = top.traits.partitioning
    assert partitioning is not None
    # The lookups scatter the rows of each scope over a backlog.
    return replace(top, inputs=(exchange(rows, partitioning),), sorts_few_scopes=True)


def _find_multiplying_join(rows: Node) -> DeltaJoin | None:
    """Return the join that has the same rows as a node, if each of its sides can have several rows with one key."""
    while isinstance(rows, Exchange) or (isinstance(rows, Map) and not rows.where and not rows.multiplies):
        [rows] = rows.inputs
    if type(rows) is not DeltaJoin or any(map(is_unique_in, rows.inputs, rows.accesses, strict=False)):
        return None
    return rows


def _replace_join(rows: Node, join: DeltaJoin) -> Node:
    return join if isinstance(rows, DeltaJoin) else replace(rows, inputs=(_replace_join(rows.inputs[0], join),))


def _limit_matches(builder: Builder, join: DeltaJoin, top: Recompute) -> DeltaJoin:
    """Return a join with only the first rows of each key on one side, if that side alone decides the order of a top N."""
    window = parse_expression(top.top_rank)
    partition = columns_of({"partitions": window["partitions"]})
    orders = [order for order in window["orders"] if columns_of(order["expression"])]
    if join.fallible_condition != "true" or not orders or not partition <= set(join.columns):
        return join
    for side, rows in enumerate(join.inputs):
        if columns_of({"orders": orders}) <= set(rows.columns):
            groups = [*join.accesses[side].scope, *(column for column in rows.columns if column in partition)]
            breaks_ties = window["orders"][-1]["expression"].get("column_names", [""])[-1] == ID
            call = _build_call("row_number" if breaks_ties else "rank", groups, orders)
            first_rows = _keep_first_rows(builder, rows, call, top.top_rows)
            return replace(join, inputs=(*join.inputs[:side], first_rows, *join.inputs[side + 1 :]))
    return join


def _build_call(function: str, groups: Sequence[str], orders: Sequence[Tree]) -> Tree:
    # The orders of a LIMIT name their table too.
    plain_orders = [order | {"expression": reference(*columns_of(order["expression"]))} for order in orders]
    partitions = list(map(reference, dict.fromkeys(groups)))
    return parse_expression(f"{function}() OVER ()") | {"partitions": partitions, "orders": plain_orders}


def _keep_first_rows(builder: Builder, rows: Node, call: Tree, limit: int) -> Recompute:
    ranking, _ = plan_windows(builder, rows, [call])
    top = limit_ranking(ranking, [parse_expression(f"{ranking.columns[-1]} <= {limit}")])
    assert isinstance(top, Recompute)
    return _prepare_for_join(top)


def _prepare_for_join(top: Recompute) -> Recompute:
    """Return a top N that a join can read cheaply.

    Without ranks, a new leader changes two rows, instead of all that it passes. And a backlog passes on only its last leaders.
    """
    [rows] = top.inputs
    select = {name: text for name, text in top.select.items() if name in rows.columns or name not in top.columns}
    return replace(top, columns=rows.columns, traits=rows.traits, select=select | {IDENTITY: ID}, sorts_few_scopes=True)


def _list_lookups(builder: Builder, join: DeltaJoin, passed_columns: Set[str]) -> list[_Lookup]:
    """Return the joined tables of which a top N only passes on texts, lists or other large values."""
    lookups = []
    for rows in build_graph(builder, join, set()).inputs:
        scan = rows
        while isinstance(scan, Map):
            [scan] = scan.inputs
        if not isinstance(scan, Scan) or not set(scan.columns) <= set(join.columns):
            continue
        columns = tuple(column for column in scan.columns if column in passed_columns and column not in scan.traits.key)
        if set(scan.traits.key) <= scan.traits.not_null and not all(_is_small(builder.types[one]) for one in columns):
            filters = [one for one in list_applied_filters(rows) if columns_of(one) <= set(scan.columns)]
            safe_filters = [one for one in filters if is_safe_condition(builder, scan, one)]
            lookups.append(_Lookup(builder.filter(scan, safe_filters), columns))
    return lookups


def _is_small(sql_type: str) -> bool:
    return is_number(sql_type) or is_time(sql_type) or sql_type in ("BOOLEAN", "UUID", "TIME")


def _look_up(builder: Builder, chosen: Node, lookup: _Lookup) -> Node:
    """Return the same rows, but with some columns from their table. Pruning then drops these from the earlier nodes."""
    kept_columns = tuple(column for column in chosen.columns if column not in lookup.columns)
    narrow = Map(inputs=(chosen,), columns=kept_columns, traits=chosen.traits)
    table = lookup.rows.traits
    copies = {key: builder.new_column(builder.types[key], builder.labels[key]) for key in table.key}
    traits = Traits(table.place, key=tuple(copies.values()), is_unique=True, not_null=table.not_null - copies.keys())
    values = Map(
        inputs=(lookup.rows,),
        columns=(*copies.values(), *lookup.columns),
        traits=traits,
        computed={copy: key for key, copy in copies.items()},
    )
    equalities = [parse_expression(f"{key} = {copy}") for key, copy in copies.items()]
    return plan_join(builder, narrow, values, "INNER", equalities)
