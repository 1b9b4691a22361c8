"""Recompute the rows of a job. They are a function of the log before the job's end offset, and of nothing else."""

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.keys import key_spans, parse_integers
from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import I64, Column, Mask, RecordColumns
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.engine.rows import Rows
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.functions import apply_functions
from fluvial.pipelines.operators.lookup.enrichment import MATCHED_SINCE, MATCHED_UNTIL
from fluvial.pipelines.operators.selection import reject_invalid_events
from fluvial.pipelines.operators.windows.repair.baselines import (
    choose_starts,
    continue_from,
    origins_of,
    right_again_at,
)
from fluvial.pipelines.operators.windows.repair.job import WindowJob
from fluvial.pipelines.operators.windows.repair.pending import blank_entries, halve_entry
from fluvial.pipelines.operators.windows.repair.reach import (
    BaselineTimes,
    EntryReach,
    SeenEvents,
    find_reach,
)
from fluvial.pipelines.operators.windows.repair.session_starts import MEMBERSHIP, SessionStarts
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import UPSTREAM_VERSION
from fluvial.pipelines.repair.protocol import Correction, Outcome
from fluvial.pipelines.repair.ranges import ENDLESS, KeyRanges, combine, find, hash_keys
from fluvial.pipelines.repair.slices import Requests, SliceReader, StartRange, Surroundings
from fluvial.pipelines.repair.versions import Versions
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch, take_batch

if TYPE_CHECKING:
    from fluvial.stream_apps.worker.stage import PartitionStage

# Later than any event, but adding them to a time does not overflow int64.
NEVER_LATE_MS = 1 << 60
NEVER_IDLE_MS = 1 << 61
# A job whose windows need more is divided. A single window never is: the live one has needed as much.
MOST_STATE_BYTES = 128 << 20
# By this factor the times to read are widened, until they have the whole session or the neighbouring readings.
WIDENING = 8


def without_lateness(pipeline: PlannedPipeline) -> PlannedPipeline:
    """Return a pipeline whose windows never close, without early rows."""
    return replace(pipeline, early_ms=0, lateness_ms=NEVER_LATE_MS, idle_timeout_ms=NEVER_IDLE_MS)


