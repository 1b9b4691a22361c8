"""Guesses the sizes of a join's inputs from keys and conditions. Plans follow from the declarations, so nothing is counted.

Only the order of the guesses matters: a table has more rows than those whose keys it mentions, and an equality drops more rows
than a range.

A `JoinGraph` has the inputs of some inner joins, and the groups of columns that these equate. One input refers to another if it
is joined with the other's unique key, as through a foreign key.
"""

from math import prod

from fluvial.stream_apps.plan.views.join_order.graph import JoinGraph, list_filters
from fluvial.stream_apps.plan.views.nodes import Join, Node
from fluvial.stream_apps.plan.views.syntax import Tree, function_of

# Each table to which another refers, also indirectly, makes that one so many times larger.
ROWS_PER_REFERENCE = 10.0
# The shares of rows that pass a condition.
_EQUALITY_SHARE = 0.1
_RANGE_SHARE = 0.3
_NEGATION_SHARE = 0.9
_NEGATIONS = ("COMPARE_NOTEQUAL", "COMPARE_NOT_IN", "COMPARE_DISTINCT_FROM", "OPERATOR_NOT", "OPERATOR_IS_NOT_NULL")
_NOT_LIKE = ("!~~", "!~~*")


def estimate_sizes(graph: JoinGraph) -> dict[Node, float]:
    """Return the relative number of rows of each input, before its filters."""

    def is_looked_up(rows: Node, source: Node) -> bool:
        linked = (group for group in graph.equal_columns if not set(group).isdisjoint(source.columns))
        return rows.traits.is_unique_by(column for group in linked for column in group)

    references = {
        source: {rows for rows in graph.inputs if is_looked_up(rows, source) and not is_looked_up(source, rows)}
        for source in graph.inputs
    }
    for middle in graph.inputs:  # Warshall's transitive closure
        for referred in references.values():
            if middle in referred:
                referred |= references[middle]
    return {source: ROWS_PER_REFERENCE ** len(referred) for source, referred in references.items()}


def estimate_share(node: Node) -> float:
    """Return the share of its rows that the filters of a node and its inputs leave."""
    needs_matches = isinstance(node, Join) and node.join_type in ("INNER", "SEMI")
    deciding_inputs = node.inputs if needs_matches else node.inputs[:1]
    return prod(map(_estimate_condition, list_filters(node))) * prod(map(estimate_share, deciding_inputs))


def is_selective(condition: Tree) -> bool:
    """Return whether a condition probably drops most rows."""
    return _estimate_condition(condition) < _NEGATION_SHARE


def _estimate_condition(condition: Tree) -> float:
    if condition["type"] in _NEGATIONS or function_of(condition) in _NOT_LIKE:
        return _NEGATION_SHARE
    return _EQUALITY_SHARE if condition["type"] == "COMPARE_EQUAL" else _RANGE_SHARE
