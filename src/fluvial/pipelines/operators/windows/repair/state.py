"""What a pipeline remembers for repairs in one partition. Checkpoints store it with the windows."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column, Mask, RecordColumns
from fluvial.pipelines.engine.layout import grown
from fluvial.pipelines.engine.session_windows import SessionWindows
from fluvial.pipelines.engine.windows import Aggregated, Aggregation
from fluvial.pipelines.operators.gate import OutputGate, row_codes
from fluvial.pipelines.operators.lookup.enrichment import LiveEnrichment, LookupChange
from fluvial.pipelines.operators.windows.forgetting import may_have_forgotten_keys
from fluvial.pipelines.operators.windows.previews import Previews
from fluvial.pipelines.operators.windows.repair import pending
from fluvial.pipelines.operators.windows.repair.affected_keys import find_affected_keys
from fluvial.pipelines.operators.windows.repair.baselines import BaselineHistory
from fluvial.pipelines.operators.windows.repair.forgotten_keys import ForgottenKeys
from fluvial.pipelines.operators.windows.repair.job import WindowJob
from fluvial.pipelines.operators.windows.repair.lookup_changes import FormerPositions
from fluvial.pipelines.operators.windows.repair.missed import partly_late, starts_session
from fluvial.pipelines.operators.windows.repair.pending import EntryKind
from fluvial.pipelines.operators.windows.repair.reach import has_long_memory
from fluvial.pipelines.operators.windows.repair.recompute import WindowRecomputation
from fluvial.pipelines.plan.row_schemas import UPSTREAM_ROW
from fluvial.pipelines.repair.index import TimeIndex
from fluvial.pipelines.repair.protocol import Correction, Job, Outcome
from fluvial.pipelines.repair.queue import RepairQueue, first_offset_of
from fluvial.pipelines.repair.ranges import ENDLESS, KeyRanges, KeyTimes, combine, find, hash_keys
from fluvial.pipelines.repair.slices import Requests, SliceReader, Surroundings
from fluvial.pipelines.repair.versions import RETRACTION, is_correction, row_groups
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, field_names, part_of, with_prefix
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.stage import PartitionStage


class WindowRepairs(RepairQueue):
    """The outdated rows of a pipeline in one partition. The operator reports each batch to the `note_` methods."""

    def __init__(
        self,
        aggregation: Aggregation,
        exported: frozenset[str],
        upstream_partitions: int,
        gate: OutputGate,
        enrichment: LiveEnrichment | None = None,
        previews: Previews | None = None,
    ) -> None:
        super().__init__(pending.PENDING, aggregation.pipeline.event_time)
        self._aggregation = aggregation
        self._pipeline = aggregation.pipeline
        self._reads_rows = self._pipeline.reads_rows
        self.finds_keys_first = self._reads_rows or enrichment is not None
        self._exported = exported
        self._upstream_partitions = upstream_partitions
        if self._pipeline.is_selected_by_join:  # a key may get events from before the live windows met it
            self._index.unread_from = 0
        self._former_positions = None if enrichment is None else FormerPositions(enrichment)
        self._baselines = BaselineHistory(aggregation) if has_long_memory(self._pipeline) else None
        self._previews = previews
        self._has_waiting_entries = False
        # The `_entry_codes` of the waiting entries that have been repaired since the last batch.
        self._up_to_date = np.zeros(0, np.int64)
        self._gate = gate
        # The number of known keys before each batch that brought new ones, and its first offset.
        self._births: list[tuple[int, int]] = []
        self._key_count = 0
        self._hashes = np.zeros(0, np.int64)
        self._forgotten = ForgottenKeys()
        # Replaces the births once keys are forgotten: by key id, the offset from which `_forgotten` lacks its events.
        self._live_from: I64 | None = None
        self._lacks_index = self._is_finding_keys = False
        self._next_time = -ENDLESS

    # --- what the live windows report

    def note_batch(self, records: RecordColumns, batch: StageBatch) -> None:
        """Index the valid records of a batch, and note the corrections of upstream rows among them."""
        first_offset = first_offset_of(records)
        if self._lacks_index:  # the pipeline has processed the offsets that are missing in the index
            self._index.advance(first_offset, first_offset, is_unread=False)
            self._lacks_index = False
        super().note_batch(records, batch)
        self._up_to_date = np.zeros(0, np.int64)
        if self._aggregation.key_count > self._key_count and self._index.unread_from and self._live_from is None:
            self._births.append((self._key_count, first_offset))
            self._key_count = self._aggregation.key_count
        if self._reads_rows:
            self._add(self._corrected_rows(batch))

    def needed_keys(self, earliest_start: int) -> I64:
        """Return no ids: entries have the hashes of their keys. See `KeyHolder`."""
        return np.zeros(0, np.int64)

    def keep_keys(self, ids: I64) -> None:
        """Note that only these keys remain. The others may return, and have had events before they get their next id."""
        if self._pipeline.time == "partition":
            self._index.unread_from = 0
        if self._index.unread_from:
            offsets = self._birth_offsets(np.arange(self._aggregation.key_count))
            # That includes the keys that lose their clocks, but keep their ids for an alert rule.
            has_ended = offsets < self._index.end
            has_ended[self._aggregation.open_ends()[0]] = False
            ended = np.flatnonzero(has_ended)
            self._forgotten.add(self._key_hashes()[ended], self._aggregation.closed_for(ended), offsets[ended])
            self._live_from = np.where(has_ended | (offsets >= self._index.end), ENDLESS, offsets)[ids]
        self._births = []
        self._key_count = len(ids)
        self._hashes = self._hashes[ids[ids < len(self._hashes)]]

    def note_missed(self, aggregated: Aggregated, partition_time: int) -> None:
        """Note the events that windows lack, and new baselines. ``partition_time`` is that before their batch."""
        if self._baselines is not None and len(aggregated.keys):
            self._baselines.note_rows(aggregated, self._key_hashes())
        if len(aggregated.late.record) or aggregated.closed_before is not None:
            self._add(_missed_events(aggregated, partition_time))
        self._note_offsets(aggregated)

    def _note_offsets(self, aggregated: Aggregated) -> None:
        """Note where the events of keys are. All events of a key that is behind the horizon are late, perhaps for years."""
        inputs = aggregated.inputs
        if self._live_from is None or not len(inputs.offset):
            return
        first_offset = int(inputs.offset[0])
        self._live_from = grown(self._live_from, self._aggregation.key_count, _no_offsets)
        late = aggregated.late.record
        is_live = inputs.kind == EVENT
        # Late rows do not tell how far the corrections of their key go.
        is_live[late] = self._reads_rows
        live_ids = inputs.key[is_live]
        self._live_from[live_ids[self._live_from[live_ids] == ENDLESS]] = first_offset
        if len(late := late[self._live_from[inputs.key[late]] == ENDLESS]):
            self._forgotten.add(self._key_hashes()[inputs.key[late]], inputs.time[late] + 1, first_offset)

    def note_versions(self, changes: Sequence[LookupChange]) -> None:
        """Note new versions of lookups, after the batch with their marks."""
        if changes and self._former_positions is not None and len(self._index.slices):
            self._add(self._former_positions.note(changes, int(self._index.slices["last"].max())))

    def repeat(self, batch: StageBatch, aggregated: Aggregated, partition_time: int) -> None:
        """Note the missed events of a batch that is processed again for a new operator. The ledger has already counted them."""
        parts = [_missed_events(aggregated, partition_time)]
        parts += [self._corrected_rows(batch)] if self._reads_rows else []
        for entries in parts:
            entries["events"] = 0
            self._add(entries)

    def repeat_pending(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Note the entries of an earlier `state` again, for an operator that has missed their corrections."""
        entries = self._load_entries(arrays)
        entries["events"] = 0
        entries["is_due"] = 1
        self._add(entries)
        if self._former_positions is not None:
            self._former_positions.repeat(arrays)

    def note_rows(self, columns: dict[str, Column]) -> Mask | None:
        """Make the entries due whose keys have new live rows. Return which of these rows a repair will replace."""
        if not self._has_waiting_entries and not len(self._taken):
            return None
        keys = hash_keys(key_spans(columns, self._pipeline.key))
        distinct_keys = np.unique(keys)
        starts = values_of(columns, "window_start")
        ends = values_of(columns, "window_end")
        is_outdated = np.zeros(len(keys), np.bool_)
        for entries in (self._entries, self._taken):
            woken = np.flatnonzero(find(distinct_keys, entries["key"]) >= 0)
            # Without new records, another repair would only publish the same rows again.
            entries["is_due"][woken] |= ~np.isin(_entry_codes(entries[woken]), self._up_to_date)
            corrected = KeyRanges(entries["key"][woken], entries["first"][woken], entries["reach"][woken])
            is_outdated |= corrected.overlap(keys, starts, ends - 1)
        return is_outdated

    def repairing_keys(self) -> I64:
        """Return the hashes of the keys whose repair is due or running."""
        self._merge_added()
        due = self._entries[self._is_due(self._entries)]
        return np.concatenate([due["key"], self._taken["key"]])

    def _corrected_rows(self, batch: StageBatch) -> Table:
        rows = np.flatnonzero(is_correction(batch, self._aggregation.generation))
        events = batch.events
        times = events.longs(self._pipeline.event_time).values[rows]
        entries = pending.new_entries(row_groups(events.longs(UPSTREAM_ROW).values[rows], self._pipeline), times)
        entries["kind"] = EntryKind.UPSTREAM_ROWS
        entries["events"] = events.longs("upstream_index").values[rows] != RETRACTION
        return entries

    def _add(self, entries: Table) -> None:
        super()._add(entries)
        if self._added_count > max(pending.MOST_ENTRIES, len(self._entries)):
            self._merge_added()

    def _merge_entries(self, entries: Table) -> Table:
        return pending.merge_entries(entries, self._pipeline.window)

    # --- jobs

    @property
    def counts(self) -> dict[str, int]:
        counts = super().counts
        if self._gate.dirty_rows:
            counts.setdefault("repair_due", self._gate.dirty_rows)
        return counts

    def _prioritize(self, entries: Table) -> I64:
        due = np.flatnonzero(self._is_due(entries))
        if not len(due):
            return due
        # Finding keys and recomputing take turns, so that a stream of corrections does not keep their keys waiting.
        lacks_key = entries["kind"][due] != EntryKind.KEY
        self._is_finding_keys = bool(lacks_key.all() or (lacks_key.any() and not self._is_finding_keys))
        due = due[lacks_key == self._is_finding_keys]
        # Neighbours in time share the slices of the log. Jobs go round through the times, so a flood at one starves no other:
        # after a job that ended at 10:00, the order is 11:00, 12:00, 09:00.
        times = entries["first"][due]
        positions: I64 = due[np.lexsort((times, times < self._next_time))]
        return positions

    def _new_job(self, entries: Table, index: TimeIndex) -> WindowJob:
        # `note_rows` sets it again for the keys that get live rows during the job.
        self._taken["is_due"] = entries["is_due"] = 0
        keys = entries["key"]
        key_ids = self._key_ids(keys)
        closed_through = self._aggregation.closed_for(key_ids)
        return WindowJob(
            pipeline=self._pipeline,
            partition=self._aggregation.partition,
            generation=self._aggregation.generation,
            exported=self._exported,
            upstream_partitions=self._upstream_partitions,
            entries=entries,
            closed_through=closed_through,
            birth_offsets=self._birth_offsets(key_ids),
            earlier_offsets=self._forgotten.find_offsets(keys),
            index=index,
            enrichment=None if self._former_positions is None else self._former_positions.for_job(),
            outdated_from=entries["first"] if self._baselines is None else _outdated_from(keys, self._with_taken()),
            live_ends=self._live_ends(key_ids, entries["last"]),
            baselines=None if self._baselines is None else self._baselines.of_keys(keys, closed_through),
            previews=None if self._previews is None else self._previews.as_events(),
        )

    def recompute(self, job: WindowJob, stage: "PartitionStage", surroundings: Surroundings) -> Requests[Outcome]:
        if job.entries["kind"][0] == EntryKind.KEY:
            return WindowRecomputation(job, stage, surroundings).run()
        return find_affected_keys(job, SliceReader(stage, job.index, surroundings))

    def settle(self, job: Job, outcome: Outcome) -> None:
        woken_keys = self._taken["key"][self._taken["is_due"] == 1]
        outcome.remaining["is_due"] |= np.isin(outcome.remaining["key"], woken_keys)
        if job.index.end == self._index.end:
            waiting = outcome.remaining[outcome.remaining["is_due"] == 0]
            self._up_to_date = np.append(self._up_to_date, _entry_codes(waiting))
        super().settle(job, outcome)
        # The events of an open window count as repaired, although its final row may turn out to be beyond repair.
        lost = outcome.unrepairable
        self.unrepairable += int(((lost["events"] == 0) & (lost["reach"] > -ENDLESS)).sum())
        self._has_waiting_entries = bool((self._entries["reach"] > -ENDLESS).any())
        if self._former_positions is not None:
            self._former_positions.forget_settled(np.concatenate([self._entries, *self._added]))
        if self._baselines is not None and outcome.corrected_state:
            self._baselines.add(np.concatenate(outcome.corrected_state))
        for correction in outcome.corrections:
            assert isinstance(correction, Correction)
            for rows in (correction.rows, correction.deleted):
                self._gate.discard(row_codes(self._pipeline.key, rows), job.index.end)
        if not outcome.is_too_large:
            self._next_time = int(job.entries["first"][-1]) + 1

    def _with_taken(self) -> Table:
        entries = np.concatenate([self._entries, self._taken])
        entries["is_due"][len(self._entries) :] = 1
        return entries

    def _count_due(self, entries: Table) -> int:
        return int(self._is_due(entries).sum()) if len(entries) else 0

    def _is_due(self, entries: Table) -> Mask:
        is_due: Mask = entries["is_due"] == 1
        if self._pipeline.time == "partition":
            is_due |= entries["wake_at"] <= self._aggregation.windows.closed_through
        return is_due

    def _live_ends(self, key_ids: I64, lasts: I64) -> I64:
        """Return the last end of each key's open sessions that start by a time, if events can be taken from them."""
        windows = self._aggregation.windows
        if not (self.finds_keys_first and isinstance(windows, SessionWindows)):
            return np.full(len(lasts), -ENDLESS)
        return KeyTimes(*windows.open_spans()).greatest_through(key_ids, lasts)

    def _key_hashes(self) -> I64:
        """Return the hashes of the live keys, by id."""
        new = np.arange(len(self._hashes), self._aggregation.key_count)
        if len(new):
            self._hashes = np.concatenate([self._hashes, hash_keys(self._aggregation.key_columns(new))])
        return self._hashes

    def _key_ids(self, keys: I64) -> I64:
        """Return the ids of keys; for one that the live windows do not know, the next id."""
        hashes = self._key_hashes()
        distinct = np.unique(keys)
        ids = np.full(len(distinct), len(hashes), np.int64)
        positions = find(distinct, hashes)
        ids[positions[positions >= 0]] = np.flatnonzero(positions >= 0)
        return ids[find(distinct, keys)]

    def _birth_offsets(self, key_ids: I64) -> I64:
        if not self._index.unread_from:
            return np.zeros_like(key_ids)
        if self._live_from is not None:
            self._live_from = grown(self._live_from, self._aggregation.key_count + 1, _no_offsets)
            live_from: I64 = self._live_from[key_ids]
            return np.minimum(live_from, self._index.end)
        counts, offsets = np.array([(0, 0), *self._births, (self._key_count, self._index.end)], np.int64).T
        first_offsets: I64 = offsets[np.searchsorted(counts, key_ids, side="right") - 1]
        return first_offsets

    # --- checkpoints

    def state(self, buffer: SnapshotBuffer) -> State:
        return {
            **super().state(buffer),
            "pending.fields": field_names(pending.STORED_FIELDS),
            **with_prefix("withheld", self._gate.state()),
            **({} if self._former_positions is None else self._former_positions.state(buffer)),
            **({} if self._baselines is None else self._baselines.state(buffer)),
            **with_prefix("forgotten", self._forgotten.state(buffer)),
            **({} if self._live_from is None else {"live_from": self._live_from[: self._aggregation.key_count].copy()}),
            "births": np.array(self._births, np.int64).reshape(-1, 2),
            "counts": np.array([self.repaired, self.unrepairable, self._lacks_index], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned, after the windows. Without arrays, the log so far has no index."""
        self._key_count = self._aggregation.key_count
        self._hashes = np.zeros(0, np.int64)
        self._live_from = arrays["live_from"].copy() if "live_from" in arrays else None
        if self._baselines is not None:
            self._baselines.restore(arrays, self._key_hashes())
        if not arrays:
            end = self._aggregation.last_offset + 1
            self._index.advance(end, end, is_unread=False)
            self._lacks_index = True
            if may_have_forgotten_keys(self._aggregation):  # repairs were off, so nothing tells which ones
                self._forgotten = ForgottenKeys(self._aggregation.windows.closed_through)
            return
        super().restore(arrays)
        self._has_waiting_entries = bool((self._entries["reach"] > -ENDLESS).any())
        self._gate.restore(part_of("withheld", arrays))
        if self._former_positions is not None:
            self._former_positions.restore(arrays)
        self._forgotten.restore(part_of("forgotten", arrays))
        self._births = [(count, offset) for count, offset in arrays["births"].tolist()]
        _, _, self._lacks_index = arrays["counts"].tolist()

    def _load_entries(self, arrays: Mapping[str, NDArray[Any]]) -> Table:
        return pending.load_entries(arrays, "pending")


def _no_offsets(count: int) -> I64:
    return np.full(count, ENDLESS, np.int64)


def _entry_codes(entries: Table) -> I64:
    """Return a hash of the key of each waiting entry, and of the times of its corrected rows."""
    return combine(combine(entries["key"], entries["first"]), entries["reach"])


def _outdated_from(keys: I64, entries: Table) -> I64:
    """Return the earliest time of the entries of each key, and of those whose keys are not known yet."""
    is_of_key = entries["kind"] == EntryKind.KEY
    firsts = KeyTimes(entries["key"][is_of_key], entries["first"][is_of_key])
    earliest = firsts.least_after(keys, np.full(len(keys), -ENDLESS))
    return np.minimum(earliest, int(entries["first"][~is_of_key].min(initial=ENDLESS)))


def _missed_events(aggregated: Aggregated, partition_time: int) -> Table:
    late = aggregated.late.record
    partly = partly_late(aggregated, partition_time)
    events = np.concatenate([late, partly])
    inputs = aggregated.inputs
    keys = hash_keys(aggregated.aggregation.key_columns(inputs.key[events]))
    entries = pending.new_entries(keys, inputs.time[events])
    entries["may_start"][len(late) :] = starts_session(aggregated, partly)
    return entries
