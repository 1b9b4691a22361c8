"""Turns the changes of a view into the upserts and deletions of its result topic."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.columnar.columns import longs
from fluvial.columnar.records import Mask
from fluvial.columnar.view_layout import ROW_ID, SHARD, ViewLayout
from fluvial.columnar.view_rows import cells_to_fields, store_rows
from fluvial.engine.keys import record_keys
from fluvial.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.operators.protocol import TopicColumns, ViewChanges


def changes_to_records(changes: ViewChanges) -> tuple[TopicColumns, Mask]:
    """Return the records of some changes, and which of them are deletions. Those have only the primary key.

    An update that keeps its primary key is just an upsert: a deletion would win, because both have the same version.
    """
    layout = changes.view.layout
    rows = changes.rows
    is_removal = rows[SIGN].to_numpy() < 0
    if is_removal.any():
        additions = pa.array(np.arange(len(rows)), mask=is_removal)
        primary_key = (ID, *layout.key, layout.time)
        rows = pa.table(
            {name: rows[name] if name in primary_key else rows[name].take(additions) for name in rows.schema.names}
        )
    cells = store_rows(layout, rows, rows[ID].to_numpy(), changes.partition)
    is_needed = ~_find_overwritten(layout, cells, is_removal)
    cells = cells.filter(pa.array(is_needed))
    fields = cells_to_fields(layout, cells)
    fields["generation"] = longs(np.full(len(cells), changes.generation))
    fields["source_offset"] = longs(np.full(len(cells), changes.offset))
    keys = record_keys(fields, [SHARD] if layout.shards else [layout.fields[name] for name in layout.key])
    return TopicColumns(changes.view.result_topic, keys, fields), is_removal[is_needed]


def _find_overwritten(layout: ViewLayout, cells: pa.Table, is_removal: Mask) -> Mask:
    """Return which rows are removals whose primary key is also added."""
    ids = cells[ROW_ID].to_numpy()
    _, among_removals, among_additions = np.intersect1d(ids[is_removal], ids[~is_removal], return_indices=True)
    old = np.flatnonzero(is_removal)[among_removals]
    new = np.flatnonzero(~is_removal)[among_additions]
    is_overwritten = np.zeros(len(ids), np.bool_)
    is_overwritten[old] = True
    for name in filter(None, (*layout.key, layout.time) if len(old) else ()):
        is_overwritten[old] &= pc.equal(cells[name].take(old), cells[name].take(new)).to_numpy()
    return is_overwritten
