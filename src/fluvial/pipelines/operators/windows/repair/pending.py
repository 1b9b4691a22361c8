"""The list of what a pipeline has to repair in one partition: keys and ranges of event time.

A flood of late events cannot make it long: entries of a key are then merged, which only recomputes more windows.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.repair.queue import split_entry
from fluvial.pipelines.repair.ranges import ENDLESS
from fluvial.stream_apps.checkpoints.snapshots import stored_field
from fluvial.stream_apps.declare.windows import Window


class EntryKind(IntEnum):
    """What the ``key`` of an entry identifies. `affected_keys` turns the other kinds into `KEY`. The numbers are stored."""

    KEY = 0  # a key of the pipeline, by its hash
    UPSTREAM_ROWS = 1  # corrected rows of its source, by `versions.row_groups`
    LOOKUP_MARK = 2  # new versions of a lookup, by the offset of their mark


# first, last: the times of the events. While the entry waits, `first` moves on behind the windows that are done.
# events: how many of them are in no row yet.
# is_due: 0 while it waits for open windows to change or close.
# may_start: the live windows may have started a session with one of its events.
# reach: corrected rows were published for the windows through this time.
# wake_at: it is due again when all windows are closed through this time.
PENDING = fields("key kind first last events is_due may_start reach wake_at")
# Their names in checkpoints.
STORED_FIELDS = "key is_row first last events is_due may_start reach wake_at"

MOST_ENTRIES = 100_000
_MERGED_BY = {
    "first": np.minimum,
    "last": np.maximum,
    "events": np.add,
    "is_due": np.maximum,
    "may_start": np.maximum,
    "reach": np.maximum,
    "wake_at": np.minimum,
}


def blank_entries(count: int) -> Table:
    """Return entries that are due, without key and times."""
    entries = np.zeros(count, PENDING)
    entries["is_due"] = 1
    entries["wake_at"] = ENDLESS
    entries["reach"] = -ENDLESS
    return entries


def load_entries(arrays: Mapping[str, NDArray[Any]], name: str) -> Table:
    """Return a copy of the entries in a checkpoint. Older ones have two more fields, which only saved work."""
    entries = blank_entries(len(arrays[name]))
    for field, stored_name in zip(PENDING.names or (), STORED_FIELDS.split(), strict=True):
        entries[field] = stored_field(arrays, name, stored_name)
    return entries


def new_entries(keys: I64, times: I64) -> Table:
    """Return an entry for each event."""
    entries = blank_entries(len(keys))
    entries["key"] = keys
    entries["first"] = times
    entries["last"] = times
    entries["events"] = 1
    return entries


def merge_entries(entries: Table, window: Window) -> Table:
    """Return one entry per key and window; or per several windows, if they would be more than half of `MOST_ENTRIES`.

    >>> from fluvial import Tumbling
    >>> entries = new_entries(keys=np.array([7, 7, 7]), times=np.array([100, 900, 1_200]))
    >>> merge_entries(entries, Tumbling(1_000))[["first", "last", "events"]].tolist()
    [(100, 900, 2), (1200, 1200, 1)]
    """
    is_start = entries["may_start"] == 1
    if 0 < is_start.sum() <= MOST_ENTRIES // 4:
        # They stay apart: each event in the range of such an entry gets a tombstone.
        return np.concatenate([merge_entries(entries[~is_start], window), entries[is_start]])
    if len(entries) < 2:
        return entries
    entries = entries[np.lexsort((entries["first"], entries["key"], entries["kind"]))]
    is_new_key = (np.diff(entries["key"]) != 0) | (np.diff(entries["kind"]) != 0)
    cells = window.last_start(entries["first"]) // window.step_ms
    cells -= cells.min()
    # Merging is pointless while the keys alone make the list long.
    limit = max(MOST_ENTRIES // 2, 2 * int(is_new_key.sum()))
    while len(starts := np.flatnonzero(is_new_key | (np.diff(cells) != 0))) > limit:
        cells >>= 1
    starts = np.concatenate([[0], starts + 1])
    merged = entries[starts]
    for name, reduce in _MERGED_BY.items():
        merged[name] = reduce.reduceat(entries[name], starts)
    return merged


def halve_entry(entry: Table, window: Window) -> Table:
    """Split a single entry in two, unless it is shorter than four windows: the halves would share most of their work."""
    if entry["last"][0] - entry["first"][0] < 4 * window.length_ms:
        return entry
    halves = split_entry(entry)
    halves["events"][0] = 0
    halves["reach"][0] = -ENDLESS
    return halves
