"""Aligns the inputs of a view's partition at their barriers, so that its nodes process one epoch at a time.

`EpochInput` uses it. A sender sends "entries": changes, barriers and purges. The "goal" is the epoch on which the nodes work.
Below, ``|10`` is the barrier of epoch 10, and letters are changes.

Each sender of each input has a queue. What precedes its first barrier goes to the nodes at once, and the rest waits:

    sender 0:  |10  b  |20  c
    sender 1:  |20  d

Sender 1 has left out epoch 10, so nobody can finish it. The goal is 20: b goes to the nodes, and c and d wait for its end.
Therefore a lost, repeated or overtaken barrier does no harm, and any worker may write the next one.

A scanned view is a passive sender. Its queue also has the barriers of its other readers, which start no epoch here.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import NamedTuple

import numpy as np

from fluvial.stream_apps.checkpoints.snapshots import State, part_of, rows_as_array
from fluvial.stream_apps.views.messages.shuffle import Purge, Sender, decode_purge, encode_purge
from fluvial.stream_apps.views.storage.segments import Segment
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.operators.protocol import Arrays

# A passive sender keeps so many barriers without changes between them.
MAX_IDLE_BARRIERS = 64


class EpochEnd(NamedTuple):
    """A barrier that has arrived. All records of its sender before ``next_offset`` belong to the epoch."""

    epoch: int
    next_offset: int


Entry = EpochEnd | Segment | Purge


class _StoredEntry(NamedTuple):
    """Row N of the array ``entries``. Without an epoch, it is the segment ``changes.N`` if that exists, or else a purge.

    A purge with a mark also has the array ``purge.N``.
    """

    channel: int
    partition: int
    epoch: int = 0
    next_offset: int = 0


class _StoredEpochs(NamedTuple):
    """The epoch numbers of an `Aligner`, stored as the array ``epochs``."""

    goal: int
    finished: int
    newest: int


def read_finished_epoch(arrays: Arrays) -> int:
    """Return `Aligner.finished` from its state."""
    return _StoredEpochs(*arrays["epochs"].tolist()).finished


class Aligner:
    """The queues of all senders to one partition. It works on one epoch at a time.

    Attributes:
        goal: the epoch on which the nodes work, or else the last one.
        finished: the last epoch that it has finished or given up.
        newest: the latest epoch of any barrier, except those of passive senders.
    """

    def __init__(
        self, workspace: Workspace, senders: Mapping[int, int], passive_channels: Set[int] = frozenset()
    ) -> None:
        """``senders`` has the number of senders of each channel."""
        self._workspace = workspace
        self._passive_channels = passive_channels
        self._queues: dict[Sender, deque[Entry]] = {}
        # The last epoch of each sender, by channel.
        self._reached = {channel: [0] * count for channel, count in senders.items()}
        # The earliest of these, by channel.
        self._slowest = dict.fromkeys(senders, 0)
        self.goal = 0
        self.finished = 0
        self.newest = 0

    def __bool__(self) -> bool:
        return any(
            channel not in self._passive_channels or not _are_barriers(entries)
            for (channel, _), entries in self._queues.items()
        )

    def is_blocked(self, sender: Sender) -> bool:
        """Return whether the next changes of a sender must wait."""
        return sender in self._queues

    def count_entries(self, sender: Sender) -> int:
        """Return how many barriers, purges and batches of changes of a sender wait."""
        return len(self._queues.get(sender, ()))

    def has_changes(self, sender: Sender) -> bool:
        """Return whether changes of a sender wait."""
        return any(isinstance(entry, Segment) for entry in self._queues.get(sender, ()))

    def append(self, sender: Sender, entry: Segment | Purge) -> None:
        """Add changes or a purge to the queue of a sender."""
        self._queues.setdefault(sender, deque()).append(entry)

    def add_barrier(self, sender: Sender, barrier: EpochEnd) -> bool:
        """End an epoch of a sender, whose epochs ascend. Return whether all other senders of its channel were ahead of it."""
        reached = self._reached[sender.channel]
        slowest = self._slowest[sender.channel]
        reached[sender.partition] = barrier.epoch
        self._slowest[sender.channel] = min(reached)
        entries = self._queues.setdefault(sender, deque())
        entries.append(barrier)
        if sender.channel not in self._passive_channels:
            self.newest = max(self.newest, barrier.epoch)
        elif len(entries) > MAX_IDLE_BARRIERS and self.newest <= self.finished and _are_barriers(entries):
            entries.popleft()
        return self._slowest[sender.channel] > slowest

    def find_reached(self, channels: Iterable[int]) -> int:
        """Return the epoch that all senders of some channels have reached or passed."""
        return min(map(self._slowest.__getitem__, channels))

    def find_goal(self, earliest: int = 0) -> int:
        """Return the first unfinished epoch that no sender has left out so far."""
        goal = max(self.goal, self.finished + 1, earliest)
        while True:
            later = max((_find_epoch(entries, goal) for entries in self._queues.values()), default=goal)
            if later == goal:
                return goal
            goal = later

    def take_admitted(self) -> Iterator[tuple[Sender, Segment | Purge]]:
        """Remove and yield what precedes the goal, with its sender. The caller may stop at any point."""
        first_blocking = max(self.goal, self.finished + 1)
        for sender in sorted(self._queues):
            entries = self._queues[sender]
            while entries and not (isinstance(entries[0], EpochEnd) and entries[0].epoch >= first_blocking):
                entry = self._pop(sender)
                if not isinstance(entry, EpochEnd):
                    yield sender, entry

    def list_aligned(self) -> set[int]:
        """Return the channels whose changes the nodes have got exactly up to the barriers of the goal."""
        counts = Counter(channel for channel, _ in self._list_goal_barriers())
        return {channel for channel, count in counts.items() if count == len(self._reached[channel])}

    def finish(self) -> int:
        """Unblock all senders. Return the offset before which all records belonged to the epoch."""
        barriers = self._list_goal_barriers()
        for sender in barriers:
            self._pop(sender)
        self.finished = self.goal
        return min((barrier.next_offset for barrier in barriers.values()), default=0)

    def begin_after(self, epoch: int) -> None:
        """Let a new aligner start as if all senders had finished ``epoch``."""
        self.goal = self.finished = self.newest = epoch
        self._reached = {channel: [epoch] * len(epochs) for channel, epochs in self._reached.items()}
        self._slowest = dict.fromkeys(self._reached, epoch)

    def give_up(self, epoch: int) -> None:
        """Skip all epochs up to and including ``epoch``, without finishing them."""
        self.goal = self.finished = epoch

    def _list_goal_barriers(self) -> dict[Sender, EpochEnd]:
        heads = {sender: entries[0] for sender, entries in self._queues.items()}
        return {
            sender: head for sender, head in heads.items() if isinstance(head, EpochEnd) and head.epoch == self.goal
        }

    def _pop(self, sender: Sender) -> Entry:
        entry = self._queues[sender].popleft()
        if not self._queues[sender]:
            del self._queues[sender]
        return entry

    def state(self) -> State:
        """Return the state, for a checkpoint."""
        state: State = {f"reached.{channel}": np.array(epochs, np.int64) for channel, epochs in self._reached.items()}
        rows: list[_StoredEntry] = []
        for sender, entries in sorted(self._queues.items()):
            for entry in entries:
                if isinstance(entry, Segment):
                    state[f"changes.{len(rows)}"] = entry.state()
                elif isinstance(entry, Purge) and entry.mark is not None:
                    state[f"purge.{len(rows)}"] = np.frombuffer(encode_purge(entry), np.uint8)
                rows.append(_StoredEntry(*sender, *entry) if isinstance(entry, EpochEnd) else _StoredEntry(*sender))
        state["entries"] = rows_as_array(_StoredEntry, rows)
        state["epochs"] = np.array(_StoredEpochs(self.goal, self.finished, self.newest), np.int64)
        return state

    def restore(self, arrays: Arrays) -> None:
        """Take over what `state` has returned."""
        self.goal, self.finished, self.newest = _StoredEpochs(*arrays["epochs"].tolist())
        self._reached = {int(channel): epochs.tolist() for channel, epochs in part_of("reached", arrays).items()}
        self._slowest = {channel: min(epochs) for channel, epochs in self._reached.items()}
        self._queues = {}
        for number, row in enumerate(map(_StoredEntry._make, arrays["entries"].tolist())):
            entry: Entry = EpochEnd(row.epoch, row.next_offset) if row.epoch else Purge()
            if f"changes.{number}" in arrays:
                entry = Segment.of_state(self._workspace, arrays[f"changes.{number}"])
            elif f"purge.{number}" in arrays:
                entry = decode_purge(arrays[f"purge.{number}"].tobytes())
            self._queues.setdefault(Sender(row.channel, row.partition), deque()).append(entry)


def _are_barriers(entries: Iterable[Entry]) -> bool:
    return all(isinstance(entry, EpochEnd) for entry in entries)


def _find_epoch(entries: Iterable[Entry], earliest: int) -> int:
    """Return the first epoch from ``earliest`` on that has a barrier in a queue, or else ``earliest``."""
    return next((entry.epoch for entry in entries if isinstance(entry, EpochEnd) and entry.epoch >= earliest), earliest)
