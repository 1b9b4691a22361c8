"""Finds the columns of each node that are copies of the field by which an id, such as that of a person, is erased.

An erasure uses these columns to find the id's rows in the stores of nodes, after the events themselves have expired. A value is
copied by a map, by the scan of a view, and by the equal keys of a join.
"""

from collections.abc import Callable, Collection, Mapping, Sequence, Set

from fluvial.stream_apps.plan.views.expiry.links import list_preserved_sides
from fluvial.stream_apps.plan.views.nodes import (
    Join,
    Map,
    Node,
    Scan,
    Union,
    ViewScan,
)
from fluvial.stream_apps.plan.views.planned import PlannedView

# For each node, those of its columns that have the values of the erased field.
IdColumns = Mapping[Node, Set[str]]


def trace_id_columns(view: PlannedView, field: str, tables: Collection[str]) -> IdColumns:
    """Return, by node, the columns whose values all come from ``field`` in one of ``tables``.

    A column that a union also fills from another field is left out, because an equal value there is not the id.
    """
    return _trace(view, field, tables, set.intersection)


def trace_possible_id_columns(view: PlannedView, field: str, tables: Collection[str]) -> IdColumns:
    """Return, by node, the columns in which some values come from ``field``, also if a union has added others."""
    return _trace(view, field, tables, set.union)


def _trace(view: PlannedView, field: str, tables: Collection[str], unite: Callable[..., set[str]]) -> IdColumns:
    id_columns: dict[Node, Set[str]] = {}
    for node in (node for part in view.parts for node in part.nodes):
        if isinstance(node, Scan):
            copies = {column for column, name in node.fields.items() if name == field and node.table in tables}
        elif isinstance(node, Union):
            copies = unite(*(id_columns[source] for source in node.inputs))
        else:
            copies = _find_copies(node, [id_columns[source] for source in node.sources])
        id_columns[node] = copies.intersection(node.columns)
    return id_columns


def _find_copies(node: Node, inputs: Sequence[Set[str]]) -> set[str]:
    if isinstance(node, ViewScan):
        return {column for column, name in node.fields.items() if node.view.output_by_name[name] in inputs[0]}
    if isinstance(node, Map):
        return {column for column in node.columns if node.computed.get(column, column) in inputs[0]}
    copies = set[str]().union(*inputs)
    if isinstance(node, Join):
        for side in list_preserved_sides(node):
            equal_keys = zip(node.accesses[side].scope, node.accesses[1 - side].scope, strict=True)
            copies.update(other for own, other in equal_keys if own in inputs[side])
    return copies
