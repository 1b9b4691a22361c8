"""A condition with ``IN`` or ``EXISTS`` as a join, which can run anywhere after the columns that it reads.

Unlike the node of a subquery, such a join stores no rows that it drops, and with only equal keys no output at all.

`subqueries` creates a `SemiJoin` for such a condition, and `greedy` chooses its place among the other joins. The outer rows are
those that it filters.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from fluvial.stream_apps.plan.views.builder import Builder, columns_of
from fluvial.stream_apps.plan.views.clock import reads_clock
from fluvial.stream_apps.plan.views.infallible import is_safe_condition
from fluvial.stream_apps.plan.views.join_order.estimates import estimate_share
from fluvial.stream_apps.plan.views.joins import has_key, plan_join
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.syntax import Tree
from fluvial.stream_apps.plan.views.traversal import reads_events


@dataclass(frozen=True, eq=False)
class SemiJoin:
    """Keeps the outer rows that have a match among ``rows`` under ``conditions`` (SEMI), or those that have none (ANTI)."""

    kind: Literal["SEMI", "ANTI"]
    rows: Node
    conditions: Sequence[Tree]

    @property
    def outer_columns(self) -> set[str]:
        """The columns that it reads of the rows which it filters."""
        return {column for condition in self.conditions for column in columns_of(condition)} - set(self.rows.columns)

    @property
    def share(self) -> float:
        """The estimated share of the rows that it keeps."""
        return estimate_share(self.rows) if self.kind == "SEMI" else 1.0

    def is_safe(self, builder: Builder, outer: Node) -> bool:
        """Return whether it can replace its subquery: above all, it has a key, and its conditions fail for no row."""
        both = Node(columns=(*outer.columns, *self.rows.columns), traits=outer.traits)
        # IN has rules of its own for the nulls in lists.
        has_lists = any(builder.types[column].endswith("]") for column in self.outer_columns)
        if has_lists or reads_clock(list(self.conditions)):
            return False
        # The join would filter the events before it takes their distinct keys. That changes the node with the frozen state, which
        # a rebuild could then not continue.
        if reads_events(self.rows) and any(columns_of(one) <= set(self.rows.columns) for one in self.conditions):
            return False
        cannot_fail = all(is_safe_condition(builder, both, condition) for condition in self.conditions)
        return cannot_fail and has_key(builder, outer, self.rows, self.conditions)

    def apply(self, builder: Builder, node: Node) -> Node:
        """Return the rows of a node that it keeps."""
        return plan_join(builder, node, self.rows, self.kind, self.conditions)
