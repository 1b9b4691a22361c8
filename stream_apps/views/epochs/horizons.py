"""Which horizons hold for all that follows an epoch, in one partition of a view.

A barrier has the horizon of its sender. The senders of a partition are at different epochs, so each horizon waits for its own.
"""

from collections.abc import Mapping

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.dataflow.dataflow import TABLE
from fluvial.stream_apps.views.epochs.alignment import Lane
from fluvial.stream_apps.views.plan.nodes import SHUFFLE, Exchange, ViewScan
from fluvial.stream_apps.views.plan.planned import PlannedView


class Horizons:
    """``senders`` has the number of lanes of each channel. Without expiry marks, it has no state."""

    def __init__(self, view: PlannedView, place: str, senders: Mapping[int, int]) -> None:
        self._tables = sorted(view.tables)
        self._senders = senders
        self._channel_tables = {channel: _list_tables(view, place, channel) for channel in senders}
        # The offset and horizon of the table's marks that no epoch has included yet.
        self._marks: list[tuple[int, int]] = []
        # By the number of a table, channel and sender: the first epoch of each horizon.
        self._first_epochs: dict[tuple[int, int, int], dict[int, int]] = {}

    @property
    def awaits_epoch(self) -> bool:
        """Whether the table has a new horizon. The view then needs an epoch even without changes."""
        return bool(self._marks)

    def add_mark(self, offset: int, horizon_ms: int) -> None:
        """Note that the table of this partition has no older events after an offset."""
        self._marks.append((offset, horizon_ms))

    def end_table_epoch(self, epoch: int, next_offset: int) -> None:
        """Note that an epoch has the table's records before an offset."""
        while self._marks and self._marks[0][0] < next_offset:
            _, horizon_ms = self._marks.pop(0)
            self.add_barrier((TABLE, 0), epoch, horizon_ms)

    def add_barrier(self, lane: Lane, epoch: int, horizon_ms: int) -> None:
        """Note the horizon of a sender that is a partition of a table."""
        if horizon_ms:
            self.add_horizons(lane, epoch, dict.fromkeys(self._channel_tables[lane[0]], horizon_ms))

    def add_horizons(self, lane: Lane, epoch: int, horizons: Mapping[str, int]) -> None:
        """Note the horizons with which a sender has ended an epoch, by table."""
        for table, horizon_ms in horizons.items():
            self._first_epochs.setdefault((self._tables.index(table), *lane), {}).setdefault(horizon_ms, epoch)

    def advance_to(self, epoch: int) -> dict[str, int]:
        """Return the horizons that all senders have reached with an epoch, by table. Earlier ones are forgotten."""
        reached = {}
        for origin, epochs in self._first_epochs.items():
            reached[origin] = max((horizon for horizon, first in epochs.items() if first <= epoch), default=0)
            self._first_epochs[origin] = {horizon: epochs[horizon] for horizon in epochs if horizon >= reached[origin]}
        horizons = {}
        for number in {origin[0] for origin in reached}:
            table = self._tables[number]
            channels = [channel for channel, tables in self._channel_tables.items() if table in tables]
            origins = [(number, channel, sender) for channel in channels for sender in range(self._senders[channel])]
            if horizon_ms := min(reached.get(origin, 0) for origin in origins):
                horizons[table] = horizon_ms
        return horizons

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        lanes = [(*origin, *item) for origin, epochs in sorted(self._first_epochs.items()) for item in epochs.items()]
        return {name: np.array(rows, np.int64) for name, rows in (("marks", self._marks), ("lanes", lanes)) if rows}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._marks = [(int(offset), int(horizon_ms)) for offset, horizon_ms in arrays.get("marks", ())]
        self._first_epochs = {}
        for table, channel, sender, horizon_ms, epoch in arrays["lanes"].tolist() if "lanes" in arrays else ():
            self._first_epochs.setdefault((table, channel, sender), {})[horizon_ms] = epoch


def _list_tables(view: PlannedView, place: str, channel: int) -> list[str]:
    """Return the tables whose horizons come through a channel."""
    if place != SHUFFLE:
        return [place]
    node = view.nodes[channel] if channel >= 0 else None
    if isinstance(node, Exchange) and node.inputs[0].traits.place != SHUFFLE:
        return [node.inputs[0].traits.place]
    return list(node.view.tables) if isinstance(node, ViewScan) else []
