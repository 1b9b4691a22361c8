"""Converts the copy of a table that a view of 0.3 has stored. It has only the columns that the view needs.

The events of a `Fold` are in packs, and have no ids unless one of its expressions can fail. They are numbered anew, in an order
that keeps that of each key and period, on which sums of doubles depend.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.plan.nodes import ID, POSITION, SCOPE
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.storage.changes import numbers_of, with_columns
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.store import Store
from fluvial.stream_apps.views.tables.events import FIRST_RENUMBERED_OFFSET, offset_of_event
from fluvial.stream_apps.views.tables.history import Period
from fluvial.stream_apps.views.tables.packing import EVENT_IDS, unpack_events
from fluvial.stream_apps.views.tables.stored import StoredTable, match_names
from fluvial.stream_apps.views.workspace import Workspace


def convert_copy(arrays: Arrays, view: PlannedView, table: StoredTable, workspace: Workspace) -> None:
    """Fill an empty table with the rows of a view's copy, whose store has these arrays."""
    if not arrays:
        return
    name = table.declared.name
    table.history = replace(table.history, periods=(Period(tuple(sorted(view.fields_of(name)))),))
    if table.declared.primary_key:
        table.store.restore(arrays)
        return
    copy = Store(workspace, Segment.of_state(workspace, arrays["0.0"]).open().schema, is_by_time=True)
    copy.restore(arrays)
    parts = copy.scan()
    if EVENT_IDS in copy.schema.names:
        unpacked = (unpack_events(packs, packs.schema.names) for packs in parts)
        parts = (with_columns(events, {ID: events[EVENT_IDS]}) for events in unpacked)
    elif view.fold_of(name):
        _add_renumbered(table, (unpack_events(packs, packs.schema.names) for packs in _sort_by_id(parts, workspace)))
        return
    for events in _sort_by_id(parts, workspace):
        table.apply(match_names(events, table.schema), offset_of_event(numbers_of(events, ID)))


def _add_renumbered(table: StoredTable, parts: Iterable[pa.Table]) -> None:
    offset = FIRST_RENUMBERED_OFFSET
    for events in parts:
        table.apply(match_names(events, table.schema), offset + np.arange(len(events)))
        offset += len(events)


def _sort_by_id(parts: Iterable[pa.Table], workspace: Workspace) -> Iterator[pa.Table]:
    """Sort on disk, so that a copy need not fit into the memory."""
    store = None
    for rows in parts:
        store = store or Store(workspace, rows.schema, is_by_time=True)
        store.write(with_columns(rows, dict.fromkeys((SCOPE, POSITION), np.zeros(len(rows), np.int64))))
    return iter(()) if store is None else store.scan()
