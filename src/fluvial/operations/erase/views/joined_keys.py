"""Finds the changing tables that have an id under another name, as in ``readings.sensor_id = meters.id``.

An erasure only searches columns with the given name, so it has to point these out.
"""

from collections.abc import Iterator

from fluvial.stream_apps.plan.views.nodes import Map, Recompute, Scan
from fluvial.stream_apps.plan.views.planned import PlannedView


def find_joined_keys(view: PlannedView, field: str) -> Iterator[tuple[str, str]]:
    """Yield the table and column of each part of a primary key that a view equates with a field, if that table lacks it."""
    origins: dict[str, tuple[str, str]] = {}
    for node in view.outline_nodes:
        if isinstance(node, Scan):
            origins |= {column: (node.table, name) for column, name in node.fields.items()}
        elif isinstance(node, Map):
            origins |= {
                column: origins[expression] for column, expression in node.computed.items() if expression in origins
            }
        elif isinstance(node, Recompute):
            for columns in zip(*(access.scope for access in node.accesses), strict=False):
                equated = [origins[column] for column in columns if column in origins]
                if any(name == field for _, name in equated):
                    yield from (origin for origin in equated if _is_unsearched_key(view, *origin, field))


def _is_unsearched_key(view: PlannedView, table_name: str, name: str, field: str) -> bool:
    table = view.tables.get(table_name)
    return table is not None and name in table.primary_key and all(column.name != field for column in table.columns)
