"""A tree of inner joins as a set of inputs and conditions, without their order.

(a JOIN b ON a.k = b.k) JOIN c ON c.k = b.k AND c.x > a.x        inputs a, b, c; equal columns (a.k, b.k, c.k); c.x > a.x

`build_graph` takes apart the nodes that the translation made in the written order, so that `greedy` can join them in another.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass, field

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.compact.event_paths import list_conditions
from fluvial.stream_apps.plan.views.infallible import is_safe_condition
from fluvial.stream_apps.plan.views.nodes import Join, Map, Node, can_be_scope
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, conjuncts_of, parse_expression
from fluvial.stream_apps.plan.views.traversal import before_exchange

_INTEGER_TYPES = {"TINYINT", "SMALLINT", "INTEGER", "BIGINT"}


@dataclass
class JoinGraph:
    """The rows of the product of ``inputs`` that meet all conditions.

    Attributes:
        equal_columns: groups of columns that all have the same value, which is not null.
        conditions: the other conditions.
        written_joins: for each join of the original tree, the inputs below it.
    """

    inputs: list[Node] = field(default_factory=list)
    equal_columns: list[list[str]] = field(default_factory=list)
    conditions: list[Tree] = field(default_factory=list)
    written_joins: set[frozenset[Node]] = field(default_factory=set)


def build_graph(builder: Builder, root: Node, outputs: Set[str]) -> JoinGraph:
    """Return the graph of the inner joins that end with a node. Its inputs have at least the columns ``outputs``."""
    graph = JoinGraph()

    def add_node(node: Node, needed: Set[str]) -> None:
        if not _is_inner_join(builder, node, needed):
            graph.inputs.append(node)
            return
        conditions = list_conditions(node) if isinstance(node, Join) else list_filters(node)
        first_input = len(graph.inputs)
        for source in node.inputs:
            add_node(before_exchange(source), {*needed, *(name for one in conditions for name in columns_of(one))})
        graph.written_joins.add(frozenset(graph.inputs[first_input:]))
        for condition in conditions:
            if pair := _find_equal_columns(builder, condition):
                _add_equal_columns(graph.equal_columns, pair)
            else:
                graph.conditions.append(condition)

    add_node(root, outputs)
    return graph


def list_filters(node: Node) -> list[Tree]:
    """Return the conditions by which a node itself drops single rows."""
    return conjuncts_of(parse_expression(node.where)) if isinstance(node, Map) and node.where else []


def list_applied_filters(node: Node) -> list[Tree]:
    """Return the conditions by which a map, and the maps directly before it, drop rows."""
    return [*list_applied_filters(node.inputs[0]), *list_filters(node)] if isinstance(node, Map) else []


def _is_inner_join(builder: Builder, node: Node, needed: Set[str]) -> bool:
    """Return whether a node is an inner join, or only filters one and computes the key of the next."""
    if not isinstance(node, Map):
        return isinstance(node, Join) and node.join_type == "INNER"
    if node.multiplies or node.source != "__input0" or not needed.isdisjoint(node.computed):
        return False
    [source] = node.inputs
    if not _is_inner_join(builder, source, set(needed).union(*map(columns_of, list_filters(node)))):
        return False
    # Before the join, any other condition might fail for rows that have no match.
    return all(is_safe_condition(builder, source, condition) for condition in list_filters(node))


def _find_equal_columns(builder: Builder, condition: Tree) -> list[str]:
    """Return the two columns of an equality, if each can stand for the other in any comparison."""
    if condition["type"] != "COMPARE_EQUAL":
        return []
    pair = [column for side in ("left", "right") if (column := column_of(condition[side]))]
    if len(set(pair)) != 2:
        return []
    first_type, second_type = (builder.types[column] for column in pair)
    # −0.0 equals 0.0, and lists can have nulls inside.
    is_exact = can_be_scope(first_type) and first_type not in ("FLOAT", "DOUBLE") and not first_type.endswith("]")
    are_integers = {first_type, second_type} <= _INTEGER_TYPES
    return pair if are_integers or (is_exact and first_type == second_type) else []


def _add_equal_columns(groups: list[list[str]], pair: Sequence[str]) -> None:
    overlapping = [group for group in groups if not set(pair).isdisjoint(group)]
    merged = [*(column for group in overlapping for column in group), *pair]
    groups[:] = [*(group for group in groups if group not in overlapping), list(dict.fromkeys(merged))]
