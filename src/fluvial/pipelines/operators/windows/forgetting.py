"""When a pipeline forgets keys, and which ones (R39, R120).

With a time per key, an idle key is only needed for the time through which its windows are closed. One *horizon* replaces these
times for all forgotten keys. Nothing tells such a key from a new one, so older events of both are late, and are repaired. With an
idle timeout of a day, on Wednesday at 13:00, the horizon is Tuesday 12:00.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import State
from fluvial.stream_apps.worker.operators.batch import StageBatch
from fluvial.stream_apps.worker.operators.protocol import Arrays

# Keys are forgotten at multiples of this offset, not after batches: rows and the order of copies (R47) depend on it.
FORGET_EVERY_OFFSETS = 1 << 16
# Forgetting waits until the idle keys outnumber the others by so many. Then its work per key is constant, and a stable fleet
# never gets a horizon, which would make the history of each new device late.
TOLERATED_KEYS = 1 << 14
HORIZONS_PER_TIMEOUT = 4


class ForgettingOffsets(NamedTuple):
    """Between which offsets a pipeline with a time per key moves its horizon. Each is 0 until it is reached.

    Forgetting ends if repairs are off, because the horizon would cost new keys their history. It does not begin again, so these
    two numbers in the ledger are all that audits and replays need.
    """

    forgets_from: int = 0
    forgets_until: int = 0

    def contain(self, offset: int) -> bool:
        """Return whether the horizon moves at a multiple of `FORGET_EVERY_OFFSETS`."""
        return 0 < self.forgets_from <= offset and not 0 < self.forgets_until <= offset


class KeyHolder(Protocol):
    """Something with a state by key id. Both methods are called between batches, before the keys are renumbered."""

    def needed_keys(self, earliest_start: int) -> I64:
        """Return the ids of the keys whose state still matters if none of their windows starts before a time."""

    def keep_keys(self, ids: I64) -> None:
        """Renumber the keys with these ascending ids from 0, and drop the others."""


def can_forget_keys(pipeline: PlannedPipeline) -> bool:
    """Return whether the rows of a key have the same values if it returns as a new one."""
    needs_last_event = not pipeline.window.becomes_final or bool(pipeline.named_aggregates.ordered())
    return not needs_last_event and (pipeline.time == "partition" or pipeline.is_repaired)


def may_have_forgotten_keys(aggregation: Aggregation) -> bool:
    """Return False if all keys that have had events are surely still known."""
    return can_forget_keys(aggregation.pipeline) and aggregation.last_offset >= FORGET_EVERY_OFFSETS


class KeyForgetting:
    """Forgets the keys of one pipeline and partition.

    Attributes:
        holders: they can keep the id of a key, but not its clock. So adding one changes no row.
        offsets: between which it forgets.
        original: if the log is processed once more, returns the offsets of the first time. These apply, since they may have
            followed from records that are deleted by now.
    """

    def __init__(self, aggregation: Aggregation) -> None:
        self._aggregation = aggregation
        self._pipeline = aggregation.pipeline
        self._is_allowed = can_forget_keys(self._pipeline)
        self.holders: list[KeyHolder] = []
        self.offsets = ForgettingOffsets()
        self.original: Callable[[], ForgettingOffsets] | None = None
        # This only saves time: the keys that are idle at a given horizon never become more.
        self._examined_horizon = NO_TIME

    def find_boundaries(self, batch: StageBatch) -> list[int]:
        """Return the positions in a batch, after the first, at which `forget_before` may have anything to do."""
        if not self._is_possible or not len(batch) or _period(batch.offset[0]) == _period(batch.offset[-1]):
            return []
        if self._pipeline.time == "key" and not self._may_move_horizon(batch):
            return []
        positions: list[int] = (np.flatnonzero(np.diff(_period(batch.offset))) + 1).tolist()
        return positions

    def forget_before(self, offset: int) -> None:
        """Forget the keys that are due before the next record, which has this offset."""
        if not self._is_possible or _period(offset) <= _period(self._aggregation.last_offset):
            return
        if self._pipeline.time == "key":
            self._move_horizon(_period(offset) * FORGET_EVERY_OFFSETS)
        else:
            self._forget_keys_without_windows()

    def state(self) -> State:
        """Return a copy of the state. The horizon belongs to that of the windows."""
        return {name: np.array([offset], np.int64) for name, offset in self.offsets._asdict().items() if offset}

    def restore(self, arrays: Arrays) -> None:
        """Restore what `state` returned."""
        self.offsets = ForgettingOffsets(
            **{name: int(arrays[name][0]) for name in ForgettingOffsets._fields if name in arrays}
        )
        self._examined_horizon = NO_TIME

    @property
    def _has_begun(self) -> bool:
        return (self.original() if self.original else self.offsets).forgets_from > 0

    @property
    def _is_possible(self) -> bool:
        return (self._is_allowed or self._has_begun) and not self.offsets.forgets_until

    def _horizon_at(self, partition_time: int) -> int:
        if partition_time == NO_TIME:
            return NO_TIME
        timeout_ms = int(self._pipeline.idle_timeout_ms)
        step_ms = max(timeout_ms // HORIZONS_PER_TIMEOUT, 1)
        return int(self._pipeline.window.last_start((partition_time - timeout_ms) // step_ms * step_ms))

    def _is_new(self, horizon: int) -> bool:
        return horizon > max(self._examined_horizon, self._aggregation.windows.closed_through)

    def _may_move_horizon(self, batch: StageBatch) -> bool:
        """Return False if a batch need not be divided, which would cost time."""
        partition_time = self._aggregation.windows.partition_time
        event_times = batch.events.longs(self._pipeline.event_time).values
        horizon = self._horizon_at(max(partition_time, int(event_times.max()), int(batch.tick.max())))
        # The keys that a batch brings cannot be idle before the horizon has reached its beginning.
        may_be_many = self._aggregation.key_count >= TOLERATED_KEYS or partition_time <= horizon
        return self._is_new(horizon) and (may_be_many or self._has_begun)

    def _move_horizon(self, offset: int) -> None:
        aggregation = self._aggregation
        if self.original is not None:
            if not self.original().contain(offset):
                return
            self.offsets = ForgettingOffsets(self.original().forgets_from)
        horizon = self._horizon_at(aggregation.windows.partition_time)
        if not self._is_new(horizon):
            return
        if not self._is_allowed and self.original is None:
            self.offsets = self.offsets._replace(forgets_until=offset)
            return
        self._examined_horizon = horizon
        clocks = aggregation.windows.keys[: aggregation.key_count]
        # The idle timeout has closed their windows.
        is_idle = (clocks["seen"] <= horizon) & (clocks["closed_through"] <= horizon)
        if not self._has_begun and is_idle.sum() >= TOLERATED_KEYS + (~is_idle).sum():
            self.offsets = ForgettingOffsets(offset)
        if self._has_begun:
            self._forget(is_idle, self._find_remaining(is_idle, horizon), horizon)

    def _forget_keys_without_windows(self) -> None:
        aggregation = self._aggregation
        windows = aggregation.windows
        excess = max(aggregation.key_count, aggregation.record_key_count) - TOLERATED_KEYS
        if excess < 2 * windows.open_windows:
            return
        is_idle = np.ones(aggregation.key_count, np.bool_)
        is_idle[aggregation.open_ends()[0]] = False
        remaining_ids = self._find_remaining(is_idle, windows.closed_through)
        # The newest key always remains, and does not count.
        if excess >= 2 * (len(remaining_ids) - 1):
            self._forget(is_idle, remaining_ids, windows.closed_through)

    def _find_remaining(self, is_idle: Mask, closed_through: int) -> I64:
        remains = ~is_idle
        # So `key_count` still tells whether there have been any events.
        remains[-1:] = True
        for holder in self.holders:
            remains[holder.needed_keys(closed_through - self._pipeline.window.length_ms)] = True
        return np.flatnonzero(remains)

    def _forget(self, is_idle: Mask, remaining_ids: I64, closed_through: int) -> None:
        for holder in self.holders:
            holder.keep_keys(remaining_ids)
        self._aggregation.forget_keys(is_idle, remaining_ids, closed_through)


def _period(offsets: Any) -> Any:
    return offsets // FORGET_EVERY_OFFSETS
