"""Keeps only the first events that can match another row. One is enough if it only matters whether there is any.

devices d ANTI JOIN readings r ON r.device = d.device AND r.t > d.installed       the latest reading of each device
devices LEFT JOIN readings r USING (device) WHERE r.device IS NULL                any reading of each device

A top N before the join selects these events, so the join does not store all of them. An `EventPath` has the nodes between the
events and the join. `EventValues` collects the values by which these nodes tell events apart, which become the groups of the top
N.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import duckdb

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.compact.event_paths import EventPath, list_conditions, list_paths
from fluvial.stream_apps.plan.views.compact.event_values import EventValues, NotCompactError
from fluvial.stream_apps.plan.views.compact.first_rows import plan_first_events
from fluvial.stream_apps.plan.views.nodes import Join, Map, Node, freezes_matches
from fluvial.stream_apps.plan.views.rules.summaries import can_be_read_again
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    column_of,
    conjuncts_of,
    parse_expression,
    print_expression,
    signature,
)
from fluvial.stream_apps.plan.views.traversal import before_exchange, exchange_like, reads_expiring_rows
from fluvial.stream_apps.plan.views.windows import BY_ID


def limit_filtering_join(builder: Builder, node: Node) -> Node:
    """Reduce the second input of a join that only tests for a match. The rule runs before columns are pruned."""
    if isinstance(node, Join) and node.join_type in ("SEMI", "ANTI"):
        return _limit_second_input(builder, node)
    if isinstance(node, Map) and isinstance(join := node.inputs[0], Join) and drops_matches(node, join):
        return replace(node, inputs=(_limit_second_input(builder, join),))
    return node


def drops_matches(mapping: Map, join: Join) -> bool:
    """Return whether a filter after a left join only passes the rows without a match."""
    if join.join_type != "LEFT" or not mapping.where:
        return False
    known_columns = {*join.inputs[1].traits.not_null, *(join.accesses[1].scope if join.has_strict_keys else ())}
    return any(
        condition["type"] == "OPERATOR_IS_NULL" and column_of(condition["children"][0]) in known_columns
        for condition in conjuncts_of(parse_expression(mapping.where))
    )


def _limit_second_input(builder: Builder, join: Join) -> Join:
    if freezes_matches(join):
        return join
    left, right = join.inputs
    matches = keep_one_match(builder, before_exchange(right), list_conditions(join))
    return replace(join, inputs=(left, exchange_like(right, matches)))


def keep_one_match(builder: Builder, rows: Node, conditions: Sequence[Tree]) -> Node:
    """Return a subset of ``rows`` that still has a match for each outer row which has any under ``conditions``."""
    for path in (*list_paths(rows), EventPath(rows)):
        if can_be_read_again(path.events):
            choices = (*conditions, None)
        else:  # a top N stores them, unlike the distinct keys of `membership`. So it needs an order, and rows that expire
            choices = tuple(conditions) if reads_expiring_rows(path.events) else ()
        for condition in choices:
            with suppress(NotCompactError, duckdb.Error):
                values = EventValues(builder, path.events)
                path.follow(values)
                if condition is None:
                    return keep_first_matches(values, path, conditions, [], 1)
                if order := _find_admitting_order(values, values.expand(condition)):
                    return keep_first_matches(values, path, conditions, [order], 1)
    return rows


def keep_first_matches(
    values: EventValues, path: EventPath, conditions: Sequence[Tree], orders: Sequence[Tree], limit: int
) -> Node:
    """Return the last node of a path, over only the first ``limit`` events of each group in the order ``orders``.

    ``conditions`` match the events with the outer row. The caller must have called ``path.follow(values)``.
    """
    for condition in map(values.expand, conditions):
        # Such a condition only cuts off the end of the order.
        admitting = _find_admitting_order(values, condition)
        if not (orders and admitting and _describe_order(values, admitting) == _describe_order(values, orders[0])):
            values.rewrite_condition(condition)
    return path.replace_events(plan_first_events(values, orders, "row_number", limit))


def _find_admitting_order(values: EventValues, condition: Tree) -> Tree | None:
    """Return the order in which the events that meet an inequality come first."""
    kind = condition["type"].removesuffix("OREQUALTO")
    if kind not in ("COMPARE_GREATERTHAN", "COMPARE_LESSTHAN"):
        return None
    for own, other in (("left", "right"), ("right", "left")):
        if values.is_of_events(condition[own]) and not values.reads_events(signature(condition[other])):
            is_greater = (kind == "COMPARE_GREATERTHAN") == (own == "left")
            return BY_ID | {"expression": condition[own], "type": "DESCENDING" if is_greater else "ASCENDING"}
    return None


def _describe_order(values: EventValues, order: Tree) -> tuple[str, bool, bool]:
    value = print_expression(values.expand(order["expression"]))
    return value, order["type"] == "DESCENDING", order["null_order"] == "NULLS FIRST"
