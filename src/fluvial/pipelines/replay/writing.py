"""Write the recomputed rows that differ from the table's to the result topic or to a side table."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.columnar.records import I64, Column, Longs, Mask, take_columns
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.query import QueryTable
from fluvial.base.transport.groups import GroupProgress, Patience
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.protocol import Correction, without_states
from fluvial.pipelines.replay.arrow_rows import deletion_columns, result_table
from fluvial.pipelines.replay.comparison import compare_rows, only_newer, primary_key
from fluvial.pipelines.replay.merged_sessions import is_merged
from fluvial.pipelines.replay.spool import RowSpool
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import WRITING, ReplayError, ReplayRecord, ReplayRecords

CHUNK_ROWS = 50_000
# After this time without progress, or without members, the sink is considered stopped.
STUCK_SECONDS = 60.0
MEMBERLESS_SECONDS = 3.0

Columns = Mapping[str, Column]

SHOWN_KEYS = 5


class Destination(Protocol):
    """Stores rows durably: when `publish` returns, they are acknowledged.

    See `fluvial.pipelines.replay.cascade.Cascade`.
    """

    async def publish(self, changed: Correction, recomputed: Columns, partition: int) -> None: ...


async def publish_in_chunks(destination: Destination, recomputed: Correction, changed: I64, partition: int) -> None:
    """Publish the recomputed rows of a source partition, of which those with ascending numbers have ``changed``."""
    count = len(recomputed.rows["window_start"])
    deleted = recomputed.deleted
    for first in range(0, max(count, 1), CHUNK_ROWS):
        numbers = np.arange(first, min(first + CHUNK_ROWS, count))
        rows = take_columns(recomputed.rows, changed[(changed >= first) & (changed < first + CHUNK_ROWS)])
        correction = Correction(recomputed.pipeline, rows, deleted)
        await destination.publish(correction, take_columns(recomputed.rows, numbers), partition)
        deleted = take_columns(deleted, numbers[:0])


async def wait_for_sink(settings: Settings, topic: str, verb: str, report: ReportProgress) -> bool:
    """Wait until the sink has written the current records of a result topic; return False if it is stopped or stuck."""

    def report_step(step: ProgressUpdate) -> None:
        report(replace(step, message=f"{verb} {topic}: {step.message}"))

    patience = Patience(stalled_seconds=STUCK_SECONDS, memberless_seconds=MEMBERLESS_SECONDS)
    if await GroupProgress(settings.kafka).wait_for_sink(settings.sink.group, [topic], patience, report_step):
        return False
    report(ProgressUpdate.finished("sink", f"all records of {topic}"))
    return True


@dataclass(slots=True)
class RowCounts:
    """The number of rows by outcome.

    ``earlier`` were written by the same run before it was interrupted, ``expired`` are past the table's retention.
    ``merged`` are sessions that have become part of an earlier one.
    """

    changed: int = 0
    added: int = 0
    unchanged: int = 0
    earlier: int = 0
    expired: int = 0
    merged: int = 0


def check_table_generation(present: pa.Table, record: ReplayRecord) -> None:
    """Check that no row in the range has a higher generation than the run.

    Raises:
        ReplayError: a row has, because a worker runs with a higher generation than the settings.
    """
    highest = pc.max(present["generation"]).as_py() or 0  # rows written manually may have none
    if highest > record.generation > 0:
        raise ReplayError(
            f"the table has rows of generation {highest}, above this replay's {record.generation}: they would remain",
            hint=f"a worker was started with --generation {highest}: set worker.generation={highest} in fluvial.toml",
        )


class RowWriter:
    """Writes the rows of one run. ``everything`` also writes rows that the table already contains.

    Rows that are past the table's retention at ``now_ms`` are not written. With
    ``deletes_merged``, the rows of sessions that are part of a recomputed one are deleted.
    """

    def __init__(
        self,
        pipeline: PlannedPipeline,
        table: QueryTable,
        records: ReplayRecords,
        destination: Destination | None,
        *,
        everything: bool,
        now_ms: int,
        report: ReportProgress,
        deletes_merged: bool = False,
    ) -> None:
        self._table = table
        self._pipeline = pipeline
        self._deletes_merged = deletes_merged
        self._records = records
        self._destination = destination
        self._everything = everything
        retention_days = pipeline.table.retention_days
        self._alive_after = now_ms - retention_days * DAY_MS if retention_days else None
        self._report = report
        # The final rows in the table that the replay has not produced, and the keys of some.
        self.unexplained_rows = 0
        self.unexplained_keys: list[str] = []
        self.tally = RowCounts()
        self.written = 0

    async def write(self, spool: RowSpool, record: ReplayRecord) -> ReplayRecord:
        """Write the rows that differ, partition by partition; return the updated record.

        Without a destination, rows are only counted.
        """
        at_start = record
        for present in spool.other_rows():
            self._count_unexplained(present, at_start)
        tally = self.tally = RowCounts(record.changed, record.added, record.unchanged)
        for done, partition in enumerate(spool.partitions, 1):
            columns, present = spool.load(partition)
            rows, merged = self._compare(columns, present, at_start)
            if self._destination is not None:
                deleted = deletion_columns(self._pipeline, merged, record.generation)
                await publish_in_chunks(
                    self._destination, Correction(self._pipeline, columns, deleted), rows, partition
                )
                self.written += len(rows) + len(merged)
                record = replace(record, status=WRITING, finished=record.finished | {partition})
                record = replace(record, changed=tally.changed, added=tally.added, unchanged=tally.unchanged)
                record = await asyncio.to_thread(self._records.update, record)
            verb = "" if self._destination is not None else "would be "
            message = f"{verb}{len(rows):,} rows of partition {partition}"
            self._report(ProgressUpdate("write", message, done, len(spool.partitions)))
        return record

    def _compare(self, columns: Columns, present: pa.Table, record: ReplayRecord) -> tuple[I64, pa.Table]:
        """Count a partition's rows by outcome. Return the numbers of those to write, and the table's rows to delete."""
        recomputed = result_table(without_states(self._pipeline, columns))
        differences = compare_rows(primary_key(self._table), recomputed, present)
        if self._table.bucket is None and not self._everything:
            differences = only_newer(differences, recomputed, present)
        unmatched = present.take(differences.right)
        is_deleted = np.zeros(len(unmatched), np.bool_)
        if self._deletes_merged:
            is_deleted = is_merged(self._table, unmatched, recomputed)
        self._count_unexplained(unmatched.filter(~is_deleted), record)
        is_earlier = _are_written_by(present, record)[differences.same[:, 1]]
        added = self._unexpired(columns, differences.left)
        self.tally.merged += int(is_deleted.sum())
        self.tally.earlier += int(is_earlier.sum())
        self.tally.unchanged += int((~is_earlier).sum())
        self.tally.changed += len(differences.changed)
        self.tally.added += len(added)
        self.tally.expired += len(differences.left) - len(added)
        if self._everything:
            return self._unexpired(columns, np.arange(len(recomputed))), unmatched.filter(is_deleted)
        return np.sort(np.concatenate([differences.changed[:, 0], added])), unmatched.filter(is_deleted)

    def _unexpired(self, columns: Mapping[str, Column], rows: I64) -> I64:
        ends = columns["window_end"]
        assert isinstance(ends, Longs)
        return rows if self._alive_after is None else rows[ends.values[rows] > self._alive_after]

    def _count_unexplained(self, unmatched: pa.Table, record: ReplayRecord) -> None:
        """Count final rows, except those that the run handled before it was interrupted."""
        is_handled = np.isin(unmatched["source_partition"].to_numpy(), list(record.finished))
        is_handled |= _are_written_by(unmatched, record)
        rows = np.flatnonzero(~is_handled & (unmatched["final"].to_numpy() == 1))
        self.unexplained_rows += len(rows)
        *names, start = primary_key(self._table)
        for row in unmatched.take(rows[: SHOWN_KEYS - len(self.unexplained_keys)]).to_pylist():
            self.unexplained_keys.append(" ".join([*(str(row[n]) for n in names), iso_from_ms(row[start])]))


def _are_written_by(rows: pa.Table, record: ReplayRecord) -> Mask:
    """Return which stored rows are from a replay. A dry run has the generation 0, and has written none."""
    return np.asarray((rows["generation"].to_numpy() == record.generation) & (record.generation > 0))
