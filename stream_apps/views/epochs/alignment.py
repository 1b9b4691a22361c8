"""Aligns the inputs of a partition at their barriers.

Each sender of each input has a *lane*. What precedes its first barrier goes to the nodes at once, and the rest waits:

    sender 0:  |10  b  |20  c
    sender 1:  |20  d

Sender 1 has left out epoch 10, so nobody can finish it. The *goal* is 20: b goes to the nodes, and c and d wait for its end.
Therefore a lost, repeated or overtaken barrier does no harm, and any worker may write the next one.

The lane of a scanned view is *passive*. It also has the barriers of that view and its other readers, which start no epoch here.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.checkpoints.snapshots import State, part_of
from fluvial.stream_apps.operators.protocol import Arrays
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace

# The channel of a `Dataflow`, and the sending partition.
Lane = tuple[int, int]
# A passive lane keeps so many barriers without changes between them.
MAX_IDLE_BARRIERS = 64


class Barrier(NamedTuple):
    """The end of an epoch in a lane. All records of the lane before ``next_offset`` are part of the epoch."""

    epoch: int
    next_offset: int


# None is a purge.
Entry = Barrier | Segment | None


class Aligner:
    """The lanes of one partition. It works on one epoch at a time.

    Attributes:
        goal: the epoch on which the nodes work, or else the last one.
        finished: the last epoch that it has finished or given up.
        newest: the latest epoch of any barrier, except in passive lanes.
    """

    def __init__(
        self, workspace: Workspace, senders: Mapping[int, int], passive_channels: Set[int] = frozenset()
    ) -> None:
        """``senders`` has the number of lanes of each channel."""
        self._workspace = workspace
        self._passive_channels = passive_channels
        self._lanes: dict[Lane, deque[Entry]] = {}
        # The last epoch of each lane, by channel.
        self._reached = {channel: [0] * count for channel, count in senders.items()}
        self.goal = 0
        self.finished = 0
        self.newest = 0

    def __bool__(self) -> bool:
        return any(
            channel not in self._passive_channels or not _are_barriers(entries)
            for (channel, _), entries in self._lanes.items()
        )

    def is_blocked(self, lane: Lane) -> bool:
        """Return whether the next changes of a lane must wait."""
        return lane in self._lanes

    def has_changes(self, lane: Lane) -> bool:
        """Return whether changes wait in a lane."""
        return any(isinstance(entry, Segment) for entry in self._lanes.get(lane, ()))

    def append(self, lane: Lane, changes: pa.Buffer) -> None:
        """Keep serialized changes. No bytes mean a purge."""
        self._lanes.setdefault(lane, deque()).append(
            Segment(self._workspace, changes, is_brief=True) if changes.size else None
        )

    def add_barrier(self, lane: Lane, barrier: Barrier) -> None:
        """End an epoch in a lane. Its epochs ascend."""
        channel, sender = lane
        self._reached[channel][sender] = barrier.epoch
        entries = self._lanes.setdefault(lane, deque())
        entries.append(barrier)
        if channel not in self._passive_channels:
            self.newest = max(self.newest, barrier.epoch)
        elif len(entries) > MAX_IDLE_BARRIERS and self.newest <= self.finished and _are_barriers(entries):
            entries.popleft()

    def find_reached(self, channels: Iterable[int]) -> int:
        """Return the epoch that all lanes of some channels have reached or passed."""
        return min(min(self._reached[channel]) for channel in channels)

    def find_goal(self, earliest: int = 0) -> int:
        """Return the first unfinished epoch that no lane has left out so far."""
        goal = max(self.goal, self.finished + 1, earliest)
        while True:
            later = max((_find_epoch(entries, goal) for entries in self._lanes.values()), default=goal)
            if later == goal:
                return goal
            goal = later

    def take_admitted(self) -> Iterator[tuple[int, Segment | None]]:
        """Remove and yield what precedes the goal, with its channel. The caller may stop at any point."""
        first_blocking = max(self.goal, self.finished + 1)
        for lane in sorted(self._lanes):
            entries = self._lanes[lane]
            while entries and not (isinstance(entries[0], Barrier) and entries[0].epoch >= first_blocking):
                entry = self._pop(lane)
                if not isinstance(entry, Barrier):
                    yield lane[0], entry

    def list_aligned(self) -> set[int]:
        """Return the channels of which the nodes have got exactly the changes of the goal."""
        counts = Counter(channel for channel, _ in self._list_goal_barriers())
        return {channel for channel, count in counts.items() if count == len(self._reached[channel])}

    def finish(self) -> int:
        """Unblock all lanes. Return the offset before which all records were part of the epoch."""
        barriers = self._list_goal_barriers()
        for lane in barriers:
            self._pop(lane)
        self.finished = self.goal
        return min((barrier.next_offset for barrier in barriers.values()), default=0)

    def give_up(self) -> None:
        """Leave out all epochs so far."""
        self.goal = self.finished = self.newest

    def _list_goal_barriers(self) -> dict[Lane, Barrier]:
        heads = {lane: entries[0] for lane, entries in self._lanes.items()}
        return {lane: head for lane, head in heads.items() if isinstance(head, Barrier) and head.epoch == self.goal}

    def _pop(self, lane: Lane) -> Entry:
        entry = self._lanes[lane].popleft()
        if not self._lanes[lane]:
            del self._lanes[lane]
        return entry

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {f"reached.{channel}": np.array(epochs, np.int64) for channel, epochs in self._reached.items()}
        rows: list[tuple[int, ...]] = []
        for lane, entries in sorted(self._lanes.items()):
            for entry in entries:
                if isinstance(entry, Segment):
                    state[f"changes.{len(rows)}"] = entry.state()
                rows.append((*lane, *(entry if isinstance(entry, Barrier) else (0, 0))))
        state["entries"] = np.array(rows, np.int64).reshape(-1, 4)
        state["epochs"] = np.array([self.goal, self.finished, self.newest], np.int64)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.goal, self.finished, self.newest = arrays["epochs"].tolist()
        self._reached = {int(channel): epochs.tolist() for channel, epochs in part_of("reached", arrays).items()}
        self._lanes = {}
        for number, (channel, sender, epoch, next_offset) in enumerate(arrays["entries"].tolist()):
            entry: Entry = Barrier(epoch, next_offset) if epoch else None
            if f"changes.{number}" in arrays:
                entry = Segment.of_state(self._workspace, arrays[f"changes.{number}"])
            self._lanes.setdefault((channel, sender), deque()).append(entry)


def _are_barriers(entries: Iterable[Entry]) -> bool:
    return all(isinstance(entry, Barrier) for entry in entries)


def _find_epoch(entries: Iterable[Entry], earliest: int) -> int:
    """Return the first epoch of a lane from one on; that one, if the lane has not got so far."""
    return next((entry.epoch for entry in entries if isinstance(entry, Barrier) and entry.epoch >= earliest), earliest)
