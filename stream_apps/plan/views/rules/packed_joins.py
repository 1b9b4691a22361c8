"""Lets inner joins of changing tables store their rows in a narrower form.

That helps if the join has a single integer key, which already is the sort key of its stores, or decimals that fit into 64 bits.
This rule only sets ``packs_rows``, and workers convert the rows in `views.nodes.packing`. Joins of events keep all columns as
they are, because expiry and erasure search their stores by these.
"""

import re
from dataclasses import replace

from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.nodes import MAX_NARROW_DIGITS, DeltaJoin, Node
from fluvial.stream_apps.plan.views.rules.ordered_scopes import order_scopes
from fluvial.stream_apps.plan.views.traversal import reads_events

_DECIMAL = re.compile(r"DECIMAL\((\d+),\d+\)")


def pack_joined_rows(builder: Builder, node: Node) -> Node:
    """Set ``packs_rows`` on a join that has a single integer key, or stores a decimal of up to 18 digits."""
    if type(node) is not DeltaJoin or reads_events(node):
        return node
    ordered = order_scopes(builder.types, node)
    assert isinstance(ordered, DeltaJoin)
    has_key_as_scope = ordered.accesses[0].scope == (ordered.accesses[0].leading,)
    decimals = (_DECIMAL.fullmatch(builder.types[column]) for source in node.inputs for column in source.columns)
    has_narrow_decimal = any(int(decimal[1]) <= MAX_NARROW_DIGITS for decimal in decimals if decimal)
    return replace(node, packs_rows=True) if has_key_as_scope or has_narrow_decimal else node
