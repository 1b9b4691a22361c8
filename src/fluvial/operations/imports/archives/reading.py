"""Reads an archived topic as the records to publish to a table. It needs the registry, but not Kafka.

`fluvial import` reads the archive twice. The first pass verifies the files, and collects the marks of deletions and erasures. The
second leaves out the records that these remove, converts the others to the table's schema, and merges the partitions by time.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_types import TOMBSTONE
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.columns import longs, take_or_null, values_of
from fluvial.base.formats.columnar.records import Column, Mask, RecordColumns, take_columns
from fluvial.base.transport.erased import select_records
from fluvial.base.transport.row_headers import read_row_headers
from fluvial.operations.imports.archives.conversion import ConvertedRecords, RecordConverter
from fluvial.operations.imports.archives.finding import ArchivedTopic
from fluvial.operations.imports.archives.ordering import TimedRecords, merge_partitions
from fluvial.operations.imports.archives.removals import Removals, TopicHistory
from fluvial.operations.imports.archives.schemas import ArchivedSchemas
from fluvial.producers.files.events import MAX_EVENT_BYTES, WorkerCheck
from fluvial.producers.files.rejections import RejectedLine
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema


@dataclass(frozen=True, slots=True)
class ImportTarget:
    """The table of an import, the id of its schema, and the rules by which its workers refuse events."""

    table: SqlTable
    schema_id: int
    max_ahead_ms: int
    check: WorkerCheck | None = None


@dataclass(slots=True)
class ArchiveSurvey:
    """How many records of an archive fit the table, how many do not, and why the first of these does not.

    ``newest_ms`` is the greatest timestamp of a record.
    """

    valid: int = 0
    invalid: int = 0
    first_problem: str = ""
    newest_ms: int = 0


class ArchiveReader:
    """Reads the archive twice: call `survey`, and then `read`. Blocking.

    Attributes:
        removed: the records that `read` has left out, because they were deleted, erased or sent again.
        read_offsets: how many offsets the two passes have read, for a report of the progress.
    """

    def __init__(
        self, archive: ArchivedTopic, history: TopicHistory, destination: ImportTarget, registry: SchemaSource
    ) -> None:
        table = destination.table
        schema = table_schema(table)
        rules = TableRules.of(schema)
        assert rules is not None
        self._archive = archive
        self._destination = destination
        self._rules = rules
        self._encoder = Encoder(schema, destination.schema_id)
        self.schemas = ArchivedSchemas(registry, archive.topic, table)
        self.removals = Removals(table, history)
        self._converter = RecordConverter(table, self.schemas, history.edits)
        self.removed = 0
        self.read_offsets = 0

    def survey(self, report: Callable[[], None] = lambda: None) -> ArchiveSurvey:
        """Verify all files and find their marks, so that a fault stops the import before it publishes anything.

        Raises:
            ArchiveError: a file is damaged, or its records would mean something else in the table.
        """
        survey = ArchiveSurvey()
        for partition in self._archive.ranges:
            for records in self._read_records(partition):
                self.removals.learn(records)
                survey.newest_ms = max(survey.newest_ms, int(records.timestamp.max()))
                for converted in self._converter.convert(records):
                    survey.valid += len(converted.records)
                    survey.invalid += len(converted.rejections)
                    if converted.rejections and not survey.first_problem:
                        first = self._describe(partition, converted.rejections)[0]
                        survey.first_problem = f"{first.raw}: {first.reason}"
                report()
        return survey

    def read(self, reject: Callable[[Sequence[RejectedLine]], None]) -> Iterator[TimedRecords]:
        """Yield the records to publish, in their order. The line of a rejected record is its offset."""
        return merge_partitions(self._read_partition(partition, reject) for partition in self._archive.ranges)

    def _read_records(self, partition: int) -> Iterator[RecordColumns]:
        for records in self._archive.read(partition):
            self.read_offsets += records.next_offset - int(records.offset[0])
            yield records

    def _read_partition(
        self, partition: int, reject: Callable[[Sequence[RejectedLine]], None]
    ) -> Iterator[TimedRecords]:
        for records in self._read_records(partition):
            is_removed = self.removals.find_superseded(records)
            erased_offsets = set(records.offset[self.removals.find_erased_offsets(records)].tolist())
            self.removed += int(is_removed.sum())
            for converted in self._converter.convert(select_records(records, np.flatnonzero(~is_removed))):
                remaining = self._without_removed(converted)
                encoded = self._encode(remaining)
                refusals = self._find_refused(remaining, encoded)
                offsets = remaining.records.offset
                rejections = {**remaining.rejections, **{int(offsets[row]): why for row, why in refusals.items()}}
                reject(
                    self._describe(partition, {at: why for at, why in rejections.items() if at not in erased_offsets})
                )
                yield encoded.take(np.delete(np.arange(len(encoded)), list(refusals)))

    def _without_removed(self, converted: ConvertedRecords) -> ConvertedRecords:
        records, columns = converted.records, converted.columns
        table = self._destination.table
        identifying_names = {*table.primary_key, *table.version}
        is_removed = self.removals.find_erased_offsets(records) | self.removals.find_deleted(records, columns)
        has_erased_key = np.zeros(len(records), np.bool_)
        has_erased_value = np.zeros(len(records), np.bool_)
        for name, has_id in self.removals.find_erased(records, columns):
            is_removed |= has_id
            if table.primary_key and name not in identifying_names:
                has_erased_value |= has_id
            else:
                has_erased_key |= has_id
        self.removed += int(is_removed.sum())
        # Leaving a version out would bring back the one before it, which may have another id.
        is_deletion = has_erased_value & ~has_erased_key
        if is_deletion.any():
            columns = self._turn_into_deletions(columns, is_deletion, identifying_names)
        rows = np.flatnonzero(is_deletion | ~is_removed)
        return ConvertedRecords(select_records(records, rows), take_columns(columns, rows), converted.rejections)

    def _turn_into_deletions(
        self, columns: Mapping[str, Column], is_deletion: Mask, identifying_names: Collection[str]
    ) -> dict[str, Column]:
        rows = np.where(is_deletion, -1, np.arange(len(is_deletion)))
        names = {column.name for column in self._destination.table.columns}.difference(identifying_names)
        emptied = {name: take_or_null(columns[name], rows) for name in names}
        return {**columns, **emptied, TOMBSTONE: longs(values_of(columns, TOMBSTONE) | is_deletion)}

    def _encode(self, converted: ConvertedRecords) -> TimedRecords:
        keys = self._rules.record_keys(converted.columns)
        values = self._encoder.encode(converted.columns)
        return TimedRecords(keys, values, converted.records.timestamp, read_row_headers(converted.records))

    def _find_refused(self, converted: ConvertedRecords, encoded: TimedRecords) -> dict[int, str]:
        """Return the rows that Kafka or the workers would refuse, or have refused at the time, with the reasons."""
        check = self._destination.check
        refusals = dict(check.rejections(encoded.keys, encoded.values, converted.columns)) if check else {}
        is_large = encoded.keys.length + encoded.values.length > MAX_EVENT_BYTES
        refusals |= dict.fromkeys(
            np.flatnonzero(is_large).tolist(), f"larger than {MAX_EVENT_BYTES} bytes when encoded"
        )
        if (time := self._rules.time) is not None:
            was_ahead = values_of(converted.columns, time) > encoded.timestamps + self._destination.max_ahead_ms
            refusals |= dict.fromkeys(np.flatnonzero(was_ahead).tolist(), f"{time}: in the future when it arrived")
        return refusals

    def _describe(self, partition: int, rejections: Mapping[int, str]) -> list[RejectedLine]:
        place = f"{self._archive.topic}[{partition}]"
        return [RejectedLine(offset, reason, f"{place}@{offset}") for offset, reason in sorted(rejections.items())]
