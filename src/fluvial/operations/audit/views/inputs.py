"""Reads the records of a table from the archive and from Kafka, so that `fluvial audit` can compute views from them.

They go into a `ViewReference`, the DuckDB database in which the audit runs a view's query. Records that workers would refuse, and
erased or undone ones, are left out, and ``DELETE`` marks are applied.
"""

import asyncio
from collections.abc import Mapping
from itertools import zip_longest

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import Mask, RecordColumns, before_offset
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.erased import read_erased, select_records, without_erased
from fluvial.operations.audit.views.reference import OFFSET, ViewReference
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import ArchiveSource, LogSource, TopicSource, archived_ranges
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX
from fluvial.stream_apps.views.messages.deletion_marks import read_deletion_marks
from fluvial.stream_apps.views.messages.expiry_marks import trace_horizon
from fluvial.stream_apps.views.messages.sender_headers import with_sender_columns
from fluvial.stream_apps.views.messages.write_headers import find_undone_records
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch
from fluvial.stream_apps.worker.validation import validate_records


class TableInput:
    """Reads one table. Blocking; methods raise a `FluvialError` if Kafka, the registry or the archive fails."""

    def __init__(
        self,
        settings: Settings,
        table: SqlTable,
        plan: TopicPlan,
        decoder: Decoder,
        archive: str,
        report: ReportProgress,
    ) -> None:
        self._settings = settings
        self._table = table
        self._plan = plan
        self._decoder = decoder
        self._report = report
        self._log = self._read_log()
        self._archive = archive
        self._archived = (
            archived_ranges(archive, table.topic, self._log) if archive and any(self._log.first_offsets) else {}
        )
        self._horizons: dict[int, int] = {}
        # The offsets after the records that the reference has; None until it has any.
        self._read_offsets: tuple[int, ...] | None = None
        self._erased = read_erased(settings.kafka, [table.topic])
        self._undone_deletions = read_deployment(settings).table_rebuild(table.name).undone_deletions

    def find_doubt(self, manifests: Mapping[StateId, Manifest]) -> str | None:
        """Return why its log is not the one that workers have read, if so. ``manifests`` must be older than this object."""
        table = self._table
        task_log = (
            read_logs(self._settings, [table.task_topic])[table.task_topic] if self._plan.is_routed else self._log
        )
        for place, manifest in manifests.items():
            if place.topic != table.task_topic:
                continue
            history = manifest.values["components"].get(TABLE_PREFIX + table.name, {}).get("history", {})
            if not _has_records(task_log, manifest.values.get("topic_id"), {place.partition: manifest.next_offset}):
                return f"{table.task_topic} has lost records that the workers have read; {APPLY_HINT}"
            if not _has_records(
                self._log, history.get("origin_id"), dict(enumerate(history.get("origin_offsets", ())))
            ):
                return f"{table.topic} has lost records that the workers have read; {APPLY_HINT}"
        return None

    @property
    def is_whole(self) -> bool:
        """Whether the log and the archive together have all records."""
        return not any(
            self._archived[partition][0] if partition in self._archived else first
            for partition, first in enumerate(self._log.first_offsets)
        )

    def continue_after(self, earlier: "TableInput") -> bool:
        """Leave out the records that another input has read, and return True, unless that would give other rows."""
        offsets = earlier._read_offsets
        if offsets is None or self._log.has_deleted(offsets):
            return False
        has_same_erasures = self._erased.keys() == earlier._erased.keys() and all(
            np.array_equal(erased, earlier._erased[place]) for place, erased in self._erased.items()
        )
        has_same_log = _has_records(self._log, earlier._log.topic_id, dict(enumerate(offsets)))
        if not (has_same_erasures and has_same_log and self._undone_deletions == earlier._undone_deletions):
            return False
        self._read_offsets = offsets
        self._horizons = earlier._horizons
        return True

    def read_history(self, reference: ViewReference) -> None:
        """Add all records until the creation of this object. Check `find_doubt` and `is_whole` first."""
        if self._read_offsets is None:
            self._read_archive(reference)
            self._read_offsets = self._log.first_offsets
        self._read_topic(self._log.end_offsets, reference)

    def read_news(self, reference: ViewReference) -> int:
        """Add the records that have arrived since, and return the number of events and deletions among them."""
        return self._read_topic(self._read_log().end_offsets, reference)

    def _read_archive(self, reference: ViewReference) -> None:
        if self._archived:
            in_archive = {
                number: (first, self._log.first_offsets[number]) for number, (first, _) in self._archived.items()
            }
            asyncio.run(self._read(ArchiveSource(self._archive, self._table.topic), in_archive, reference))

    def _read_topic(self, end_offsets: tuple[int, ...], reference: ViewReference) -> int:
        ranges = dict(enumerate(zip_longest(self._read_offsets or (), end_offsets, fillvalue=0)))
        self._read_offsets = end_offsets
        return asyncio.run(self._read(TopicSource(self._settings.kafka, self._table.topic), ranges, reference))

    def _read_log(self) -> Log:
        return read_logs(self._settings, [self._table.topic])[self._table.topic]

    def _find_refused(self, records: RecordColumns, batch: StageBatch) -> Mask:
        """Return which events of the next records have arrived behind the horizon."""
        earlier_ms = self._horizons.get(records.partition, 0)
        horizons = trace_horizon(records, earlier_ms)[records.offset.searchsorted(batch.offset)]
        self._horizons[records.partition] = int(horizons.max(initial=earlier_ms))
        return (horizons > 0) & (batch.events.longs(self._plan.event_time).values < horizons)

    async def _read(self, source: LogSource, ranges: Mapping[int, tuple[int, int]], reference: ViewReference) -> int:
        ranges = {partition: (first, end) for partition, (first, end) in ranges.items() if first < end}
        if not ranges:
            return 0
        schema = reference.schema_of(self._table.name)
        max_ahead_ms = int(self._settings.worker.max_ahead_seconds * 1000)
        meter = ProgressMeter(self._report, source.name, "records", sum(end - first for first, end in ranges.values()))
        count = 0
        async with source:
            async for fetched in source.read(ranges):
                first, end = ranges[fetched.partition]
                records = without_erased(before_offset(fetched.columns(), end), self._erased)
                records = select_records(records, np.flatnonzero(~find_undone_records(records, self._undone_deletions)))
                batch, _ = validate_records(
                    records,
                    self._decoder.decode(records),
                    self._plan,
                    max_ahead_ms=max_ahead_ms,
                )
                rows = np.flatnonzero(
                    (batch.kind == EVENT) & (batch.offset >= first) & ~self._find_refused(records, batch)
                )
                if len(rows):
                    events = events_to_arrow(self._table, batch.events, rows, schema)
                    events = events.append_column(OFFSET, [batch.offset[rows]])
                    events = with_sender_columns(events, records, batch.offset[rows])
                    reference.add_records(self._table.name, events, fetched.partition)
                deletions = {
                    offset: mark
                    for offset, mark in read_deletion_marks(records).items()
                    if offset >= first and mark.statement not in self._undone_deletions
                }
                for offset, mark in deletions.items():
                    if not mark.hashed_columns:  # for these, the auditor turns to the stored rows
                        reference.delete_events(self._table, fetched.partition, mark.events, offset)
                count += len(rows) + len(deletions)
                meter.add(len(records))
        meter.finish()
        return count


def _has_records(log: Log, topic_id: str | None, next_offsets: Mapping[int, int]) -> bool:
    """Return whether a log can be the one that was read up to some offsets."""
    ends = dict(enumerate(log.end_offsets))
    is_long_enough = all(offset <= ends.get(partition, 0) for partition, offset in next_offsets.items())
    return is_long_enough and topic_id in (None, "", log.topic_id)
