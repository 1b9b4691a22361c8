"""Divides grouping sets with distinct counts. Otherwise, one task gets all rows of a ``ROLLUP``, and each change reads them.

rows → Exchange → count(DISTINCT bidder) by ROLLUP (site)       becomes     rows ─┬─ aggregate by site ─ Exchange ─┬─ Union
                                                                                  └─ aggregate of all ─────────────┘

The rule in `distinct_counts` then turns each of these aggregates into totals.
"""

from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.mergeable import is_mergeable
from fluvial.stream_apps.plan.views.nodes import Exchange, Node, Recompute, Union
from fluvial.stream_apps.plan.views.rules.distinct_counts import find_counted_column
from fluvial.stream_apps.plan.views.rules.partial_results import list_aggregates, plan_grouping_sets

# Each set stores its own values. This limit allows a CUBE of three columns.
MAX_DISTINCT_SETS = 8


def has_distinct_sets(builder: Builder, node: Node) -> bool:
    """Return whether `split_distinct_sets` replaces a node."""
    if not isinstance(node, Recompute) or not 1 < len(node.grouping_sets) <= MAX_DISTINCT_SETS:
        return False
    if not isinstance(node.inputs[0], Exchange):  # its work is spread already, and it may have a frozen state
        return False
    key = node.traits.key
    counted = [find_counted_column(call) for call in list_aggregates(node) if not is_mergeable(builder, call)]
    if not counted or not set(key).isdisjoint(counted):
        return False
    return all(column is not None and builder.can_group_by(builder.types[column]) for column in (*key, *counted))


def split_distinct_sets(builder: Builder, node: Node) -> Node:
    """Replace an aggregate by the union of its grouping sets. It keeps the partitioning, on which later nodes rely."""
    if not isinstance(node, Recompute) or not has_distinct_sets(builder, node):
        return node
    [source] = node.inputs
    assert isinstance(source, Exchange)
    branches = plan_grouping_sets(builder, node, source.inputs[0], lambda groups: exchange(groups, source.key))
    return Union(inputs=branches, columns=node.columns, traits=node.traits)
