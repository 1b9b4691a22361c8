"""Lets recomputed rows keep their ids. Rows that nothing identifies are numbered, so a new one would renumber most others.

WITH RECURSIVE, and other whole queries         identified by all their values
LATERAL                                         by the outer row, and their own values
median(x) … GROUP BY ROLLUP (a, b)              by their groups

A single row needs no identity. It keeps its id when its values change, and so leaves no tombstone in Cassandra.

The table above says which values become part of a row's id in each kind of node. A whole query is one that could not be divided
into nodes, and is run again after each change.
"""

from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import Node, Recompute
from fluvial.stream_apps.plan.views.single_rows import returns_single_row
from fluvial.stream_apps.plan.views.syntax import parse_query


def identify_by_values(_builder: Builder, node: Node) -> Node:
    """Set the ``identifying_columns`` of a node that has several rows for one scope or outer row, after pruning."""
    if isinstance(node, Recompute) and (columns := list_identifying_columns(node)):
        return replace(node, identifying_columns=columns)
    return node


def list_identifying_columns(node: Recompute) -> tuple[str, ...]:
    """Return the columns that a node needs in order to tell its rows apart."""
    if type(node) is not Recompute:
        return ()
    if node.kind in ("aggregate", "merge"):
        groups = (column for column in node.traits.key if column in node.columns)
        return tuple(column for column in groups if column not in node.accesses[0].scope)
    if node.fallback:
        return () if node.has_single_row else node.columns
    if node.kind != "subquery":
        return ()
    lateral = parse_query(node.clauses)["from_table"].get("right")
    if lateral is None or returns_single_row(lateral["subquery"]["node"], set()):
        return ()
    return tuple(column for column in node.columns if column not in node.inputs[0].columns)
