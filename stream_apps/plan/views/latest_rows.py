"""A rule for "the latest row of each key" as an anti join: it looks up the maximum, instead of comparing all pairs of rows.

readings a ANTI JOIN readings b ON a.k = b.k AND b.t > a.t       becomes a join with the maximum of t, on k and t

``NOT EXISTS`` and ``LEFT JOIN … WHERE b.k IS NULL`` are further spellings of that join.
"""

from collections.abc import Set
from dataclasses import replace

from fluvial.stream_apps.plan.views.aggregates import plan_aggregation
from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.compact.first_matches import drops_matches, limit_filtering_join
from fluvial.stream_apps.plan.views.decorrelation import find_inequality
from fluvial.stream_apps.plan.views.digests import digest_nodes
from fluvial.stream_apps.plan.views.joins import plan_join
from fluvial.stream_apps.plan.views.nodes import Exchange, Join, Map, Node
from fluvial.stream_apps.plan.views.syntax import column_of, conjuncts_of, parse_expression, reference, signature
from fluvial.stream_apps.plan.views.traversal import before_exchange, list_nodes


def simplify_existence_test(builder: Builder, node: Node) -> Node:
    """Replace a join that only asks whether a row has a match, and has a condition besides its equal keys.

    If the join does not look for the latest rows, its second input is still reduced to one match for each key where possible. The
    rule runs before unused columns are pruned.
    """
    join = node.inputs[0] if isinstance(node, Map) else node
    if not isinstance(join, Join) or not join.has_strict_keys or join.fallible_condition == "true":
        return node
    keeps_unmatched = drops_matches(node, join) if isinstance(node, Map) else join.join_type == "ANTI"
    if keeps_unmatched and (latest := _plan_latest_rows(builder, join)):
        return replace(node, inputs=(latest,)) if isinstance(node, Map) else latest
    return limit_filtering_join(builder, node)


def _plan_latest_rows(builder: Builder, join: Join) -> Node | None:
    """Return the rows of a join that have no match, if these are the ones with the extreme value of their key."""
    left, right = join.inputs
    left_key, right_key = (access.scope for access in join.accesses)
    inequality = find_inequality(builder, right, parse_expression(join.fallible_condition))
    if inequality is None or not inequality.is_strict:
        return None
    value = column_of(inequality.value)
    bound = column_of(inequality.bound)
    rows = before_exchange(right)
    if not value or not bound or not builder.can_group_by(builder.types[value]):
        return None
    if not _is_among(builder, left, rows, set(zip((*left_key, bound), (*right_key, value), strict=True))):
        return None
    call = parse_expression(f"{'max' if inequality.admits_greater else 'min'}({value})")
    extremes, columns = plan_aggregation(builder, rows, [reference(column) for column in right_key], [call])
    extreme = columns[signature(call)]
    if isinstance(right, Exchange):
        extremes = exchange(extremes, right.key)
    conditions = [*conjuncts_of(parse_expression(join.safe_condition)), parse_expression(f"{bound} = {extreme}")]
    joined = plan_join(builder, left, extremes, "LEFT", conditions)
    if (joined.traits.place, joined.traits.partitioning) != (join.traits.place, join.traits.partitioning):
        return None
    # A null matches nothing.
    is_unmatched = [f"{extreme} IS NOT NULL", *(f"{column} IS NULL" for column in (*left_key, bound))]
    latest = Map(inputs=(joined,), columns=left.columns, traits=join.traits, where=" OR ".join(is_unmatched))
    nulls = {column: f"NULL::{builder.types[column]}" for column in join.columns if column not in left.columns}
    return Map(inputs=(latest,), columns=join.columns, traits=join.traits, computed=nulls) if nulls else latest


def _is_among(builder: Builder, outer: Node, inner: Node, pairs: Set[tuple[str, str]]) -> bool:
    """Return whether each outer row has the values of an inner row, in some pairs of an outer and an inner column."""
    inner_digest = digest_nodes(list_nodes(inner), builder.types)
    copies = (node for node in list_nodes(outer) if digest_nodes(list_nodes(node), builder.types) == inner_digest)
    return any(pairs <= set(zip(copy.columns, inner.columns, strict=True)) for copy in copies)
