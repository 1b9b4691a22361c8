"""What a join has to repair in one partition: keys, and ranges of the times of left events. Checkpoints store it (R115)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.records import I64, RecordColumns
from fluvial.engine.layout import Table, fields
from fluvial.engine.snapshots import SnapshotBuffer, State, load_table, part_of, store_table, with_prefix
from fluvial.engine.windows import StageBatch
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.operators.windows.repair.state import MOST_ENTRIES_PER_JOB, Settlement
from fluvial.stream_apps.repair.index import TimeIndex, entries_of

# key: the hash of the `on` fields, unless `has_all_keys`.
# first, last: the times of the left events.
# events: the number of late events that it stands for.
ENTRY = fields("key has_all_keys first last events")
# Each late event may have a key of its own. Beyond this number, entries are merged into ranges of all keys.
MOST_ENTRIES = 100_000
MERGED_ENTRIES = 1_000


@dataclass(frozen=True, slots=True)
class JoinJob:
    """Entries to repair as of the end of ``index``.

    Attributes:
        rekey: what publishes the joined events.
        partition: the partition of the copies of both sides.
        generation: that of the pipeline.
        entries: `ENTRY` each.
        index: a copy of the partition's index.
    """

    rekey: PlannedRekey
    partition: int
    generation: int
    entries: Table
    index: TimeIndex

    @property
    def pipeline(self) -> PlannedPipeline:
        """The pipeline, with the topic of both sides as its source."""
        assert self.rekey.selection is not None
        return self.rekey.selection


class JoinRepairs:
    """The index of a partition, and the left events to join again. It has the part of `WindowRepairs` that services use."""

    finds_keys_first = False

    def __init__(self, rekey: PlannedRekey, partition: int, generation: int) -> None:
        assert rekey.join is not None
        self._rekey = rekey
        self._event_time = rekey.join.left.event_time
        self._partition = partition
        self._generation = generation
        self._index = TimeIndex()
        self._entries = self._taken = np.zeros(0, ENTRY)
        self._job_size = MOST_ENTRIES_PER_JOB
        self.repaired = self.unrepairable = self.pending = 0

    def note_batch(self, records: RecordColumns, batch: StageBatch) -> None:
        """Index the valid records of a batch."""
        first_offset = int(records.offset[0]) if len(records) else records.next_offset
        self._index.advance(first_offset, records.next_offset, is_unread=True)
        self._index.add(entries_of(batch, self._event_time))

    def add(self, keys: I64, firsts: I64, lasts: I64) -> None:
        """Add an entry for each late event. The left events in these ranges must no longer be waiting."""
        added = np.zeros(len(keys), ENTRY)
        added["key"], added["first"], added["last"], added["events"] = keys, firsts, lasts, 1
        entries = np.concatenate([self._entries, added])
        self._entries = _merge(entries) if len(entries) > MOST_ENTRIES else entries
        self.pending += len(keys)

    @property
    def due(self) -> int:
        """How many entries have to be recomputed."""
        return len(self._entries) + len(self._taken)

    @property
    def next_offset(self) -> int:
        """The offset before which a job would include all events."""
        return self._index.end

    @property
    def counts(self) -> dict[str, int]:
        """The ledger's part, without what is 0."""
        counts = {
            "repaired": self.repaired,
            "repair_pending": self.pending,
            "unrepairable": self.unrepairable,
            "repair_due": self.due,
        }
        return {name: count for name, count in counts.items() if count}

    def take_job(self) -> JoinJob | None:
        """Return the next job; None if nothing is due. An earlier job that was not settled is given up."""
        entries = np.concatenate([self._taken, self._entries])
        if not len(entries):
            return None
        # Neighbours in time share the slices of the log. The newest come first: alerts about them are the most urgent.
        entries = entries[np.argsort(-entries["last"], kind="stable")]
        self._taken, self._entries = entries[: self._job_size], entries[self._job_size :]
        return JoinJob(self._rekey, self._partition, self._generation, self._taken.copy(), self._index.copy())

    def settle(self, index: TimeIndex, settlement: Settlement) -> None:
        """Replace the entries of the last job, whose versions Kafka has acknowledged. ``index`` is that of the job."""
        finished = int(self._taken["events"].sum() - settlement.remaining["events"].sum())
        lost = int(settlement.unrepairable["events"].sum())
        self.pending -= finished
        self.repaired += finished - lost
        self.unrepairable += lost
        grown = min(self._job_size + self._job_size // 4 + 1, MOST_ENTRIES_PER_JOB)
        self._job_size = max(len(self._taken) // 2, 1) if settlement.is_too_large else grown
        self._taken, self._entries = self._taken[:0], np.concatenate([self._entries, settlement.remaining])
        if len(self._index.blanks):
            self._index.learn(index)

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state, in which the entries of a running job are due."""
        return {
            **store_table("pending", np.concatenate([self._taken, self._entries]), buffer),
            **with_prefix("index", self._index.state(buffer)),
            "counts": np.array([self.repaired, self.unrepairable], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned. There is none if late events were dropped so far."""
        if arrays:
            self._entries = load_table(arrays, "pending", lambda count: np.zeros(count, ENTRY)).copy()
            self._index.restore(part_of("index", arrays))
            self.repaired, self.unrepairable = arrays["counts"].tolist()
            self.pending = int(self._entries["events"].sum())


def _merge(entries: Table) -> Table:
    """Return `MERGED_ENTRIES` ranges of all keys that cover the entries. The widest gaps between these remain."""
    entries = entries[np.argsort(entries["first"])]
    gaps = entries["first"][1:] - np.maximum.accumulate(entries["last"])[:-1]
    cuts = np.argsort(-gaps)[: MERGED_ENTRIES - 1]
    starts = np.concatenate([[0], np.sort(cuts[gaps[cuts] > 0]) + 1])
    merged = np.zeros(len(starts), ENTRY)
    merged["has_all_keys"], merged["first"] = 1, entries["first"][starts]
    merged["last"], merged["events"] = (
        np.maximum.reduceat(entries["last"], starts),
        np.add.reduceat(entries["events"], starts),
    )
    return merged
