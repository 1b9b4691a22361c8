"""Where in the log the events of keys without open windows are, so that they can be repaired after retention (R121).

A meter is offline for a month, is forgotten, and then uploads its readings. They are late, and the log has lost the other meters'
events of these days. Its rows can only be written because none of its own events can have been among them. The same goes for
each row of a new meter whose clock is a month behind.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import NO_TIME, fields
from fluvial.pipelines.repair.ranges import KeyTimes, find
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, load_table, store_table

# Some events of the key with this hash: all are before the time `closed_through`, and at or after `offset`.
EXTENT = fields("key closed_through offset")
# The extents of a key are merged until each covers about this fraction of the offsets since, so a key has only few.
EXTENTS_PER_AGE = 4
# Sorting waits until the new extents exceed both this number and this share of the others.
FEWEST_UNSORTED = 1_024
UNSORTED_SHARE = 0.125
# Of one pipeline and partition, which is 24 MB. Without a limit, short-lived keys would eventually stop the worker.
MOST_EXTENTS = 1_000_000


class ForgottenKeys:
    """The extents of keys. Any key may also have had events before ``others_closed_through``.

    Beyond `MOST_EXTENTS`, that time replaces the earliest extents. Repairs of later times are as before. Those of earlier times
    need all events of their window in Kafka or the archive, because any of them could be the key's own.
    """

    def __init__(self, others_closed_through: int = NO_TIME) -> None:
        self._sorted = np.zeros(0, EXTENT)
        self._unsorted: list[Table] = []
        self._unsorted_count = 0
        self._others_closed_through = others_closed_through

    def add(self, hashes: I64, closed_through: I64, offsets: I64 | int) -> None:
        """Add an `EXTENT` for each hash."""
        extents = np.zeros(len(hashes), EXTENT)
        extents["key"] = hashes
        extents["closed_through"] = closed_through
        extents["offset"] = offsets
        self._unsorted.append(extents)
        self._unsorted_count += len(extents)
        if self._unsorted_count > max(FEWEST_UNSORTED, UNSORTED_SHARE * len(self._sorted)):
            self._replace_extents(self._all_extents())

    def find_offsets(self, hashes: I64) -> KeyTimes:
        """Return the offsets of the extents of some keys, at their times ``closed_through``."""
        distinct = np.unique(hashes)
        begins = np.searchsorted(self._sorted["key"], distinct)
        counts = np.searchsorted(self._sorted["key"], distinct, side="right") - begins
        positions = np.repeat(begins - (np.cumsum(counts) - counts), counts) + np.arange(counts.sum())
        others = np.zeros(0 if self._others_closed_through == NO_TIME else len(distinct), EXTENT)
        others["key"] = distinct[: len(others)]
        others["closed_through"] = self._others_closed_through
        extents = np.concatenate([self._sorted[positions], others, *self._unsorted])
        extents = extents[find(distinct, extents["key"]) >= 0]
        return KeyTimes(extents["key"], extents["closed_through"], extents["offset"])

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state; nothing if no key was forgotten."""
        extents = self._all_extents()
        if not len(extents) and self._others_closed_through == NO_TIME:
            return {}
        return {**store_table("keys", extents, buffer), "others": np.array([self._others_closed_through], np.int64)}

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        if arrays:
            self._others_closed_through = int(arrays["others"][0])
            self._replace_extents(load_table(arrays, "keys", lambda count: np.zeros(count, EXTENT)))

    def _all_extents(self) -> Table:
        return np.concatenate([self._sorted, *self._unsorted])

    def _replace_extents(self, extents: Table) -> None:
        self._sorted = _merge_neighbours(extents)
        self._unsorted = []
        self._unsorted_count = 0
        if len(self._sorted) > MOST_EXTENTS:
            self._drop_earliest(len(self._sorted) - MOST_EXTENTS)

    def _drop_earliest(self, count: int) -> None:
        times = self._sorted["closed_through"]
        last_dropped = int(np.partition(times, count - 1)[count - 1])
        self._others_closed_through = max(self._others_closed_through, last_dropped)
        self._sorted = self._sorted[times > self._others_closed_through]


def _merge_neighbours(extents: Table) -> Table:
    """Return fewer extents that cover the same events, sorted by key."""
    extents = extents[np.lexsort((extents["offset"], extents["key"]))]
    offsets = extents["offset"]
    levels = np.log2(np.maximum((offsets.max(initial=0) - offsets) // EXTENTS_PER_AGE, 1)).astype(np.int64)
    groups = offsets >> levels << levels
    is_first = np.ones(len(extents), np.bool_)
    is_first[1:] = (extents["key"][1:] != extents["key"][:-1]) | (groups[1:] != groups[:-1])
    merged: Table = extents[is_first]
    merged["closed_through"] = np.maximum.reduceat(extents["closed_through"], np.flatnonzero(is_first))
    return merged
