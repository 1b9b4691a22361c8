"""Lets a condition keep the expressions of a subquery from failing, as in DuckDB.

    Map(amount = text::INT WHERE active) → Map(WHERE kind = 'number')

becomes

    Map(amount = text::INT WHERE kind = 'number' AND active) → Map(WHERE kind = 'number')

The guard is a copy of the condition. It also sees rows that the subquery drops, so it lets those pass for which it fails.

A row for which an expression fails becomes a dead letter. DuckDB applies the outer condition first, and so never evaluates the
expression for such a row.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder, calls_function, columns_of
from fluvial.stream_apps.plan.views.infallible import is_safe_condition, is_safe_value
from fluvial.stream_apps.plan.views.nodes import Map, Node, Union, columns_in, replace_columns
from fluvial.stream_apps.plan.views.syntax import (
    Tree,
    conjuncts_of,
    function_of,
    is_subquery,
    parse_expression,
    print_expression,
    walk,
)


def guard_expressions(builder: Builder, node: Node) -> Node:
    """If a node is a filter, copy its conditions into the earlier maps whose expressions can fail."""
    if not isinstance(node, Map) or not node.where or not isinstance(node.inputs[0], Map | Union):
        return node
    [source] = node.inputs
    for condition in filter(_can_be_tried, conjuncts_of(parse_expression(node.where))):
        source = _add_guard(builder, source, condition)
    return node if source is node.inputs[0] else replace(node, inputs=(source,))


def _can_be_tried(condition: Tree) -> bool:
    """Return whether a condition can be copied into ``try()``: it has no Python function, ``error()`` or subquery."""
    is_volatile = calls_function(condition) or any(function_of(part) == "error" for part in walk(condition))
    return not is_volatile and not any("class" in part and is_subquery(part) for part in walk(condition))


def _add_guard(builder: Builder, node: Node, condition: Tree) -> Node:
    """Return a node with guards; the same object if it needs none."""
    if not isinstance(node, Map | Union) or not columns_of(condition) <= set(node.columns):
        return node
    if isinstance(node, Map):
        earlier = _express_by_input(builder, node, condition)
        if earlier is None:
            return node
        condition = earlier
    inputs = tuple(_add_guard(builder, source, condition) for source in node.inputs)
    if any(new is not old for new, old in zip(inputs, node.inputs, strict=True)):
        return replace(node, inputs=inputs)
    if not isinstance(node, Map) or not _can_fail(builder, node):
        return node
    guard = print_expression(condition)
    if not is_safe_condition(builder, node.inputs[0], condition):
        guard = f"coalesce(try(coalesce(({guard})::BOOLEAN, false)), true)"
    return replace(node, where=f"{guard} AND {node.where}" if node.where else guard)


def _express_by_input(builder: Builder, node: Map, condition: Tree) -> Tree | None:
    """Return a condition over the input of a node; None if it would repeat expressions that can fail or cost much."""
    [source] = node.inputs
    definitions = {column: node.computed[column] for column in columns_of(condition) & node.computed.keys()}
    if not columns_in(*definitions.values()) | (columns_of(condition) - definitions.keys()) <= set(source.columns):
        return None
    if not definitions:
        return condition
    if node.multiplies:
        return None
    # A bare literal would adapt its type to the condition.
    casts = {column: f"CAST({text} AS {builder.types[column]})" for column, text in definitions.items()}
    is_safe = all(is_safe_value(builder, source, parse_expression(text)) for text in definitions.values())
    return parse_expression(replace_columns(print_expression(condition), casts)) if is_safe else None


def _can_fail(builder: Builder, node: Map) -> bool:
    [source] = node.inputs
    if node.multiplies or node.source != "__input0":
        return True
    expressions = (parse_expression(text) for text in node.computed.values() if text not in source.columns)
    return not all(is_safe_value(builder, source, expression) for expression in expressions)