class WindowRecomputation:
    """Recomputes the rows of a job whose entries are of the kind `KEY`."""

    def __init__(self, job: WindowJob, stage: "PartitionStage", surroundings: Surroundings) -> None:
        self._job = job
        self._pipeline = job.pipeline
        self._reader = SliceReader(stage, job.index, surroundings)
        self._ranges = [replayed for replayed in surroundings.ranges if replayed.generation > job.generation]
        self._rebuild = rebuild = stage.rebuilds.deployment.pipeline_rebuild(job.pipeline.name)
        self._rebuilt_from = stage.rebuilds.first_offset(job.pipeline.name)
        # The index only knows the gaps of this topic: not a lost log, nor the copies that a rebuild could not make again.
        if horizon := rebuild.lost_log if job.pipeline.rekey is None else rebuild.horizon:
            self._ranges.append(StartRange(-ENDLESS, horizon.complete_from, job.generation, is_kept=True))
        self._remaining = [blank_entries(0)]
        self._unrepairable = [blank_entries(0)]
        self._baselines: list[Table] = []
        self._corrections: list[Correction] = []

    def run(self) -> Requests[Outcome]:
        """Yield what has to be read, and return the corrected rows.

        Only the events show how far a session or the neighbouring readings extend. With a gap of 5 minutes, the margin around
        an entry is 5 minutes at first, then 40, then 320, until it has the whole session.
        """
        job = self._job
        window = self._pipeline.window
        unread = yield from self._find_repairable()
        # Ordered aggregates need the readings around a window, unless a baseline has those before it.
        needs_neighbours = job.baselines is None and self._pipeline.named_aggregates.ordered()
        margin = window.length_ms if needs_neighbours or window.is_merging else 0
        before = np.full(len(unread), margin)
        after = np.full(len(unread), margin if job.baselines is None else ENDLESS)
        while len(unread):
            entries = job.entries[unread]
            newest = np.maximum(np.maximum(entries["first"], entries["last"]), entries["reach"])
            firsts = np.maximum(window.first_start(job.outdated_from[unread] - before), -ENDLESS)
            starts = yield from self._choose_starts(unread, firsts)
            firsts = firsts if starts is None else starts["time"]
            lasts = np.minimum(window.last_end(newest + after) - 1, ENDLESS)
            windows = yield from self._read_windows(unread, firsts, lasts)
            if windows.is_too_large:
                return self._divide()
            windows.add_previews()
            baseline_times = None if starts is None else self._continue_from_baselines(starts, entries, windows)
            rows, row_keys = windows.rows()
            reach = find_reach(self._pipeline, entries, rows, row_keys, windows.events, baseline_times)
            earliest, latest = self._reader.time_bounds()
            lacks_before = (reach.needed_first < firsts) & (firsts > earliest)
            lacks_after = (reach.needed_last > lasts) & (lasts < latest)
            is_read = ~lacks_before & ~lacks_after
            self._conclude(unread, is_read, reach, windows, rows, row_keys)
            before = np.minimum(np.where(lacks_before, WIDENING * before, before), 2 * ENDLESS)[~is_read]
            after = np.minimum(np.where(lacks_after, WIDENING * after, after), 2 * ENDLESS)[~is_read]
            unread = unread[~is_read]
        remaining = np.concatenate(self._remaining)
        unrepairable = np.concatenate(self._unrepairable)
        return Outcome(remaining, unrepairable, self._corrections, corrected_state=self._baselines)

    def _read_windows(self, unread: I64, firsts: I64, lasts: I64) -> Requests["_Windows"]:
        """Aggregate the events of the entries at the positions ``unread``, each in its range of time."""
        job = self._job
        # Live windows do not see corrections, so they may have met a key later than the log has.
        first_offset = 0 if self._pipeline.reads_rows else int(job.find_first_offsets(unread, firsts).min())
        can_be_divided = len(job.entries) > 1 or len(halve_entry(job.entries, job.pipeline.window)) > 1
        windows = _Windows(job, KeyRanges(job.entries["key"][unread], firsts, lasts), can_be_divided=can_be_divided)
        if windows.versions is not None:
            yield from self._reader.read(firsts, lasts, first_offset, windows.add_versions)
            windows.versions.finish()
        yield from self._reader.read(firsts, lasts, first_offset, windows.add)
        return windows

    def _choose_starts(self, unread: I64, firsts: I64) -> Requests[Table | None]:
        """Return a baseline for each entry, at or before its time in ``firsts``; None if the pipeline needs none."""
        job = self._job
        horizon = self._rebuild.horizon
        if job.baselines is None:
            return None
        keys = job.entries["key"][unread]
        is_whole = not len(job.index.blanks) and job.index.unread_from == ENDLESS
        usable_from = horizon.complete_from if horizon else -ENDLESS
        starts = choose_starts(
            job.baselines, keys, firsts, usable_from=usable_from, has_all_events=is_whole and not horizon
        )
        yield from self._reader.fill_blanks(int(starts["time"].min()))
        # What remains of the log is then shorter than the time since the baseline.
        first_offsets = job.find_first_offsets(unread, starts["time"])
        is_cut = self._reader.lacks_events(starts["time"], np.full(len(keys), ENDLESS), first_offsets)
        starts[is_cut] = origins_of(job.baselines, keys[is_cut])
        return starts

    def _continue_from_baselines(self, starts: Table, entries: Table, windows: "_Windows") -> BaselineTimes:
        """Let windows continue from their baselines, and correct the later ones."""
        assert self._job.baselines is not None
        corrected = continue_from(starts, self._job.baselines, windows.aggregation, windows.hashes())
        self._baselines.append(corrected)
        return BaselineTimes(starts["time"], right_again_at(corrected, entries["key"], entries["last"]))

    def _find_repairable(self) -> Requests[I64]:
        """Return the positions of the entries whose windows still have all their events in the log. Give up the others.

        This precedes reading: a device whose clock stands still has events of one window all over the log, which every job
        would read only to find that the oldest are deleted.
        """
        entries = self._job.entries
        window = self._pipeline.window
        firsts = window.first_start(entries["first"])
        lasts = window.last_end(np.maximum(entries["first"], entries["last"])) - 1
        yield from self._reader.fill_blanks(int(firsts.min()))
        first_offsets = self._job.find_first_offsets(np.arange(len(entries)), firsts)
        is_lost = self._reader.lacks_events(firsts, lasts, first_offsets, self._complete_after(entries))
        self._unrepairable.append(entries[is_lost])
        return np.flatnonzero(~is_lost)

    def _complete_after(self, entries: Table) -> I64 | int:
        """Return for each entry an offset before which its windows need no records.

        The windows that a rebuild has replaced are complete from its first offset on, whatever was deleted before that.
        """
        if self._rebuild.deletes_from is None:
            return 0
        is_replaced = self._pipeline.window.first_start(entries["first"]) >= self._rebuild.deletes_from
        return np.where(is_replaced, self._rebuilt_from, 0)

    def _divide(self) -> Outcome:
        """Give the entries back for smaller jobs."""
        entries = self._job.entries
        remaining = entries.copy() if len(entries) > 1 else halve_entry(entries, self._pipeline.window)
        remaining["is_due"] = 1
        return Outcome(remaining, unrepairable=entries[:0], is_too_large=True)

    def _conclude(
        self, unread: I64, is_read: Mask, reach: EntryReach, windows: "_Windows", rows: Rows, row_keys: I64
    ) -> None:
        """Add the corrections of the entries whose events have all been read."""
        job = self._job
        window = self._pipeline.window
        entries = job.entries[unread]
        closed = job.closed_through[unread]
        first_offsets = job.find_first_offsets(unread, reach.needed_first)
        is_lost = self._reader.lacks_events(
            reach.needed_first, reach.needed_last, first_offsets, self._complete_after(entries)
        )
        first_start = reach.needed_first if window.is_merging else window.first_start(reach.first)
        for starts in self._ranges:
            if starts.is_kept:
                is_lost |= (first_start < starts.end) & (reach.known_last >= starts.begin)
        self._unrepairable.append(entries[is_read & is_lost])
        is_done = is_read & ~is_lost
        if not is_done.any():
            return
        # A live session keeps an event that was taken from its key, so its rows can outlast all recomputed sessions.
        ends = job.live_ends[unread]
        reach = replace(reach, own_end=np.maximum(reach.own_end, ends), known_end=np.maximum(reach.known_end, ends))
        must_wait = (reach.known_end > closed) | (reach.last >= ENDLESS)
        self._remaining.append(self._waiting(entries, closed, reach)[is_done & must_wait])
        affected = KeyRanges(entries["key"][is_done], reach.first[is_done], reach.last[is_done])
        keys, first_entry = np.unique(entries["key"], return_index=True)
        rows["final"][:] = rows["end"] <= closed[first_entry][find(keys, row_keys)]
        chosen = np.flatnonzero(affected.overlap(row_keys, rows["start"], rows["end"] - 1))
        columns = windows.aggregation.columns_with_states(rows.take(chosen))
        obsolete = windows.obsolete_rows(entries[is_done], affected, rows, row_keys, chosen)
        self._corrections.append(Correction(job.pipeline, self._stamp(columns), self._stamp(obsolete)))

    def _waiting(self, entries: Table, closed: I64, reach: EntryReach) -> Table:
        """Return the entries that remain while corrected windows are open, whose live rows still lack the events (R94).

        With hourly windows closed through 11:00, an entry of 10:20 that reaches 11:10 now begins at 11:00, and wakes at 12:00.
        """
        window = self._pipeline.window
        waiting = entries.copy()
        waiting["events"] = 0
        waiting["reach"] = reach.known_last
        undone = np.maximum(entries["first"], closed)
        if window.is_merging:
            waiting["first"] = np.where(reach.own_end <= closed, undone + 1, entries["first"])
            wake_at = reach.known_end
            # Through the last event of the corrected session, so that the live rows of all its parts are left out.
            waiting["reach"] = reach.known_end - window.merge_gap_ms
        else:
            waiting["first"] = undone
            wake_at = window.end_of(window.first_start(undone))
        waiting["wake_at"] = np.where(reach.known_end > closed, wake_at, ENDLESS)
        return waiting

    def _stamp(self, columns: dict[str, Column]) -> dict[str, Column]:
        """Give rows a write timestamp above those of all live rows and replays so far (R90)."""
        job = self._job
        starts = values_of(columns, "window_start")
        generation = np.full(len(starts), job.generation)
        for replayed in self._ranges:
            is_inside = (starts >= replayed.begin) & (starts < replayed.end)
            generation = np.where(is_inside, np.maximum(generation, replayed.generation), generation)
        return columns | {
            "generation": longs(generation),
            "source_partition": longs(np.full(len(starts), job.partition)),
            "source_offset": longs(np.full(len(starts), job.index.end)),
        }


