"""What a pipeline remembers for repairs in one partition. Checkpoints store it with the windows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.columnar.records import I64, Column, EventColumns, Mask, RecordColumns
from fluvial.engine.keys import key_spans
from fluvial.engine.layout import Table
from fluvial.engine.session_windows import SessionWindows
from fluvial.engine.snapshots import SnapshotBuffer, State, part_of, store_table, with_prefix
from fluvial.engine.windows import Aggregated, Aggregation, StageBatch
from fluvial.plan.planned import PlannedPipeline
from fluvial.plan.row_schemas import UPSTREAM_ROW
from fluvial.stream_apps.gate import OutputGate
from fluvial.stream_apps.operators.lookup.enrichment import LiveEnrichment, LookupChange
from fluvial.stream_apps.operators.windows.previews import Previews
from fluvial.stream_apps.operators.windows.repair import pending
from fluvial.stream_apps.operators.windows.repair.baselines import Baselines
from fluvial.stream_apps.operators.windows.repair.lookup_changes import EnrichmentHistory, FormerPositions
from fluvial.stream_apps.operators.windows.repair.missed import partly_late, starts_session
from fluvial.stream_apps.operators.windows.repair.reach import has_long_memory
from fluvial.stream_apps.repair.index import TimeIndex, entries_of
from fluvial.stream_apps.repair.ranges import ENDLESS, KeyRanges, KeyTimes, find, hash_keys
from fluvial.stream_apps.repair.versions import RETRACTION, is_correction, row_groups

# The most entries of one job. There are fewer if their windows need too much memory.
MOST_ENTRIES_PER_JOB = 50_000


@dataclass(frozen=True, slots=True)
class Job:
    """Entries to repair as of the end of ``index``, and what the live windows knew then.

    Attributes:
        pipeline: the pipeline.
        partition: the partition of its source.
        generation: that of its live rows.
        exported: the aggregates whose states rollups merge.
        upstream_partitions: of a rekeyed topic.
        entries: `pending.PENDING` each.
        closed_through: for each entry, the time through which the windows of its key are closed.
        first_offsets: for each entry, an offset before which the pipeline has seen no event of its key.
        index: a copy of the partition's index.
        join: the lookups as of its end, if the pipeline has any.
        outdated_from: for each entry, the earliest time at which any pending entry may change its key.
        live_ends: for each entry, the end of the open live sessions that its events may have started.
        baselines: those of the keys, if the pipeline has a long memory.
        previews: the open windows of its source that count in its early rows (R49).
    """

    pipeline: PlannedPipeline
    partition: int
    generation: int
    exported: frozenset[str]
    upstream_partitions: int
    entries: Table
    closed_through: I64
    first_offsets: I64
    index: TimeIndex
    outdated_from: I64
    live_ends: I64
    join: EnrichmentHistory | None = None
    baselines: Table | None = None
    previews: StageBatch | None = None


@dataclass(frozen=True, slots=True)
class Settlement:
    """What has become of the entries of a job, once its rows are published.

    Attributes:
        remaining: the entries that replace them. Their events are still pending.
        unrepairable: the entries whose rows stay as they are.
        replaced: the `gate.row_codes` of the rows that were corrected or deleted.
        is_too_large: the windows did not fit into memory together, and nothing was done.
        baselines: corrected ones, which replace those of the job.
    """

    remaining: Table
    unrepairable: Table
    replaced: I64
    is_too_large: bool = False
    baselines: Sequence[Table] = ()


class WindowRepairs:
    """The index of a partition, and what is to be repaired in it. Not thread-safe."""

    def __init__(
        self,
        aggregation: Aggregation,
        exported: frozenset[str],
        upstream_partitions: int,
        gate: OutputGate,
        join: LiveEnrichment | None = None,
        previews: Previews | None = None,
    ) -> None:
        self._aggregation = aggregation
        self._pipeline = aggregation.pipeline
        self.reads_rows = self._pipeline.reads_rows
        self.finds_keys_first = self.reads_rows or join is not None
        self._exported = exported
        self._upstream_partitions = upstream_partitions
        self._index = TimeIndex()
        if self._pipeline.is_selected_by_join:  # a key may get events from before the live windows met it
            self._index.unread_from = 0
        self._former_positions = None if join is None else FormerPositions(join)
        self._baselines = Baselines(aggregation) if has_long_memory(self._pipeline) else None
        self._previews = previews
        self._entries = self._taken = pending.blank_entries(0)
        self._added: list[Table] = []
        self._added_count = 0
        self._has_waiting_entries = False
        self._gate = gate
        # The number of known keys before each batch that brought new ones, and its first offset.
        self._births: list[tuple[int, int]] = []
        self._key_count = 0
        self._hashes = np.zeros(0, np.int64)
        self._lacks_index = self._has_taken_rows = False
        self._job_size = MOST_ENTRIES_PER_JOB
        self._next_time = -ENDLESS
        self.repaired = self.unrepairable = self.pending = 0

    # --- what the live windows report

    def note_batch(self, records: RecordColumns, batch: StageBatch) -> None:
        """Index the valid records of a batch, and note the corrections of upstream rows among them."""
        first_offset = int(records.offset[0]) if len(records) else records.next_offset
        self._index.advance(first_offset, records.next_offset, is_unread=not self._lacks_index)
        self._lacks_index = False
        self._index.add(entries_of(batch, self._pipeline.event_time))
        if self._aggregation.key_count > self._key_count and self._index.unread_from:
            self._births.append((self._key_count, first_offset))
            self._key_count = self._aggregation.key_count
        if self.reads_rows:
            self._add(self._corrected_rows(batch))

    def note_forgotten_keys(self) -> None:
        """Note that the keys have new ids. From now on, any key may have had events before the live windows met it."""
        self._births, self._key_count, self._hashes = [], 0, np.zeros(0, np.int64)
        self._index.unread_from = 0

    def note_missed(self, aggregated: Aggregated, partition_time: int) -> None:
        """Note the events that windows lack, and new baselines. ``partition_time`` is that before their batch."""
        if self._baselines is not None and len(aggregated.keys):
            self._baselines.note_rows(aggregated, self._key_hashes())
        if len(aggregated.late.record) or aggregated.closed_before is not None:
            self._add(_missed_events(aggregated, partition_time))

    def note_versions(self, changes: Sequence[LookupChange]) -> None:
        """Note new versions of lookups, after the batch with their marks."""
        if changes and self._former_positions is not None and len(self._index.slices):
            self._add(self._former_positions.note(changes, int(self._index.slices["last"].max())))

    def repeat(self, batch: StageBatch, aggregated: Aggregated, partition_time: int) -> None:
        """Note what other windows of the same pipeline lack after an old batch, without counting it again."""
        parts = [_missed_events(aggregated, partition_time)]
        parts += [self._corrected_rows(batch)] if self.reads_rows else []
        for entries in parts:
            entries["events"] = 0
            self._add(entries)

    def note_rows(self, columns: dict[str, Column]) -> Mask | None:
        """Make the entries due whose keys have new live rows. Return which of these rows a repair will replace."""
        if not self._has_waiting_entries and not len(self._taken):
            return None
        keys = hash_keys(key_spans(columns, self._pipeline.key))
        rows, distinct_keys = EventColumns(columns, np.ones(len(keys), np.bool_), ()), np.unique(keys)
        start, end = (rows.longs(name).values for name in ("window_start", "window_end"))
        is_outdated = np.zeros(len(keys), np.bool_)
        for entries in (self._entries, self._taken):
            woken = np.flatnonzero(find(distinct_keys, entries["key"]) >= 0)
            entries["is_due"][woken] = 1
            corrected = entries[woken]
            is_outdated |= KeyRanges(*(corrected[f] for f in ("key", "first", "reach"))).overlap(keys, start, end - 1)
        return is_outdated

    def repairing_keys(self) -> I64:
        """Return the hashes of the keys whose repair is due or running."""
        self._merge()
        due = self._entries[self._is_due(self._entries)]
        return np.concatenate([due["key"], self._taken["key"]])

    def _corrected_rows(self, batch: StageBatch) -> Table:
        rows, events = np.flatnonzero(is_correction(batch, self._aggregation.generation)), batch.events
        times = events.longs(self._pipeline.event_time).values[rows]
        entries = pending.new_entries(row_groups(events.longs(UPSTREAM_ROW).values[rows], self._pipeline), times)
        entries["is_row"], entries["events"] = 1, events.longs("upstream_index").values[rows] != RETRACTION
        return entries

    def _add(self, entries: Table) -> None:
        if not len(entries):
            return
        self._added.append(entries)
        self._added_count += len(entries)
        self.pending += int(entries["events"].sum())
        if self._added_count > max(pending.MOST_ENTRIES, len(self._entries)):
            self._merge()

    def _merge(self) -> None:
        if self._added:
            entries = np.concatenate([self._entries, *self._added])
            self._entries = pending.merge_entries(entries, self._pipeline.window)
            self._added, self._added_count = [], 0

    # --- jobs

    @property
    def due(self) -> int:
        """About how many entries have to be recomputed now. Safe to call while a batch is processed."""
        entries = self._entries
        return self._added_count + len(self._taken) + (int(self._is_due(entries).sum()) if len(entries) else 0)

    @property
    def next_offset(self) -> int:
        """The offset before which a job would include all events."""
        return self._index.end

    @property
    def counts(self) -> dict[str, int]:
        """The ledger's part, without what is 0: late events and corrections by their outcome, and the entries that are `due`."""
        counts = {
            "repaired": self.repaired,
            "repair_pending": self.pending,
            "unrepairable": self.unrepairable,
            "repair_due": self.due or self._gate.dirty_rows,
        }
        return {name: count for name, count in counts.items() if count}

    def take_job(self) -> Job | None:
        """Return the next job; None if nothing is due. An earlier job that was not settled is given up."""
        self.give_up_job()
        self._merge()
        entries = self._entries
        due = np.flatnonzero(self._is_due(entries))
        if not len(due):
            return None
        # The two kinds take turns, so that a stream of corrections does not keep their keys waiting.
        is_row = entries["is_row"][due] != 0
        self._has_taken_rows = bool(is_row.all() or (is_row.any() and not self._has_taken_rows))
        due = due[is_row == self._has_taken_rows]
        # Neighbours in time share the slices of the log. Taking turns keeps a flood from delaying other times for ever.
        times = entries["first"][due]
        due = due[np.lexsort((times, times < self._next_time))[: self._job_size]]
        self._taken, self._entries = entries[due], np.delete(entries, due)
        self._taken["is_due"] = 0
        keys = self._taken["key"]
        key_ids = self._key_ids(keys)
        closed_through = self._aggregation.closed_for(key_ids)
        return Job(
            pipeline=self._pipeline,
            partition=self._aggregation.partition,
            generation=self._aggregation.generation,
            exported=self._exported,
            upstream_partitions=self._upstream_partitions,
            entries=self._taken.copy(),
            closed_through=closed_through,
            first_offsets=self._first_offsets(key_ids),
            index=self._index.copy(),
            join=None if self._former_positions is None else self._former_positions.for_job(),
            outdated_from=self._taken["first"].copy() if self._baselines is None else _outdated_from(keys, entries),
            live_ends=self._live_ends(key_ids, self._taken["last"]),
            baselines=None if self._baselines is None else self._baselines.of_keys(keys, closed_through),
            previews=None if self._previews is None else self._previews.as_events(),
        )

    def settle(self, index: TimeIndex, settlement: Settlement) -> None:
        """Replace the entries of the last job, whose rows Kafka has acknowledged. ``index`` is that of the job."""
        remaining, taken = settlement.remaining.copy(), self._taken
        remaining["is_due"] |= np.isin(remaining["key"], taken["key"][taken["is_due"] == 1])
        finished = int(taken["events"].sum() - remaining["events"].sum())
        lost = settlement.unrepairable
        unrepairable = int(lost["events"].sum())
        self.pending -= finished
        self.repaired += finished - unrepairable
        # The events of an open window count as repaired, although its final row may turn out to be beyond repair.
        self.unrepairable += unrepairable + int(((lost["events"] == 0) & (lost["reach"] > -ENDLESS)).sum())
        self._taken, self._entries = taken[:0], np.concatenate([self._entries, remaining])
        self._has_waiting_entries = bool((self._entries["reach"] > -ENDLESS).any())
        if self._former_positions is not None:
            self._former_positions.forget_settled(np.concatenate([self._entries, *self._added]))
        if self._baselines is not None and settlement.baselines:
            self._baselines.add(np.concatenate(settlement.baselines))
        self._gate.discard(settlement.replaced, index.end)
        if len(self._index.blanks):
            self._index.learn(index)
        if settlement.is_too_large:
            self._job_size = max(len(taken) // 2, 1)
        else:
            self._job_size = min(self._job_size + self._job_size // 4 + 1, MOST_ENTRIES_PER_JOB)
            self._next_time = int(taken["first"][-1]) + 1

    def give_up_job(self) -> None:
        """Make the entries of the last job due again, unless it was settled."""
        if len(self._taken):
            self._taken["is_due"] = 1
            self._taken, self._entries = self._taken[:0], np.concatenate([self._entries, self._taken])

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
        hashes, distinct = self._key_hashes(), np.unique(keys)
        ids, positions = np.full(len(distinct), len(hashes), np.int64), find(distinct, hashes)
        ids[positions[positions >= 0]] = np.flatnonzero(positions >= 0)
        return ids[find(distinct, keys)]

    def _first_offsets(self, key_ids: I64) -> I64:
        if not self._index.unread_from:
            return np.zeros_like(key_ids)
        counts, offsets = np.array([(0, 0), *self._births, (self._key_count, self._index.end)], np.int64).T
        first_offsets: I64 = offsets[np.searchsorted(counts, key_ids, side="right") - 1]
        return first_offsets

    # --- checkpoints

    def state(self, buffer: SnapshotBuffer) -> State:
        """Return a copy of the state, in which the entries of a running job are due."""
        self._merge()
        entries = np.concatenate([self._entries, self._taken])
        entries["is_due"][len(self._entries) :] = 1
        return {
            **store_table("pending", entries, buffer),
            **with_prefix("index", self._index.state(buffer)),
            **with_prefix("withheld", self._gate.state()),
            **({} if self._former_positions is None else self._former_positions.state(buffer)),
            **({} if self._baselines is None else self._baselines.state(buffer)),
            "births": np.array(self._births, np.int64).reshape(-1, 2),
            "counts": np.array([self.repaired, self.unrepairable, self._lacks_index], np.int64),
        }

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore a state that `state` returned, after the windows. Without arrays, the log so far has no index."""
        self._key_count, self._hashes = self._aggregation.key_count, np.zeros(0, np.int64)
        if self._baselines is not None:
            self._baselines.restore(arrays, self._key_hashes())
        if not arrays:
            end = self._aggregation.last_offset + 1
            self._index.advance(end, end, is_unread=False)
            self._lacks_index = True
            return
        self._entries = pending.load_entries(arrays, "pending")
        self._has_waiting_entries = bool((self._entries["reach"] > -ENDLESS).any())
        self._index.restore(part_of("index", arrays))
        self._gate.restore(part_of("withheld", arrays))
        if self._former_positions is not None:
            self._former_positions.restore(arrays)
        self._births = [(count, offset) for count, offset in arrays["births"].tolist()]
        self.repaired, self.unrepairable, self._lacks_index = arrays["counts"].tolist()
        self.pending = int(self._entries["events"].sum())


def _outdated_from(keys: I64, entries: Table) -> I64:
    """Return the earliest time of the entries of each key, and of those whose keys are not known yet."""
    is_of_key = entries["is_row"] == 0
    firsts = KeyTimes(entries["key"][is_of_key], entries["first"][is_of_key])
    earliest = firsts.least_after(keys, np.full(len(keys), -ENDLESS))
    return np.minimum(earliest, int(entries["first"][~is_of_key].min(initial=ENDLESS)))


def _missed_events(aggregated: Aggregated, partition_time: int) -> Table:
    late, partly = aggregated.late.record, partly_late(aggregated, partition_time)
    events, inputs = np.concatenate([late, partly]), aggregated.inputs
    keys = hash_keys(aggregated.aggregation.key_columns(inputs.key[events]))
    entries = pending.new_entries(keys, inputs.time[events])
    entries["may_start"][len(late) :] = starts_session(aggregated, partly)
    return entries
