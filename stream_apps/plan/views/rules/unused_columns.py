"""Drops unused expressions that pruning keeps. DuckDB never computes them, so their errors must not cost a row.

SELECT copy FROM (SELECT text::INT, unnest(copies) AS copy …)       becomes     SELECT unnest(copies) …

Pruning removes the columns that no later node reads. It keeps all expressions of a map that multiplies rows, and all window
nodes. A row for which one of these fails would become a dead letter.
"""

import re
from collections.abc import Set
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.infallible import cannot_fail
from fluvial.stream_apps.plan.views.nodes import Map, Node, Recompute, Total, columns_in
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.rules.folds import can_fold
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import find, is_unnesting, parse_expression, print_expression
from fluvial.stream_apps.plan.views.traversal import list_nodes, rewrite_nodes

_TABLE_FUNCTION = re.compile(r'SELECT \* FROM [\w"]+\(')


def prune_unused(builder: Builder, root: Node, outputs: Set[str]) -> Node:
    """Prune a plan to the columns ``outputs``, and also drop the unused expressions that could fail.

    Dropping an expression can leave those of earlier nodes unused, so this repeats until nothing changes.
    """
    has_changed = True

    def simplify(node: Node) -> Node:
        nonlocal has_changed
        simpler = _drop_unused(builder, node)
        if simpler is None or not builder.handles(SpecialCase.UNUSED_COLUMN):
            return node
        has_changed = True
        return simpler

    while has_changed:
        has_changed = False
        root = rewrite_nodes(prune_columns(root, outputs), simplify)
    if any(isinstance(node, Total) and _has_fallible_unused(builder, node) for node in list_nodes(root)):
        builder.met_cases.add(SpecialCase.UNUSED_COLUMN)  # `plan_aggregation` handles it in the next translation
    return root


def _drop_unused(builder: Builder, node: Node) -> Node | None:
    if isinstance(node, Map) and node.multiplies:
        unused = {column: text for column, text in node.computed.items() if column not in node.columns}
        stubs = {column: _keep_only_unnesting(builder, node, column) for column in unused}
        return None if stubs == unused else replace(node, computed={**node.computed, **stubs})
    if type(node) is Recompute and node.kind in ("window", "ranking"):
        [source] = node.inputs
        is_unused = set(node.columns) <= set(source.columns)
        if is_unused and can_fail(builder, source, set(source.columns) - set(node.columns)):
            return Map(inputs=node.inputs, columns=node.columns, traits=node.traits)
    return None


def _keep_only_unnesting(builder: Builder, node: Map, column: str) -> str:
    """Return an expression that yields as many rows as that of a column, and computes nothing else."""
    text = node.computed[column]
    if node.source != "__input0":
        query = node.source.partition("LATERAL (")[2].rpartition(") AS items(")[0]
        computes_values = bool(columns_in(query)) and not _TABLE_FUNCTION.match(query)
        return "NULL" if computes_values else text
    expression = parse_expression(text)
    if calls := find(expression, is_unnesting):
        are_null = " AND ".join(f"{print_expression(call)} IS NULL" for call in calls)
        return text if is_unnesting(expression) else f"CASE WHEN {are_null} THEN NULL END"
    return "NULL" if can_fail(builder, node, {column}) else text


def _has_fallible_unused(builder: Builder, total: Total) -> bool:
    """Return whether a total has an unused partial result that may fail, or whose argument may."""
    [source] = total.inputs
    used = [one for column, one in total.partials.items() if column in total.columns]
    unused = [one for one in total.partials.values() if one not in used]
    if any(one.function == "sum" and not can_fold(one, set(source.columns), builder.types) for one in unused):
        return True
    return can_fail(builder, source, columns_in(repr(unused)) - columns_in(repr(used), *total.groups))


def can_fail(builder: Builder, root: Node, columns: Set[str]) -> bool:
    """Return whether computing some columns of a node may fail, there or in an earlier node."""
    sought = set(columns)
    for node in reversed(list_nodes(root)) if sought else ():
        passed = {column for source in node.inputs for column in source.columns}
        if isinstance(node, Recompute) and (sought - passed).intersection(node.columns):
            return True
        if not isinstance(node, Map):
            continue
        for text in [text for column, text in node.computed.items() if column in sought]:
            expression = parse_expression(text)
            if node.source != "__input0" or find(expression, is_unnesting):
                return True
            if text != "NULL" and not cannot_fail(builder, node.inputs[0], expression):
                return True
            sought |= columns_in(text)
    return False