class _Windows:
    """Windows that never close, over the events of some keys and times."""

    def __init__(self, job: WindowJob, ranges: KeyRanges, *, can_be_divided: bool) -> None:
        self._job = job
        self._pipeline = pipeline = job.pipeline
        self._ranges = ranges
        self._can_be_divided = can_be_divided
        self._selection = job.new_selection()
        self.aggregation = Aggregation(
            without_lateness(pipeline),
            partition=job.partition,
            upstream_partitions=job.upstream_partitions,
            exported=job.exported,
        )
        self.events = SeenEvents(pipeline)
        self._starts = SessionStarts(pipeline.window.merge_gap_ms) if pipeline.window.is_merging else None
        self.versions = Versions(pipeline.rekey, job.generation) if pipeline.rekey and pipeline.reads_rows else None
        # int64[2, n]: key id and time of copies that a correction has replaced, and of events as they were once enriched.
        self._superseded = [np.zeros((2, 0), np.int64)]
        self.is_too_large = False

    def add_versions(self, records: RecordColumns, batch: StageBatch) -> bool:
        """Note which copies are corrected, in a pass before `add`. Return True, to read on."""
        assert self.versions is not None
        self.versions.add(batch)
        return True

    def add(self, records: RecordColumns, batch: StageBatch) -> bool:
        """Aggregate the events of a batch that are in the ranges. Return whether there is memory for more."""
        enrichment = self._job.enrichment
        copies = self._selection.filter_copies(records, batch)
        batch = self._select(self._job.enrich(copies))
        if enrichment is not None and len(enrichment.former) and self._pipeline.is_selected_by_join:
            changed = enrichment.changed_events(copies)
            self._note_superseded(changed, self._find_needed(changed)[1])
            if self._starts is not None:
                self._starts.add(self._memberships(self._select(enrichment.all_matches(copies))))
        elif self._starts is not None:
            self._starts.add(self._memberships(batch))
        keys, is_needed = self._find_needed(batch)
        if self.versions is not None:
            is_superseded = is_needed & self.versions.is_superseded(batch)
            self._note_superseded(batch, is_superseded)
            is_needed &= ~is_superseded
        self._fold(batch, keys, is_needed)
        return not self.is_too_large

    def add_previews(self) -> None:
        """Add the previews, after all other events."""
        if (previews := self._job.previews) is not None:
            self._fold(previews, *self._find_needed(previews))

    def _select(self, enriched: StageBatch) -> StageBatch:
        return reject_invalid_events(self._pipeline, apply_functions(self._pipeline, enriched))[0]

    def _memberships(self, batch: StageBatch) -> Table:
        """Return the `MEMBERSHIP` of each needed event."""
        events = batch.events
        keys, is_needed = self._find_needed(batch)
        times = events.longs(self._pipeline.event_time).values
        members = np.zeros(len(batch), MEMBERSHIP)
        members["key"] = keys
        members["time"] = times
        members["offset"] = members["since"] = batch.offset
        members["until"] = ENDLESS
        if MATCHED_SINCE in events.columns:
            members["since"] = events.longs(MATCHED_SINCE).values
            members["until"] = np.minimum(events.longs(MATCHED_UNTIL).values, ENDLESS)
        members["is_live"] = (members["since"] == batch.offset) & (batch.offset < members["until"])
        if self.versions is not None:
            members["is_live"] &= ~events.longs(UPSTREAM_VERSION).valid
            members["until"] = np.minimum(members["until"], self.versions.superseded_at(batch))
        if not self._pipeline.identity_has_time:
            first_words, second_words = self.aggregation.identities(events, times)
            members["identity"] = np.where(first_words == NO_TIME, 0, combine(first_words, second_words))
        return members[is_needed]

    def _fold(self, batch: StageBatch, keys: I64, is_needed: Mask) -> None:
        if len(rows := np.flatnonzero(is_needed)):
            batch = take_batch(batch, rows)
            self.aggregation.fold(batch)
            self.events.add(keys[rows], batch.events.columns)
            size_bytes = self.aggregation.state_bytes() + self.events.size_bytes
            size_bytes += 0 if self._starts is None else self._starts.size_bytes
            self.is_too_large = self._can_be_divided and size_bytes > MOST_STATE_BYTES

    def rows(self) -> tuple[Rows, I64]:
        """Return a row of each window, and the hash of its key."""
        rows = self.aggregation.still_open(self._job.index.end)
        return rows, self.hashes()[rows["key"]]

    def obsolete_rows(
        self, entries: Table, affected: KeyRanges, rows: Rows, row_keys: I64, chosen: I64
    ) -> dict[str, Column]:
        """Return the primary keys of rows that may be in the table, but no longer follow from the events."""
        pipeline = self._pipeline
        window = self._pipeline.window
        hashes = self.hashes()
        if self._starts is not None:
            sessions = KeyRanges(row_keys[chosen], rows["start"][chosen], rows["end"][chosen])
            may_start = entries[entries["may_start"] == 1]
            keys, starts = self._starts.find(KeyRanges(may_start["key"], may_start["first"], may_start["last"]))
            is_affected = sessions.contain(keys, starts) | affected.contain(keys, starts)
        else:
            key_ids, times = np.concatenate(self._superseded, axis=1)
            keys, starts = np.concatenate([(hashes[key_ids], start) for start in window.all_starts(times)], axis=1)
            is_affected = affected.overlap(keys, starts, window.end_of(starts) - 1)
        is_obsolete = is_affected & ~np.isin(combine(keys, starts), combine(row_keys, rows["start"]))
        keys, starts = np.unique(np.stack([keys, starts])[:, is_obsolete], axis=1)
        order = np.argsort(hashes)
        fields = dict(zip(pipeline.key, self.aggregation.key_columns(order[find(hashes[order], keys)]), strict=False))
        columns: dict[str, Column] = {
            name: parse_integers(part) if name in pipeline.integer_keys else part for name, part in fields.items()
        }
        return columns | {"window_start": longs(starts), "window_end": longs(window.end_of(starts))}

    def _find_needed(self, batch: StageBatch) -> tuple[I64, Mask]:
        """Return the hash of each record's key, and which records are events in the ranges."""
        keys, times = self._job.keys_and_times(batch)
        return keys, (batch.kind == EVENT) & self._ranges.contain(keys, times)

    def _note_superseded(self, batch: StageBatch, is_superseded: Mask) -> None:
        fields = [part.take(is_superseded) for part in key_spans(batch.events.columns, self._pipeline.key)]
        times = batch.events.longs(self._pipeline.event_time).values[is_superseded]
        self._superseded.append(np.stack([self.aggregation.key_ids(fields), times]))

    def hashes(self) -> I64:
        """Return the hash of each key, by id."""
        return hash_keys(self.aggregation.key_columns(np.arange(self.aggregation.key_count)))
