"""How far the events of recently forgotten keys went, so that their later windows can be repaired after retention (R121).

A meter is offline for a month, is forgotten, and then uploads its readings. They are late, and the log has lost the other meters'
events of these days. Its rows can only be written because none of its own events can have been among them.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.records import I64
from fluvial.engine.layout import NO_TIME, fields
from fluvial.engine.snapshots import SnapshotBuffer, State, load_table, store_table
from fluvial.stream_apps.repair.ranges import find

# `key` is a hash. All events that the key had before it was forgotten are in windows that end by `closed_through`.
FORGOTTEN_KEY = fields("key closed_through")
MOST_FORGOTTEN_KEYS = 1 << 18


class ForgottenKeys:
    """The keys that were forgotten last. All earlier ones share the time ``others_closed_through``."""

    def __init__(self, others_closed_through: int = NO_TIME) -> None:
        self._keys = np.zeros(0, FORGOTTEN_KEY)
        self._others_closed_through = others_closed_through

    def add(self, hashes: I64, closed_through: I64) -> None:
        """Add keys, and drop the earliest beyond `MOST_FORGOTTEN_KEYS`."""
        added = np.zeros(len(hashes), FORGOTTEN_KEY)
        added["key"] = hashes
        added["closed_through"] = closed_through
        keys = np.concatenate([self._keys, added])
        dropped = keys[:-MOST_FORGOTTEN_KEYS]
        self._others_closed_through = int(dropped["closed_through"].max(initial=self._others_closed_through))
        self._keys = keys[-MOST_FORGOTTEN_KEYS:].copy()

    def closed_for(self, hashes: I64) -> I64:
        """Return for each key by when its windows had ended when it was forgotten; `NO_TIME` if it surely never was."""
        distinct = np.unique(hashes)
        times = np.full(len(distinct), self._others_closed_through)
        positions = find(distinct, self._keys["key"])
        np.maximum.at(times, positions[positions >= 0], self._keys["closed_through"][positions >= 0])
        return times[find(distinct, hashes)]

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state; nothing if no key was forgotten."""
        if not len(self._keys) and self._others_closed_through == NO_TIME:
            return {}
        return {**store_table("keys", self._keys, buffer), "others": np.array([self._others_closed_through], np.int64)}

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        if arrays:
            self._keys = load_table(arrays, "keys", lambda count: np.zeros(count, FORGOTTEN_KEY)).copy()
            self._others_closed_through = int(arrays["others"][0])
