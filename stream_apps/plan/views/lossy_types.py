"""Handles lossy types, whose values would not survive the way from one node to the next.

Rows pass between nodes in Arrow, where each SQL type has a carrier type. A ``VARIANT`` or ``UNION`` is carried as text and cannot
be restored. A nested ``BIT`` or the state of an aggregate cannot be carried at all. So each node that reads such a column
computes it again from its source:

Map(doc = body::VARIANT) → Map(doc.room)        becomes        Map((body::VARIANT).room)

Where that is not possible, as for ``GROUP BY doc``, the whole view is one statement.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from fluvial.base.results.layout import carrier_type
from fluvial.stream_apps.plan.views.nodes import Join, Map, Node, Recompute, Union, columns_in, replace_columns
from fluvial.stream_apps.plan.views.syntax import describe, describe_exported
from fluvial.stream_apps.plan.views.traversal import list_nodes

# The name of a struct's member is followed by a space, unlike these.
_LOST_AS_TEXT = re.compile(r"\bUNION\(|\bVARIANT($|[,)[])")
_BIT = re.compile(r"\bBIT[,)[]")
_STATE = "AGGREGATE_STATE"


def is_lossy(sql_type: str) -> bool:
    """Return whether a statement cannot get the values of a type back from their `carrier_type`."""
    return bool(_LOST_AS_TEXT.search(sql_type)) or not _is_storable(sql_type)


def _is_storable(sql_type: str) -> bool:
    return _STATE not in sql_type and not _BIT.search(carrier_type(sql_type))


def describe_storable(query: str) -> list[tuple[str, str]]:
    """Return the columns of a query. An aggregate's state becomes the struct of its values, and nested bits a text."""
    columns = []
    for number, (name, sql_type) in enumerate(describe(query)):
        if _STATE in sql_type:
            columns.append((name, describe_exported(query)[number]))
        else:
            columns.append((name, sql_type if _is_storable(sql_type) else "VARCHAR"))
    return columns


def loses_values(root: Node, types: Mapping[str, str]) -> bool:
    """Return whether a pruned plan passes a lossy column to a statement, or has one that it cannot even return."""
    for node in list_nodes(root):
        read_columns = set()
        if isinstance(node, Map):
            expressions = [text for text in node.computed.values() if text not in node.inputs[0].columns]
            read_columns = columns_in(node.where, node.source, *expressions) & set(node.inputs[0].columns)
        elif isinstance(node, Recompute):
            read_columns = {column for source in node.inputs for column in source.columns}
        if any(is_lossy(types[column]) for column in read_columns):
            return True
        if not all(_is_storable(types[column]) for column in node.columns):
            return True
    return False


def inline_lossy_columns(types: Mapping[str, str], node: Node) -> Node:
    """Return a map with the defining expressions in the place of lossy input columns. This must precede pruning."""
    if not isinstance(node, Map):
        return node
    [source] = node.inputs
    definitions = {
        column: f"({definition})"
        for column in source.columns
        if is_lossy(types[column]) and (definition := _find_definition(source, column))
    }
    return replace(
        node,
        computed={column: replace_columns(text, definitions) for column, text in node.computed.items()},
        where=replace_columns(node.where, definitions),
        source=replace_columns(node.source, definitions),
    )


def _find_definition(node: Node, column: str) -> str | None:
    """Return an expression of a node's other columns that equals one of them in each row."""
    if isinstance(node, Map) and column in node.computed:
        definition = None if node.multiplies else node.computed[column]
    else:
        owners = [source for source in node.inputs if column in source.columns]
        definition = _find_definition(owners[0], column) if owners and _keeps_values(node, owners[0]) else None
    return definition if definition and columns_in(definition) <= set(node.columns) else None


def _keeps_values(node: Node, source: Node) -> bool:
    """Return whether the columns of an input stay together, and are never replaced by nulls."""
    if isinstance(node, Join):
        padding_joins = ("FULL", "RIGHT" if source is node.inputs[0] else "LEFT")
        return not node.join_type.endswith(padding_joins)
    return not isinstance(node, Union) and not (isinstance(node, Recompute) and node.grouping_sets)
