"""Reads the records of a table from the archive and from Kafka, so that `fluvial audit` can compute views from them.

They go into a `ViewReference`, the DuckDB database in which the audit runs a view's query. Records that workers would refuse, and
erased or undone ones, are left out, and ``DELETE`` marks are applied.
"""

from collections.abc import Collection, Mapping
from functools import partial
from itertools import zip_longest

import numpy as np

from fluvial.base.diagnostics.progress import ReportProgress
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import Mask, RecordColumns
from fluvial.base.transport.deployment import APPLY_HINT, read_deployment
from fluvial.base.transport.erased import read_erased, select_records, without_erased
from fluvial.operations.audit.views.reference import OFFSET, ViewReference
from fluvial.operations.running.scanning import scan_log
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.log.sources import ArchiveSource, TopicSource, archived_ranges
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
        # The offsets after the records that the reference has.
        self._read_offsets = self._log.first_offsets
        self._changes = 0
        self._erased = read_erased(settings.kafka, [table.topic])
        self._undone_deletions = self._read_undone_deletions()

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

    def has_new_removals(self) -> bool:
        """Return whether records were erased, or deletions undone, since the creation of this object."""
        erased = read_erased(self._settings.kafka, [self._table.topic])
        has_erasures = any(not np.array_equal(erased[place], self._erased.get(place, ())) for place in erased)
        return has_erasures or self._read_undone_deletions() != self._undone_deletions

    def read_history(self, reference: ViewReference) -> None:
        """Add all records until the creation of this object. Check `find_doubt` and `is_whole` first."""
        self._horizons = {}
        self._read_offsets = self._log.first_offsets
        if ranges := {number: (first, self._read_offsets[number]) for number, (first, _) in self._archived.items()}:
            scan_log(
                ArchiveSource(self._archive, self._table.topic),
                ranges,
                partial(self._add_records, reference),
                self._report,
            )
        self._read_topic(self._log.end_offsets, reference)

    def read_news(self, reference: ViewReference) -> int:
        """Add the records that have arrived since, and return the number of events and deletions among them."""
        return self._read_topic(self._read_log().end_offsets, reference)

    def _read_undone_deletions(self) -> Collection[str]:
        return read_deployment(self._settings).table_rebuild(self._table.name).undone_deletions

    def _read_topic(self, end_offsets: tuple[int, ...], reference: ViewReference) -> int:
        ranges = dict(enumerate(zip_longest(self._read_offsets, end_offsets, fillvalue=0)))
        self._read_offsets = end_offsets
        self._changes = 0
        source = TopicSource(self._settings.kafka, self._table.topic)
        scan_log(source, ranges, partial(self._add_records, reference), self._report)
        return self._changes

    def _read_log(self) -> Log:
        return read_logs(self._settings, [self._table.topic])[self._table.topic]

    def _find_refused(self, records: RecordColumns, batch: StageBatch) -> Mask:
        """Return which events of the next records have arrived behind the horizon."""
        earlier_ms = self._horizons.get(records.partition, 0)
        horizons = trace_horizon(records, earlier_ms)[records.offset.searchsorted(batch.offset)]
        self._horizons[records.partition] = int(horizons.max(initial=earlier_ms))
        return (horizons > 0) & (batch.events.longs(self._plan.event_time).values < horizons)

    def _add_records(self, reference: ViewReference, records: RecordColumns) -> None:
        records = without_erased(records, self._erased)
        records = select_records(records, np.flatnonzero(~find_undone_records(records, self._undone_deletions)))
        max_ahead_ms = int(self._settings.worker.max_ahead_seconds * 1000)
        batch, _ = validate_records(records, self._decoder.decode(records), self._plan, max_ahead_ms=max_ahead_ms)
        if len(rows := np.flatnonzero((batch.kind == EVENT) & ~self._find_refused(records, batch))):
            events = events_to_arrow(self._table, batch.events, rows, reference.schema_of(self._table.name))
            events = with_sender_columns(
                events.append_column(OFFSET, [batch.offset[rows]]), records, batch.offset[rows]
            )
            reference.add_records(self._table.name, events, records.partition)
            self._changes += len(rows)
        for offset, mark in read_deletion_marks(records).items():
            if mark.statement not in self._undone_deletions:
                self._changes += 1
                if not mark.hashed_columns:  # for these, the auditor turns to the stored rows
                    reference.delete_events(self._table, records.partition, mark.events, offset)


def _has_records(log: Log, topic_id: str | None, next_offsets: Mapping[int, int]) -> bool:
    """Return whether a log can be the one that was read up to some offsets."""
    ends = dict(enumerate(log.end_offsets))
    is_long_enough = all(offset <= ends.get(partition, 0) for partition, offset in next_offsets.items())
    return is_long_enough and topic_id in (None, "", log.topic_id)
