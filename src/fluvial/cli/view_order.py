"""Sorts the rows of a view for ``fluvial query``, so that a top N is printed by its ranks."""

from itertools import takewhile

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.errors import FluvialError
from fluvial.settings import Settings
from fluvial.stream_apps.loading import load_undeployed_catalog
from fluvial.stream_apps.views.plan.display_order import find_display_order
from fluvial.stream_apps.views.results.layout import ViewLayout


def sort_as_declared(rows: pa.Table, layout: ViewLayout, settings: Settings) -> pa.Table:
    """Sort the rows of a view, within each key and time if it has a time. Without its declaration, they stay as they are."""
    try:
        views = load_undeployed_catalog(settings).select_views(layout.name)
    except FluvialError:  # reading a table needs no declarations
        return rows
    if not views:
        return rows
    groups = [*layout.key, layout.time] if layout.time else []
    return sort_for_display(rows, views[0].declared.select, [name for name, _ in layout.columns], groups)


def sort_for_display(rows: pa.Table, select: str, columns: list[str], groups: list[str]) -> pa.Table:
    """Sort the rows of a view with this query and these columns. Rows that differ in ``groups`` keep their order."""
    sortable = {field.name for field in rows.schema if not pa.types.is_nested(field.type)}
    keys = list(takewhile(lambda key: key[0] in sortable, find_display_order(select, columns)))
    if not keys:
        return rows
    group_values = [rows[name].to_pylist() for name in groups if name in sortable]
    first_rows: dict[tuple[object, ...], int] = {}
    group_starts = [
        first_rows.setdefault(tuple(values[row] for values in group_values), row) for row in range(len(rows))
    ]
    # Python's sort is stable.
    return rows.take(sorted(pc.sort_indices(rows, keys).to_pylist(), key=group_starts.__getitem__))
