"""Lets joins that only compare keys store nothing but their inputs.

a LEFT JOIN b USING (k)       Join          becomes     OuterJoin
a JOIN b USING (k)            DeltaJoin     stores no positions, which only repeat the ids

A plain `Join` also stores its output. A `DeltaJoin`, and its subclass `OuterJoin`, instead join each change with the stored rows
of the other side.
"""

from collections.abc import Mapping
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import OPTIONAL_SIDES, WHOLE_SCOPE, Access, DeltaJoin, Join, Node, OuterJoin


def join_changes(builder: Builder, node: Node) -> Node:
    """Replace a join of a pruned plan that only compares keys. Return any other node as it is."""
    if not isinstance(node, Join) or not compares_only_keys(node, builder.types):
        return node
    accesses = tuple(Access(access.scope, None, WHOLE_SCOPE, WHOLE_SCOPE) for access in node.accesses)
    if isinstance(node, DeltaJoin):
        return replace(node, accesses=accesses)
    return replace(OuterJoin(**vars(node)), accesses=accesses) if node.join_type in OPTIONAL_SIDES else node


def compares_only_keys(join: Join, types: Mapping[str, str]) -> bool:
    """Return whether rows match if their keys are equal and not null. Only DuckDB knows how it compares nulls in lists."""
    has_list_key = any(types[column].endswith("]") for column in join.accesses[0].scope)
    return join.has_strict_keys and join.fallible_condition == "true" and not has_list_key
