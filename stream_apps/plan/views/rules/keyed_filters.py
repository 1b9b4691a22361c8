"""Lets a comparison with the total of a row's key read only the rows between the old and the new total.

    readings r WHERE power > (SELECT avg(power) FROM readings WHERE meter = r.meter)

is first planned as a join, in which each new mean meets all readings of its meter. A `KeyedFilter` sorts them by power.

A "bound" is the expression of the total that the rows are compared with.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.compact.event_paths import has_events
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.nodes import (
    SUMMARIZING_KINDS,
    WHOLE_SCOPE,
    Access,
    DeltaJoin,
    Exchange,
    Join,
    KeyedFilter,
    Map,
    Node,
    Recompute,
    ViewScan,
    is_number,
    is_time,
)
from fluvial.stream_apps.plan.views.rules.dynamic_filters import compute_as, find_operands
from fluvial.stream_apps.plan.views.subquery_joins import is_null_without
from fluvial.stream_apps.plan.views.syntax import conjuncts_of, parse_expression, signature, substitute

# Rows with equal values are spread over this many positions, so that a new row does not cause all of them to be computed again.
_SPREAD = 1 << 24


def filter_by_totals(builder: Builder, node: Node) -> Node:
    """Replace an inner join of a pruned plan, if it only compares rows with the single total of their key."""
    if type(node) is not DeltaJoin or node.fallible_condition == "true":
        return node
    if any(is_time(builder.types[column]) for column in node.accesses[0].scope):  # such a key soon gets no more rows
        return node
    is_unique = [rows.traits.is_unique_by(one.scope) for rows, one in zip(node.inputs, node.accesses, strict=True)]
    if sum(is_unique) != 1:
        return node
    totals = node.inputs[is_unique.index(True)]
    if not _is_summary(totals) or not set(node.columns).isdisjoint(totals.columns):
        return node
    rows_side = is_unique.index(False)
    if not _accumulates(builder, node.inputs[rows_side]):  # for a few rows, the join is faster
        return node
    return _plan_filter(builder, node, rows_side) or node


def _accumulates(builder: Builder, rows: Node) -> bool:
    """Return whether the rows of a node keep growing, because they are events or have a time in their key."""
    return has_events(rows) or any(is_time(builder.types[column]) for column in rows.traits.key)


def _is_summary(node: Node) -> bool:
    """Return whether a node has totals or first rows. Unlike the rows of a table, these change with most events."""
    if isinstance(node, Map | Exchange | ViewScan):
        return _is_summary(node.sources[0])
    return isinstance(node, Recompute) and node.kind in SUMMARIZING_KINDS


def _plan_filter(builder: Builder, join: DeltaJoin, rows_side: int) -> Node | None:
    """Return the `KeyedFilter` that replaces a join, whose input ``rows_side`` has the rows; None if none can."""
    rows = join.inputs[rows_side]
    totals = join.inputs[1 - rows_side]
    row_key = join.accesses[rows_side].scope
    total_key = join.accesses[1 - rows_side].scope
    condition = parse_expression(join.fallible_condition)
    operands = find_operands(builder, rows, totals, condition)
    if operands is None or operands.other_terms:
        return None
    compared_type = operands.compared_type
    if not (is_number(compared_type) or is_time(compared_type)):
        return None
    rows, row_columns = compute_as(builder, rows, [operands.value], [compared_type], (*row_key, *join.columns))
    bounds, bound_columns = compute_as(
        builder, totals, operands.bounds, [compared_type] * len(operands.bounds), total_key
    )
    value = row_columns[signature(operands.value)]
    conditions = conjuncts_of(substitute(condition, row_columns | bound_columns))
    # Nulls cannot be spread.
    if not any(is_null_without([value], part) for part in conditions):
        return None
    if value not in rows.traits.not_null:
        rows = builder.filter(rows, [parse_expression(f"{value} IS NOT NULL")])
    equalities = [parse_expression(" = ".join(pair)) for pair in zip(row_key, total_key, strict=True)]
    filtered = plan_join(builder, rows, bounds, "SEMI", [*equalities, *conditions])
    assert isinstance(filtered, Join)
    unused = set(rows.columns) - set(join.columns)
    return replace(
        KeyedFilter(**vars(filtered), bounds=tuple(dict.fromkeys(bound_columns.values()))),
        columns=join.columns,
        traits=join.traits,
        select={column: text for column, text in filtered.select.items() if column not in unused},
        accesses=(Access(row_key, value, spread=_SPREAD), Access(total_key, None, WHOLE_SCOPE, WHOLE_SCOPE)),
    )
