"""Sends totals of the answers of Python functions through an exchange before they are published, unless they pass one anyway.

Only there does a view notice that a function has answered differently after a crash; see `shuffle_checksums`. Without it,
Cassandra could keep a total that the worker no longer knows.

Map(f) → Total by meter       becomes     Map(f) → Total by meter → Exchange by meter
"""

from dataclasses import replace
from enum import IntEnum
from functools import cache

from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, Exchange, Node, Recompute, find_functions
from fluvial.stream_apps.plan.views.traversal import list_nodes


class _Unchecked(IntEnum):
    """What the rows of a node have since the last exchange."""

    NOTHING = 0
    ANSWERS = 1
    TOTALS = 2


def check_totals(last: Node) -> Node:
    """Return the last node of a view, or an exchange after it."""

    @cache
    def classify(node: Node) -> _Unchecked:
        if isinstance(node, Exchange):
            return _Unchecked.NOTHING
        own = _Unchecked.ANSWERS if find_functions(node) else _Unchecked.NOTHING
        unchecked = max([own, *map(classify, node.sources)])
        return _Unchecked.TOTALS if unchecked and isinstance(node, Recompute) else unchecked

    for node in list_nodes(last):  # inputs first, so that a long plan needs no deep recursion
        classify(node)
    if classify(last) < _Unchecked.TOTALS:
        return last
    key = (ID,) if last.traits.partitioning is None else last.traits.partitioning
    traits = replace(last.traits, place=SHUFFLE, partitioning=key)
    return Exchange(inputs=(last,), columns=last.columns, traits=traits, key=key)
