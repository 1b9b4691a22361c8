"""Tracks the horizons of a view's input in one partition, so that its nodes know which stored rows they may drop.

Each barrier carries the horizon of its sender, which `EpochInput` notes here. Senders are at different epochs, so a horizon only
counts from the epoch on with which it was sent, and only when all senders have reached it.
"""

from collections.abc import Mapping
from typing import NamedTuple

from fluvial.stream_apps.checkpoints.snapshots import State, rows_as_array
from fluvial.stream_apps.plan.views.nodes import SHUFFLE, Exchange, ViewScan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.dataflow.inbox import TABLE
from fluvial.stream_apps.views.messages.shuffle import Sender
from fluvial.stream_apps.worker.operators.protocol import Arrays


class _Mark(NamedTuple):
    """An expiry mark of the table that no epoch has included yet. It is a row of the array ``marks``."""

    offset: int
    horizon_ms: int


class _StoredHorizon(NamedTuple):
    """A sender's horizon for a table, from an epoch on. It is a row of the array ``lanes``, which is unrelated to `Lane`."""

    table_number: int
    channel: int
    partition: int
    horizon_ms: int
    first_epoch: int


class Horizons:
    """The horizons of all senders; ``senders`` has their number by channel. Without expiry marks, it has no state."""

    def __init__(self, view: PlannedView, place: str, senders: Mapping[int, int]) -> None:
        self._tables = sorted(view.tables)
        self._senders = senders
        self._channel_tables = {channel: _list_tables(view, place, channel) for channel in senders}
        self._marks: list[_Mark] = []
        # By the number of a table, channel and sender: the first epoch of each horizon.
        self._first_epochs: dict[tuple[int, int, int], dict[int, int]] = {}

    @property
    def awaits_epoch(self) -> bool:
        """Whether the table has a new horizon. The view then needs an epoch even without changes."""
        return bool(self._marks)

    def begin_with(self, horizons: Mapping[str, int]) -> None:
        """Let all senders have reached some horizons, by table."""
        for channel, tables in self._channel_tables.items():
            of_channel = {table: horizons[table] for table in tables if table in horizons}
            for partition in range(self._senders[channel]):
                self.add_horizons(Sender(channel, partition), 0, of_channel)

    def add_mark(self, offset: int, horizon_ms: int) -> None:
        """Note an expiry mark: after ``offset``, the table of this partition has no events before ``horizon_ms``."""
        self._marks.append(_Mark(offset, horizon_ms))

    def end_table_epoch(self, epoch: int, next_offset: int) -> None:
        """Assign the expiry marks before ``next_offset`` to the epoch that the table has just ended."""
        while self._marks and self._marks[0].offset < next_offset:
            self.add_barrier(Sender(TABLE), epoch, self._marks.pop(0).horizon_ms)

    def add_barrier(self, sender: Sender, epoch: int, horizon_ms: int) -> None:
        """Note the horizon of a sender that is a partition of a table."""
        if horizon_ms:
            self.add_horizons(sender, epoch, dict.fromkeys(self._channel_tables[sender.channel], horizon_ms))

    def add_horizons(self, sender: Sender, epoch: int, horizons: Mapping[str, int]) -> None:
        """Note the horizons with which a sender has ended an epoch, by table."""
        for table, horizon_ms in horizons.items():
            self._first_epochs.setdefault((self._tables.index(table), *sender), {}).setdefault(horizon_ms, epoch)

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
        rows = [(*origin, *item) for origin, epochs in sorted(self._first_epochs.items()) for item in epochs.items()]
        arrays = {"marks": rows_as_array(_Mark, self._marks), "lanes": rows_as_array(_StoredHorizon, rows)}
        return {name: array for name, array in arrays.items() if len(array)}

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self._marks = [_Mark(*row.tolist()) for row in arrays.get("marks", ())]
        self._first_epochs = {}
        for stored in (_StoredHorizon(*row.tolist()) for row in arrays.get("lanes", ())):
            origin = (stored.table_number, stored.channel, stored.partition)
            self._first_epochs.setdefault(origin, {})[stored.horizon_ms] = stored.first_epoch


def _list_tables(view: PlannedView, place: str, channel: int) -> list[str]:
    """Return the tables whose horizons come through a channel."""
    if place != SHUFFLE:
        return [place]
    node = view.nodes[channel] if channel >= 0 else None
    if isinstance(node, Exchange) and node.inputs[0].traits.place != SHUFFLE:
        return [node.inputs[0].traits.place]
    return list(node.view.tables) if isinstance(node, ViewScan) else []
