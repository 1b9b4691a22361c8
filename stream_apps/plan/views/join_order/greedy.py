"""Joins the inputs of a graph by greedy operator ordering: the next join is the one with the smallest result.

sales JOIN shops JOIN cities WHERE country = 'NO'        becomes     sales JOIN (shops JOIN cities WHERE country = 'NO')

Joins on a unique key come first, whatever the estimates say. Their results are no larger than one of their inputs, while any
other join can multiply rows without a bound. Between equal choices, the written order decides.

A semi join stands for ``IN`` or ``EXISTS``, and is applied as soon as it is cheaper than the next join. Sizes are relative
guesses from keys and conditions.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import combinations
from typing import NamedTuple

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.compact.event_paths import has_events
from fluvial.stream_apps.plan.views.filters import plan_filter
from fluvial.stream_apps.plan.views.join_order.estimates import estimate_share, estimate_sizes
from fluvial.stream_apps.plan.views.join_order.graph import JoinGraph, build_graph
from fluvial.stream_apps.plan.views.join_order.implied_filters import list_missing_filters
from fluvial.stream_apps.plan.views.join_order.semi_joins import SemiJoin
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.names import Relation
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.syntax import Tree, column_of, parse_expression


class _Growth(IntEnum):
    """How far a join can multiply rows: not at all, by an equal key, by another condition, or without any condition."""

    NONE = 0
    BY_KEY = 1
    BY_CONDITION = 2
    PRODUCT = 3


class _Cost(NamedTuple):
    growth: _Growth
    rows: float


@dataclass(frozen=True, eq=False)
class _Subtree:
    """The join of some inputs.

    Attributes:
        size: its estimated rows without any filter, of which filters leave ``share``.
        key: the columns in which no two rows agree, if there are any. Unlike its node's traits, this sees through casts.
    """

    node: Node
    inputs: frozenset[Node]
    size: float
    share: float
    key: frozenset[str] | None


def order_joins(builder: Builder, source: Relation, semi_joins: Sequence[SemiJoin] = ()) -> Relation:
    """Return the rows of a relation that pass some semi joins. If it ends with inner joins, these may get a better order."""
    if not builder.is_reordering or builder.is_compacting:
        return _apply_last(builder, source, semi_joins)
    graph = build_graph(builder, source.node, set(source.columns))
    # Joins between events rely on the written order to store only the events of a short time.
    if len(graph.inputs) == 1 or sum(map(has_events, graph.inputs)) > 1:
        return _apply_last(builder, source, semi_joins)
    planner = _JoinPlanner(builder, graph, semi_joins)
    node = planner.join_all()
    # The same plan in other words would have another digest.
    return replace(source, node=node) if planner.differs_from_written else _apply_last(builder, source, semi_joins)


def _apply_last(builder: Builder, source: Relation, semi_joins: Sequence[SemiJoin]) -> Relation:
    for semi_join in semi_joins:
        source = replace(source, node=semi_join.apply(builder, source.node))
    return source


class _JoinPlanner:
    """Joins the inputs of a graph, a pair at a time. ``differs_from_written`` says whether that has changed the plan."""

    def __init__(self, builder: Builder, graph: JoinGraph, semi_joins: Sequence[SemiJoin]) -> None:
        self._builder = builder
        self._graph = graph
        self._conditions = [(condition, columns_of(condition)) for condition in graph.conditions]
        self._semi_joins = list(semi_joins)
        self.differs_from_written = False
        self._subtrees = [self._filter_input(rows, size) for rows, size in estimate_sizes(graph).items()]

    def join_all(self) -> Node:
        """Return the rows of the graph that pass all semi joins."""
        while len(self._subtrees) > 1:
            left, right = min(combinations(self._subtrees, 2), key=lambda pair: self._estimate_join(*pair))
            if not self._apply_cheaper_semi_join(self._estimate_join(left, right)):
                self._subtrees[self._subtrees.index(left)] = self._join(left, right)
                self._subtrees.remove(right)
        return _apply_last(self._builder, Relation(self._subtrees[0].node, ()), self._semi_joins).node

    def _filter_input(self, rows: Node, size: float) -> _Subtree:
        node = rows
        if filters := list_missing_filters(self._builder, self._graph, rows):
            node = plan_filter(self._builder, rows, filters)
            self.differs_from_written = True
        key = frozenset(rows.traits.key) if rows.traits.is_unique else None
        return _Subtree(node, frozenset([rows]), size, estimate_share(node), key)

    def _apply_cheaper_semi_join(self, join_cost: _Cost) -> bool:
        """Apply the semi join with the smallest result if it costs less than a join, and return whether there was one."""
        costs = {
            (semi_join, subtree): _Cost(_Growth.NONE, subtree.size * subtree.share * semi_join.share)
            for semi_join in self._semi_joins
            for subtree in self._subtrees
            if semi_join.outer_columns <= set(subtree.node.columns)
        }
        if not costs or min(costs.values()) >= join_cost:
            return False
        semi_join, subtree = min(costs, key=costs.__getitem__)
        filtered = replace(
            subtree, node=semi_join.apply(self._builder, subtree.node), share=subtree.share * semi_join.share
        )
        self._subtrees[self._subtrees.index(subtree)] = filtered
        self._semi_joins.remove(semi_join)
        self.differs_from_written = True
        return True

    def _estimate_join(self, left: _Subtree, right: _Subtree) -> _Cost:
        """Return the cost of joining two subtrees. Costs are compared by their growth first, and then by the estimated rows."""
        share = left.share * right.share
        if anchor := self._find_anchor(left, right):
            return _Cost(_Growth.NONE, anchor.size * share)
        conditions = self._list_other_conditions(left, right)
        if self._pair_equal_columns(left, right) or any(map(_is_equality, conditions)):
            growth = _Growth.BY_KEY
        else:
            growth = _Growth.BY_CONDITION if conditions else _Growth.PRODUCT
        return _Cost(growth, left.size * right.size * share)

    def _find_anchor(self, left: _Subtree, right: _Subtree) -> _Subtree | None:
        """Return the side whose rows have at most one match each; the smaller one if both do."""
        equated = {column for pair in self._pair_equal_columns(left, right) for column in pair}
        for condition in filter(_is_equality, self._list_other_conditions(left, right)):
            equated.update(column for side in ("left", "right") if (column := column_of(condition[side])))
        anchors = [side for side, other in ((left, right), (right, left)) if other.key and other.key <= equated]
        return min(anchors, key=lambda side: side.size, default=None)

    def _join(self, left: _Subtree, right: _Subtree) -> _Subtree:
        equalities = [parse_expression(" = ".join(pair)) for pair in self._pair_equal_columns(left, right)]
        conditions = [*equalities, *self._list_other_conditions(left, right)]
        node = plan_join(self._builder, left.node, right.node, "INNER", conditions)
        inputs = left.inputs | right.inputs
        self.differs_from_written |= inputs not in self._graph.written_joins
        share = left.share * right.share
        if anchor := self._find_anchor(left, right):
            return _Subtree(node, inputs, anchor.size, share, anchor.key)
        return _Subtree(node, inputs, left.size * right.size, share, None)

    def _pair_equal_columns(self, left: _Subtree, right: _Subtree) -> list[tuple[str, str]]:
        """Return a column of each side for each group of equal columns that both have."""
        choices = ((_choose_column(group, left), _choose_column(group, right)) for group in self._graph.equal_columns)
        return [(left_column, right_column) for left_column, right_column in choices if left_column and right_column]

    def _list_other_conditions(self, left: _Subtree, right: _Subtree) -> list[Tree]:
        left_columns = set(left.node.columns)
        right_columns = set(right.node.columns)
        return [
            condition
            for condition, columns in self._conditions
            if columns <= left_columns | right_columns and columns & left_columns and columns & right_columns
        ]


def _choose_column(group: Sequence[str], subtree: _Subtree) -> str | None:
    """Return the column of a subtree among some equal columns.

    It prefers a column of the key, which tells the join that rows are unique, or of the partitioning, which saves a shuffle.
    """
    preferred = (*(subtree.key or ()), *(subtree.node.traits.partitioning or ()))
    own_columns = (column for column in group if column in subtree.node.columns)
    return max(own_columns, key=preferred.count, default=None)


def _is_equality(condition: Tree) -> bool:
    return condition["type"] in ("COMPARE_EQUAL", "COMPARE_NOT_DISTINCT_FROM")
