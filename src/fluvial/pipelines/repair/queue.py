"""The queue of what one operator has to repair in one partition. Checkpoints store it with the operator's state."""

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.pipelines.repair.index import TimeIndex, slices_of
from fluvial.pipelines.repair.protocol import Job, Outcome, Repairs
from fluvial.stream_apps.checkpoints.snapshots import (
    SnapshotBuffer,
    State,
    load_table,
    part_of,
    store_table,
    with_prefix,
)
from fluvial.stream_apps.worker.operators.batch import StageBatch

MOST_ENTRIES_PER_JOB = 50_000


class RepairQueue(Repairs):
    """The entries, the index of the log, and the counts. A subclass adds `recompute` and the abstract methods.

    Every ``entry_type`` has the fields ``first`` and ``last``, a range of event time with both its ends, and ``events``, the
    number of pending events that the entry stands for. Other fields belong to the subclass.

    An entry moves from ``_added`` to ``_entries`` to ``_taken``. It enters the next before it leaves the former, so that `due`
    does not miss it in another thread.
    """

    finds_keys_first = False

    def __init__(self, entry_type: np.dtype[Any], event_time: str) -> None:
        self.repaired = self.unrepairable = self.pending = 0
        self._event_time = event_time
        self._index = TimeIndex()
        self._added: list[Table] = []
        self._added_count = 0
        self._entries = self._taken = np.zeros(0, entry_type)
        self._job_size = MOST_ENTRIES_PER_JOB

    @abstractmethod
    def _merge_entries(self, entries: Table) -> Table:
        """Return entries that cover these, and are few enough to keep in memory."""

    @abstractmethod
    def _prioritize(self, entries: Table) -> I64:
        """Return the positions of the entries that the next job may have, the most urgent first."""

    @abstractmethod
    def _new_job(self, entries: Table, index: TimeIndex) -> Job:
        """Return the job for copies of ``_taken`` and of the index."""

    def note_batch(self, records: RecordColumns, batch: StageBatch) -> None:
        """Add the next batch to the index. The operator must call it for every batch."""
        self._index.advance(first_offset_of(records), records.next_offset, is_unread=True)
        self._index.add(slices_of(batch, self._event_time))

    @property
    def due(self) -> int:
        return self._added_count + self._count_due(self._entries) + len(self._taken)

    @property
    def next_offset(self) -> int:
        return self._index.end

    @property
    def counts(self) -> dict[str, int]:
        counts = {
            "repaired": self.repaired,
            "repair_pending": self.pending,
            "unrepairable": self.unrepairable,
            "repair_due": self.due,
        }
        return {name: count for name, count in counts.items() if count}

    def take_job(self) -> Job | None:
        self._entries = self._with_taken()
        self._taken = self._taken[:0]
        self._merge_added()
        positions = self._prioritize(self._entries)[: self._job_size]
        if not len(positions):
            return None
        self._taken = self._entries[positions]
        self._entries = np.delete(self._entries, positions)
        return self._new_job(self._taken.copy(), self._index.copy())

    def settle(self, job: Job, outcome: Outcome) -> None:
        finished = int(self._taken["events"].sum() - outcome.remaining["events"].sum())
        unrepairable = int(outcome.unrepairable["events"].sum())
        self.pending -= finished
        self.repaired += finished - unrepairable
        self.unrepairable += unrepairable
        if outcome.is_too_large:
            self._job_size = max(len(self._taken) // 2, 1)
        else:
            self._job_size = min(self._job_size + self._job_size // 4 + 1, MOST_ENTRIES_PER_JOB)
        self._entries = np.concatenate([self._entries, outcome.remaining])
        self._taken = self._taken[:0]
        if len(self._index.blanks):
            self._index.learn(job.index)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state, in which the entries of a running job are due."""
        self._merge_added()
        return {
            **store_table("pending", self._with_taken(), buffer),
            **with_prefix("index", self._index.state(buffer)),
            "counts": np.array([self.repaired, self.unrepairable], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned. A checkpoint has no such arrays if repairs were off."""
        if arrays:
            self._entries = self._load_entries(arrays)
            self._index.restore(part_of("index", arrays))
            self.repaired, self.unrepairable = arrays["counts"][:2].tolist()
            self.pending = int(self._entries["events"].sum())

    def _add(self, entries: Table) -> None:
        """Add entries without copying the others. Call `_merge_added` before they become too many."""
        if len(entries):
            self._added.append(entries)
            self._added_count += len(entries)
            self.pending += int(entries["events"].sum())

    def _merge_added(self) -> None:
        if self._added:
            self._entries = self._merge_entries(np.concatenate([self._entries, *self._added]))
            self._added = []
            self._added_count = 0

    def _count_due(self, entries: Table) -> int:
        return len(entries)

    def _with_taken(self) -> Table:
        """Return the entries as they are if the running job is given up."""
        return np.concatenate([self._taken, self._entries])

    def _load_entries(self, arrays: Mapping[str, NDArray[Any]]) -> Table:
        return load_table(arrays, "pending", lambda count: np.zeros(count, self._entries.dtype)).copy()


def first_offset_of(records: RecordColumns) -> int:
    """Return where a batch begins. An empty one begins at its end."""
    return int(records.offset[0]) if len(records) else records.next_offset


def split_entry(entry: Table) -> Table:
    """Return two copies of a single entry with half of its times each: 0 to 9 becomes 0 to 4 and 5 to 9."""
    halves = np.concatenate([entry, entry])
    halves["last"][0] = (entry["first"][0] + entry["last"][0]) // 2
    halves["first"][1] = halves["last"][0] + 1
    return halves
