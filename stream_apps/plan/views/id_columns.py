"""Finds the columns of a view that can contain an id, such as that of a person who is to be erased.

``field`` is the name of the tables' column with the id. The functions follow it through the view's outline, and find the columns
that copy it and the key columns that are computed from it.
"""

from fluvial.stream_apps.plan.views.nodes import Map, Recompute, Scan, columns_in
from fluvial.stream_apps.plan.views.planned import PlannedView


def id_columns_of_view(view: PlannedView, field: str) -> list[str]:
    """Return the columns of a view that have the name of a field, or pass its values on under another name."""
    copies: set[str] = set()
    for node in view.outline_nodes:
        if isinstance(node, Scan):
            copies |= {column for column, name in node.fields.items() if name == field}
        elif isinstance(node, Map):
            copies |= {column for column, expression in node.computed.items() if expression in copies}
    return [name for name, output in view.output_by_name.items() if name == field or output in copies]


def list_computed_keys(view: PlannedView, field: str) -> list[str]:
    """Return the key columns that are computed from a field, such as ``upper(buyer)`` or ``arg_max(buyer, cents)``."""
    derived: set[str] = set()
    for node in view.outline_nodes:
        if isinstance(node, Scan):
            derived |= {column for column, name in node.fields.items() if name == field}
            continue
        inputs = {column for source in node.inputs for column in source.columns}
        expressions = node.computed if isinstance(node, Map) else node.select if isinstance(node, Recompute) else {}
        for column in set(node.columns) - inputs:
            # An expression that names no input, such as the item of an unnested list, may come from any of them.
            sources = columns_in(expressions.get(column, "")) & inputs or inputs
            if sources & derived:
                derived.add(column)
    copies = id_columns_of_view(view, field)
    return [name for name in view.key if view.output_by_name[name] in derived and name not in copies]
