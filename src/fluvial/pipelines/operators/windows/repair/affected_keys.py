"""Find the keys that corrected upstream rows and new versions of lookups affect. The next job recomputes their rows."""

import numpy as np

from fluvial.base.formats.columnar.record_arrays import Table
from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.pipelines.operators.windows.repair.job import WindowJob
from fluvial.pipelines.operators.windows.repair.pending import (
    MOST_ENTRIES,
    EntryKind,
    blank_entries,
    merge_entries,
    new_entries,
)
from fluvial.pipelines.repair.protocol import Outcome
from fluvial.pipelines.repair.ranges import KeyRanges, TimeRanges
from fluvial.pipelines.repair.slices import Requests, SliceReader
from fluvial.pipelines.repair.versions import row_groups, upstream_keys
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch


def find_affected_keys(job: WindowJob, reader: SliceReader) -> Requests[Outcome]:
    """Replace the entries of a job by entries of the kind `KEY`."""
    remaining = []
    unrepairable = []
    for kind, find_keys in (
        (EntryKind.UPSTREAM_ROWS, _find_keys_of_rows),
        (EntryKind.LOOKUP_MARK, _find_keys_of_marks),
    ):
        if len(entries := job.entries[job.entries["kind"] == kind]):
            key_entries, is_lost = yield from find_keys(job, entries, reader)
            # Only the total matters for the ledger.
            each, rest = divmod(int(entries["events"][~is_lost].sum()), max(len(key_entries), 1))
            key_entries["events"] = each + (np.arange(len(key_entries)) < rest)
            remaining.append(key_entries)
            unrepairable.append(entries[is_lost])
    return Outcome(np.concatenate(remaining), np.concatenate(unrepairable))


def _find_keys_of_rows(job: WindowJob, entries: Table, reader: SliceReader) -> Requests[tuple[Table, Mask]]:
    """Return entries for the keys that any version of the rows has had, and which of ``entries`` cannot be repaired."""
    pipeline = job.pipeline
    selection = job.new_selection()
    ranges = KeyRanges(entries["key"], entries["first"], entries["last"])
    parts = [blank_entries(0)]
    # If a copy does not name its row, it is unknown whether a correction replaces them.
    nameless_times = [np.zeros(0, np.int64)]

    def consume(records: RecordColumns, batch: StageBatch) -> bool:
        assert pipeline.rekey is not None
        batch, _ = selection.apply(records, job.enrich(batch))
        rows = upstream_keys(batch, pipeline.rekey)
        keys, times = job.keys_and_times(batch)
        nameless_times.append(np.unique(times[(batch.kind == EVENT) & ~rows.valid]))
        copies = np.flatnonzero((batch.kind == EVENT) & ranges.contain(row_groups(rows.values, pipeline), times))
        parts.append(merge_entries(new_entries(keys[copies], times[copies]), pipeline.window))
        return True

    yield from reader.read(entries["first"], entries["last"], 0, consume)
    nameless = np.concatenate(nameless_times)
    ambiguous = TimeRanges(nameless, nameless)
    is_lost = reader.lacks_events(entries["first"], entries["last"])
    is_lost |= ambiguous.overlap(entries["first"], entries["last"])
    key_entries = merge_entries(np.concatenate(parts), pipeline.window)
    return key_entries[~ambiguous.overlap(key_entries["first"], key_entries["last"])], is_lost


def _find_keys_of_marks(job: WindowJob, entries: Table, reader: SliceReader) -> Requests[tuple[Table, Mask]]:
    """Return entries for all keys of the events whose match has changed (R102), and which of ``entries`` cannot be repaired."""
    assert job.enrichment is not None
    enrichment = job.enrichment.since(int(entries["key"].min()))
    window = job.pipeline.window
    parts = [blank_entries(0)]

    def consume(records: RecordColumns, batch: StageBatch) -> bool:
        changed = enrichment.changed_events(batch)
        keys, times = job.keys_and_times(changed)
        parts.append(merge_entries(new_entries(keys, times)[changed.kind == EVENT], window))
        if sum(map(len, parts[1:])) > max(MOST_ENTRIES, len(parts[0])):
            parts[:] = [merge_entries(np.concatenate(parts), window)]
        return True

    yield from reader.read(entries["first"], entries["last"], 0, consume)
    is_lost = reader.lacks_events(window.first_start(entries["first"]), entries["last"])
    return merge_entries(np.concatenate(parts), window), is_lost
