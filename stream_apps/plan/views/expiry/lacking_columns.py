"""Follows the columns that lack expired events through the nodes of a view, while the others have these events.

If an edit adds an aggregate after events have expired, the new column cannot include them, while the older columns continue from
a frozen state. `fluvial apply` uses this module to tell which columns of the view are affected.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from fluvial.stream_apps.plan.views.expiry.bounds import Bounds
from fluvial.stream_apps.plan.views.nodes import (
    UNLIMITED,
    Map,
    Node,
    Recompute,
    RunningWindow,
    Total,
    Union,
    columns_in,
)
from fluvial.stream_apps.plan.views.planned import PlannedView

_AGGREGATING_KINDS = ("aggregate", "merge", "merge panes", "total")


class Lack(NamedTuple):
    """Says that a column lacks the events before ``before_ms``. ``is_new`` is false if it lacked them before the edit too."""

    before_ms: int
    is_new: bool


# By column.
Lacks = Mapping[str, Lack]


def combine_lacks(lacks: Iterable[Lack]) -> Lack | None:
    """Return the lack of a value that follows from several columns."""
    lacks = list(lacks)
    return Lack(max(lack.before_ms for lack in lacks), any(lack.is_new for lack in lacks)) if lacks else None


def merge_lacks(sources: Iterable[Lacks]) -> Lacks:
    """Return what each column lacks in any of some sources."""
    merged: dict[str, Lack] = {}
    for column, lack in (item for source in sources for item in source.items()):
        other = merged.get(column, lack)
        merged[column] = Lack(max(lack.before_ms, other.before_ms), lack.is_new or other.is_new)
    return merged


class LackingColumns:
    """Computes which result columns of the plan ``part`` lack events.

    ``origins`` has the nodes at which a lack begins. Each of their lacking columns is in the input or in the output of that node.

    Attributes:
        groups: the lacking columns by which an aggregate groups rows.
        keys: the lacking columns that decide in any other node which rows belong together.
    """

    def __init__(self, part: PlannedView, origins: Mapping[Node, Lacks]) -> None:
        self.groups: set[str] = set()
        self.keys: set[str] = set()
        lacks: dict[Node, Lacks] = {}
        for node in part.nodes:
            own = origins.get(node, {})
            inputs = merge_lacks([own, *(lacks[source] for source in node.inputs)])
            lacks[node] = merge_lacks([own, self._follow(node, inputs)])
        last = lacks[part.nodes[-1]]
        #: By the names of the view's columns.
        self.by_name: Lacks = {name: last[output] for name, output in part.output_by_name.items() if output in last}

    def _follow(self, node: Node, inputs: Lacks) -> Lacks:
        """Return what the columns of a node lack: all that their expressions, or the conditions that select its rows, read."""

        def read(*texts: str) -> Lack | None:
            return combine_lacks(inputs[column] for column in columns_in(*texts) if column in inputs)

        if not inputs:
            return {}
        expressions: Mapping[str, str] = {}
        deciding = ""
        if isinstance(node, Map):
            expressions = node.computed
            deciding = f"{node.where} {node.source}"
        elif isinstance(node, Recompute):
            expressions = _list_expressions(node)
            deciding = "" if node.kind in _AGGREGATING_KINDS else node.clauses
            if isinstance(node, RunningWindow):  # its other clauses only fetch the preceding row
                deciding = node.qualify
            scopes = (column for access in node.accesses for column in access.scope)
            dividing_columns = self.groups if node.kind in _AGGREGATING_KINDS else self.keys
            dividing_columns.update(inputs.keys() & {*scopes, *getattr(node, "groups", ())})
        lacks = {column: read(expressions.get(column, column), deciding) for column in node.columns}
        return {column: lack for column, lack in lacks.items() if lack is not None}


def _list_expressions(node: Recompute) -> Mapping[str, str]:
    """Return for each result a text with the columns of the input that it follows from."""
    if isinstance(node, RunningWindow):
        return {**node.select, **node.calls}
    partials = getattr(node, "partials", {})
    expressions = {column: f"{one.argument} {one.condition}" for column, one in partials.items()}
    if not isinstance(node, Total):
        return {**node.select, **expressions}
    of_rows = {column: f"{expressions.get(column, '')} {text}" for column, text in node.row_values.items()}
    for column, text in node.select.items():
        if column in of_rows:  # its merge may read other partial results
            expressions[column] = " ".join(of_rows.get(one, "") for one in columns_in(text, column))
    return expressions


def find_side_branches(
    part: PlannedView, bounds: Mapping[Node, Bounds | None]
) -> Iterator[tuple[Node, Node, list[str]]]:
    """Yield the branches of an aggregate that are less complete than its first, which has a row for each group.

    Each comes with that first branch, and with the columns that only it computes. The branches are the inputs of a union, and
    compute different aggregates of the same groups. ``bounds`` has the times from which on each node's rows include all their
    events, or None if all rows do.
    """
    for union in (node for node in part.nodes if isinstance(node, Union) and node.is_side_by_side):
        first, *others = union.inputs
        for branch in others:
            if _is_less_complete(bounds[branch], bounds[first]):
                yield branch, first, sorted(_list_nulls(first) - _list_nulls(branch))


def _list_nulls(branch: Node) -> set[str]:
    computed = branch.computed if isinstance(branch, Map) else {}
    return {column for column, text in computed.items() if text.startswith("NULL::")}


def _is_less_complete(bounds: Bounds | None, other: Bounds | None) -> bool:
    if bounds is None or other is None:
        return bounds is not None
    return any(bounds.get(column, UNLIMITED) > time for column, time in other.items())
