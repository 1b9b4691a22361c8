"""Queues the newest changes of a table for one view, until a barrier tells to which epoch they belong.

Barriers reach the partitions one after another. If their offsets ended an epoch, it could have an order and lack a payment that
was acknowledged before it. So the time of a barrier decides, which is a little earlier than any of its records.

`EpochInput` takes changes from the queue when they go to the view's nodes. Waiting batches are kept as segments.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.stream_apps.checkpoints.snapshots import State, part_of
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.storage.changes import numbers_of, take_rows
from fluvial.stream_apps.views.storage.file_format import serialize_rows
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.views.tables.stored import RECORD_OFFSET, RECORD_TIME
from fluvial.stream_apps.worker.operators.protocol import Arrays


class _StoredTimes(NamedTuple):
    """The times of `RecentChanges`, stored as the array ``times``."""

    newest_ms: int
    taken_ms: int
    settled_ms: int


class TakenBatch(NamedTuple):
    """Some changes, and any segment that has exactly these rows. It may have further columns."""

    changes: pa.Table
    segment: Segment | None = None


class RecentChanges:
    """A queue of a table's changes that can be cut at a broker time. What it returns does not depend on how the log was fetched.

    Attributes:
        names: the columns of the changes.
        newest_ms: the latest broker time of any change so far.
        taken_ms: the latest broker time of the changes that have been taken. No earlier epoch is possible any more.
        awaited_ms: a time that the last epoch was too early for, or 0. It guides the next if `newest_ms` is wrong.
    """

    def __init__(self, workspace: Workspace, fields: Sequence[str]) -> None:
        self._workspace = workspace
        self.names = [ID, SIGN, RECORD_OFFSET, RECORD_TIME, *fields]
        # Only the last batch can be an Arrow table: an epoch usually takes it before it has to be stored.
        self._batches = deque[Segment | pa.Table]()
        # The first segment may still have changes before this offset, which have left.
        self._taken_before = 0
        self.newest_ms = 0
        self.taken_ms = 0
        self.awaited_ms = 0
        self._settled_ms = 0

    def __bool__(self) -> bool:
        return bool(self._batches)

    @property
    def first_offset(self) -> int:
        """The offset of the oldest change. There must be one."""
        return int(numbers_of(self._open_first(), RECORD_OFFSET).min())

    def note_arrived(self, changes: pa.Table) -> None:
        """Note the changes of the next records."""
        self.newest_ms = max(self.newest_ms, _find_newest(changes))

    def append(self, changes: pa.Table | Segment) -> None:
        """Keep changes that have arrived. A segment that other views share may have further columns."""
        self.store_last()
        self._batches.append(changes)

    def store_last(self) -> None:
        """Make the last batch a segment, which counts against the limit of the memory."""
        if self._batches and not isinstance(self._batches[-1], Segment):
            self._batches[-1] = Segment(self._workspace, serialize_rows(self._batches[-1]), is_brief=True)

    def note_taken(self, changes: pa.Table) -> None:
        """Note changes that the nodes get."""
        self.taken_ms = max(self.taken_ms, _find_newest(changes))

    def note_bypassed(self, time_ms: int) -> None:
        """Note the broker time of changes that have not waited here."""
        self.newest_ms = max(self.newest_ms, time_ms)
        self.taken_ms = max(self.taken_ms, time_ms)

    def take_epoch(self, time_ms: int, max_time_ms: float) -> list[TakenBatch] | None:
        """Take the changes of the epoch that ends at ``time_ms``; None if later changes have been taken already.

        Times after ``max_time_ms`` come from a wrong clock. They do not end the epoch, and are forgotten afterwards.
        """
        if time_ms < self.taken_ms <= max_time_ms:
            self.awaited_ms = self.taken_ms
            return None
        self.awaited_ms = 0
        batches = self.take_through(time_ms, max_time_ms)
        self.taken_ms = min(self.taken_ms, time_ms)
        if not self._batches:
            self.newest_ms = min(self.newest_ms, time_ms)
            self._settled_ms = min(self._settled_ms, time_ms)
        return batches

    def take_through(self, time_ms: int, max_time_ms: float = math.inf) -> list[TakenBatch]:
        """Remove and return the changes before the first record later than ``time_ms``, ignoring times after ``max_time_ms``."""
        batches = []
        has_later = False
        while self._batches and not has_later:
            changes = self._open_first()
            first = self._batches[0]
            if (
                isinstance(first, Segment)
                and not self._taken_before
                and (newest_ms := _find_newest(changes)) <= time_ms
            ):
                self._batches.popleft()
                self.taken_ms = max(self.taken_ms, newest_ms)
                batches.append(TakenBatch(changes, first))
                continue
            times = numbers_of(changes, RECORD_TIME)
            [later_rows] = ((times > time_ms) & (times <= max_time_ms)).nonzero()
            if has_later := bool(len(later_rows)):
                offsets = numbers_of(changes, RECORD_OFFSET)
                self.awaited_ms = int(times[later_rows].max())
                self._taken_before = int(offsets[later_rows].min())
                changes = _select_rows(changes, offsets < self._taken_before)
            else:
                self._batches.popleft()
                self._taken_before = 0
            if len(changes):
                self.note_taken(changes)
                batches.append(TakenBatch(changes))
        return batches

    def take_settled(self) -> list[TakenBatch]:
        """Take the changes that were queued at the previous call. A barrier that cuts the newer ones may be on its way."""
        batches = self.take_through(self._settled_ms)
        self._settled_ms = self.newest_ms
        return batches

    def take_all(self) -> list[TakenBatch]:
        """Remove and return all changes."""
        return self.take_through(self.newest_ms)

    def _open_first(self) -> pa.Table:
        first = self._batches[0]
        changes = first.open().select(self.names) if isinstance(first, Segment) else first
        if not self._taken_before:
            return changes
        return _select_rows(changes, numbers_of(changes, RECORD_OFFSET) >= self._taken_before)

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        self.store_last()
        times = _StoredTimes(self.newest_ms, self.taken_ms, self._settled_ms)
        segments = {f"changes.{number}": segment.state() for number, segment in enumerate(self._batches)}
        state: State = {"times": np.array(times, np.int64), **segments}
        if self._taken_before:
            state["taken_before"] = np.array([self._taken_before], np.int64)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.newest_ms, self.taken_ms, self._settled_ms = _StoredTimes(*arrays["times"].tolist())
        self._taken_before = int(arrays.get("taken_before", [0])[0])
        stored = part_of("changes", arrays)
        self._batches = deque(Segment.of_state(self._workspace, stored[name]) for name in sorted(stored, key=int))


def _select_rows(changes: pa.Table, is_selected: Mask) -> pa.Table:
    """Return the selected rows, without a copy if they are consecutive."""
    first = int(is_selected.argmax())
    end = first + int(np.count_nonzero(is_selected))
    return changes[first:end] if is_selected[first:end].all() else take_rows(changes, is_selected)


def _find_newest(changes: pa.Table) -> int:
    return int(numbers_of(changes, RECORD_TIME).max())
