"""What a join has to repair in one partition: keys, and ranges of the times of left events. Checkpoints store it (R115)."""

from typing import TYPE_CHECKING

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.operators.join.recompute import JoinRecomputation
from fluvial.pipelines.plan.planned import PlannedRekey
from fluvial.pipelines.repair.index import TimeIndex
from fluvial.pipelines.repair.protocol import Job, Outcome
from fluvial.pipelines.repair.queue import RepairQueue
from fluvial.pipelines.repair.slices import Requests, SliceReader, Surroundings

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.stage import PartitionStage

# key: the hash of the `on` fields, unless `has_all_keys`.
# first, last: the times of the left events.
# events: the number of late events that it stands for.
ENTRY = fields("key has_all_keys first last events")
# Each late event may have a key of its own. Beyond this number, entries are merged into ranges of all keys.
MOST_ENTRIES = 100_000
MERGED_ENTRIES = 1_000


class JoinRepairs(RepairQueue):
    """The left events to join again. ``rekey`` publishes the joined events."""

    def __init__(self, rekey: PlannedRekey, generation: int) -> None:
        assert rekey.join is not None
        super().__init__(ENTRY, rekey.join.left.event_time)
        self._rekey = rekey
        self._generation = generation

    def add(self, keys: I64, firsts: I64, lasts: I64) -> None:
        """Add an entry for each late event. The left events in these ranges must no longer be waiting."""
        entries = np.zeros(len(keys), ENTRY)
        entries["key"] = keys
        entries["first"] = firsts
        entries["last"] = lasts
        entries["events"] = 1
        self._add(entries)
        self._merge_added()

    def recompute(self, job: Job, stage: "PartitionStage", surroundings: Surroundings) -> Requests[Outcome]:
        return JoinRecomputation(job, self._rekey, stage.partition).run(SliceReader(stage, job.index, surroundings))

    def _prioritize(self, entries: Table) -> I64:
        # Neighbours in time share the slices of the log. The newest come first: alerts about them are the most urgent.
        return np.argsort(-entries["last"], kind="stable")

    def _new_job(self, entries: Table, index: TimeIndex) -> Job:
        assert self._rekey.selection is not None
        return Job(self._rekey.selection, self._generation, entries, index)

    def _merge_entries(self, entries: Table) -> Table:
        """Replace too many entries by ranges of all keys. The widest gaps remain: 1, 3 and 50 become 1 to 3 and 50."""
        if len(entries) <= MOST_ENTRIES:
            return entries
        entries = entries[np.argsort(entries["first"])]
        gaps = entries["first"][1:] - np.maximum.accumulate(entries["last"])[:-1]
        cuts = np.argsort(-gaps)[: MERGED_ENTRIES - 1]
        starts = np.concatenate([[0], np.sort(cuts[gaps[cuts] > 0]) + 1])
        merged = np.zeros(len(starts), ENTRY)
        merged["has_all_keys"] = 1
        merged["first"] = entries["first"][starts]
        merged["last"] = np.maximum.reduceat(entries["last"], starts)
        merged["events"] = np.add.reduceat(entries["events"], starts)
        return merged
