"""Adds a last exchange to a view that aggregates the results of a Python function, unless an exchange already follows.

After a crash, a worker repeats its work, and a function may then return other results. A view only notices that in an exchange,
where the checksums of repeated records are compared (`shuffle_checksums`). Without the exchange, Cassandra could keep a total
that the worker no longer knows.

Map(f) → Total by meter       becomes     Map(f) → Total by meter → Exchange by meter
"""

from dataclasses import replace
from enum import IntEnum
from functools import cache

from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, Exchange, Node, Recompute, find_functions
from fluvial.stream_apps.plan.views.traversal import list_nodes


class _Unchecked(IntEnum):
    """What has entered a node's rows since the last exchange: nothing, results of functions, or states built on them."""

    NOTHING = 0
    ANSWERS = 1
    TOTALS = 2


def check_totals(last: Node) -> Node:
    """Return the ``last`` node of a view, followed by an exchange if it has unchecked totals."""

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
