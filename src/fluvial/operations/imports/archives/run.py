"""Runs the import of an archive: it reads what the deployment knows about the topic, checks the files, and publishes."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace

from fluvial.base.archive.reader import ArchiveError
from fluvial.base.diagnostics.counts import count_of
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress, no_report
from fluvial.base.formats.avro.sql_types import SQL_TABLE
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.erased import read_deletions, read_erased
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.base.transport.row_headers import drop_unused_headers
from fluvial.deployment.snapshots.listed_erasures import read_listed_erasures
from fluvial.operations.imports.archives.finding import ArchivedTopic
from fluvial.operations.imports.archives.ordering import TimedRecords
from fluvial.operations.imports.archives.reading import ArchiveReader, ArchiveSurvey, ImportTarget
from fluvial.operations.imports.archives.removals import TopicHistory
from fluvial.operations.imports.conflicts import ConflictCheck
from fluvial.operations.imports.horizon_check import HorizonCheck
from fluvial.operations.imports.importing import build_horizon_check, build_worker_check
from fluvial.producers.convert.privacy import fields_of_topic
from fluvial.producers.event_topics import EventTopic
from fluvial.producers.files.rejections import ReasonCounts, RejectedFile, RejectedLine
from fluvial.producers.kafka_clock import event_clock
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.write_headers import build_write_headers

_GUIDE = "docs/backfills.md"


@dataclass(frozen=True, slots=True)
class ArchiveSummary:
    """The result of an import, or of a dry run. ``removed`` records were deleted, erased or sent again."""

    events: int
    removed: int
    reasons: Counter[str]
    seconds: float
    notes: Sequence[str]
    conflicts: int = 0


class ArchiveImport:
    """Imports an archived topic into a SQL table. Blocking.

    Raises:
        ArchiveError: the table cannot get the archived rows. Nothing has been published.
        ProvisioningError, SchemaError: its topic or schema is missing.
        PublishError: a record was not acknowledged.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        into: EventTopic,
        archive: ArchivedTopic,
        report: ReportProgress = no_report,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._into = into
        self._archive = archive
        self._report = report
        self._table = _find_table(catalog, into)
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._shape = self._admin.topic_shapes([archive.topic]).get(archive.topic)
        # Offsets in the deployment's records mean nothing for a topic of another cluster, or for an earlier one.
        self._is_deployed = self._shape is not None and self._shape.id == archive.topic_id

    def run(self, rejected: RejectedFile, protect: Callable[[], str] = str) -> ArchiveSummary:
        """Publish the records, and note those that the table would refuse in a file.

        ``protect`` is called before the first record is published, and returns the id by which an undo finds the records, if any.
        """
        with closing(rejected), ConflictCheck(self._settings, self._catalog, self._into.topic) as check:
            summary = self._import(
                lambda batches: asyncio.run(self._publish(batches, protect(), check)), rejected.write
            )
            conflicts, notes = check.finish()
        return replace(summary, notes=[*summary.notes, *notes], conflicts=conflicts)

    def try_out(self) -> ArchiveSummary:
        """Return the summary that an import would have."""
        return self._import(lambda batches: sum(map(len, batches)), lambda _: None)

    def _import(
        self, publish: Callable[[Iterator[TimedRecords]], int], reject: Callable[[Sequence[RejectedLine]], None]
    ) -> ArchiveSummary:
        self._refuse_repetition()
        self._refuse_new_private_fields()
        started = self._settings.clients.clock()
        history = self._read_history()
        reasons = ReasonCounts()

        def count_and_reject(lines: Sequence[RejectedLine]) -> None:
            reasons.add(lines)
            reject(lines)

        with open_registry(self._settings.registry) as registry:
            destination = self._describe_destination(registry)
            reader = ArchiveReader(self._archive, history, destination, registry)
            survey = reader.survey(lambda: self._show_progress(reader))
            self._require_readable(survey)
            self._require_erased_columns(reader)
            events = publish(self._with_progress(reader, reader.read(count_and_reject)))
        notes = list(self._list_gap_notes(survey))
        notes += self._list_removal_notes(reader, history)
        notes += self._list_schema_notes(reader)
        if isinstance(destination.check, HorizonCheck):
            notes += destination.check.list_notes()
        return ArchiveSummary(events, reader.removed, reasons, self._settings.clients.clock() - started, notes)

    async def _publish(self, batches: Iterator[TimedRecords], statement: str, check: ConflictCheck) -> int:
        count = 0
        # The order of a key's records decides which one stays.
        async with open_publisher(self._settings.kafka, gapless=True) as publisher:
            publisher.shared_headers = build_write_headers(statement)
            while (batch := await asyncio.to_thread(next, batches, None)) is not None:
                await publisher.publish(
                    self._into.topic, batch.keys, batch.values, headers=drop_unused_headers(batch.headers)
                )
                check.add(batch.keys, batch.values)
                count += len(batch)
        return count

    def _with_progress(self, reader: ArchiveReader, batches: Iterator[TimedRecords]) -> Iterator[TimedRecords]:
        for batch in batches:
            self._show_progress(reader)
            yield batch

    def _show_progress(self, reader: ArchiveReader) -> None:
        total = 2 * self._archive.count_offsets()
        activity = "verifying the archive" if 2 * reader.read_offsets <= total else "importing the archive"
        self._report(ProgressUpdate(self._archive.topic, activity, reader.read_offsets, total))

    def _describe_destination(self, registry: Registry) -> ImportTarget:
        settings = self._settings
        topic = self._into.topic
        clock_ms = event_clock(settings.kafka, self._admin.partition_counts({topic}))
        worker_check = build_worker_check(settings, self._catalog, topic, clock_ms)
        check = build_horizon_check(settings, self._catalog, topic, worker_check) or worker_check
        max_ahead_ms = int(1000 * settings.worker.max_ahead_seconds)
        return ImportTarget(self._table, self._into.schema_id(registry), max_ahead_ms, check)

    @property
    def _archived_table_name(self) -> str:
        return self._archive.topic.removeprefix(self._settings.kafka.topic_prefix)

    def _read_history(self) -> TopicHistory:
        erasures = read_listed_erasures(self._settings.kafka)
        if not self._is_deployed:
            return TopicHistory(erasures=erasures)
        erased = read_erased(self._settings.kafka, [self._archive.topic])
        rebuild = read_deployment(self._settings).table_rebuild(self._archived_table_name)
        deletions = [one for one in read_deletions(self._settings.kafka) if one.table == self._archived_table_name]
        return TopicHistory(erased, rebuild.edits, rebuild.undone_deletions, deletions, erasures)

    # --- refusals

    def _refuse_repetition(self) -> None:
        table = self._table
        is_harmless = bool(table.identity) and not table.primary_key
        if is_harmless or not self._is_deployed or self._archive.topic != table.topic:
            return
        consequence = "undo later changes" if table.primary_key else "count twice, because it has no identity"
        raise ArchiveError(
            f"{table.name} has already received the records in {self._archive}, and they would {consequence}",
            hint=f"import that folder into a new table, and INSERT the rows that you need from there: {_GUIDE}",
        )

    def _refuse_new_private_fields(self) -> None:
        """Refuse privacy rules that the archived topic lacks.

        The import applies no rules, because archived values have their pseudonyms already, and would get others.
        """
        gateway = self._settings.gateway
        for name, setting in (("pseudonyms", gateway.pseudonyms), ("dropped_fields", gateway.dropped_fields)):
            fields = set(fields_of_topic(setting, self._into.topic)) - set(
                fields_of_topic(setting, self._archive.topic)
            )
            if fields:
                raise ArchiveError(
                    f"gateway.{name} has {min(fields)} for {self._into.topic}, but not for {self._archive.topic}",
                    hint="archived values are imported unchanged. If they are safe, run this without that setting; "
                    "otherwise import them into another table, and INSERT them from there",
                )

    def _require_readable(self, survey: ArchiveSurvey) -> None:
        """Refuse an archive with no valid records, or a foreign one with more invalid than valid records.

        The deployment's own topic may well have a range of dead letters. In another, they suggest the wrong registry.
        """
        tolerated = survey.valid if not self._is_deployed or not survey.valid else survey.invalid
        if survey.invalid <= tolerated:
            return
        raise ArchiveError(
            f"{survey.invalid:,} of the {survey.valid + survey.invalid:,} records in {self._archive} do not fit "
            f"{self._table.name}, such as {survey.first_problem}",
            hint="compare the table's columns with the archived ones. "
            f"The registry must also have the archived schemas under their original ids: {_GUIDE}",
        )

    def _require_erased_columns(self, reader: ArchiveReader) -> None:
        if names := reader.removals.unusable_erasures & reader.schemas.dropped_columns:
            raise ArchiveError(
                f"ids were erased by {min(names)}, which {self._table.name} lacks, so their rows in {self._archive} would return",
                hint="import the archive into a table with that column, and INSERT its rows into this one",
            )

    # --- notes

    def _list_gap_notes(self, survey: ArchiveSurvey) -> Iterator[str]:
        missing = list(self._archive.list_missing_offsets())
        if self._is_deployed and self._shape is not None:
            places = partitions_of({self._archive.topic: self._shape.partitions})
            absent_places = [place for place in places if place[1] not in self._archive.ranges]
            first_records = self._admin.first_since(dict.fromkeys(absent_places, 0)) if absent_places else {}
            # A partition that was still empty has no files either.
            for (topic, partition), (_, first_ms) in sorted(first_records.items()):
                if first_ms < survey.newest_ms:
                    missing.append(f"{topic}[{partition}]")
        if missing:
            yield f"the archive lacks {', '.join(missing)}, so rows may be missing or outdated"

    def _list_removal_notes(self, reader: ArchiveReader, history: TopicHistory) -> Iterator[str]:
        removals = reader.removals
        settled = {*history.undone_statements, *removals.applied_statements}
        unapplied = [deletion for deletion in history.deletions if deletion.statement not in settled]
        for deletion in unapplied:
            yield (
                f"the DELETE of {count_of(deletion.events, 'event')} at {iso_from_ms(deletion.time_ms)} does not "
                "apply to this import; repeat it unless you want them back"
            )
        if others := removals.unusable_statements - {deletion.statement for deletion in unapplied}:
            yield f"the events of {count_of(len(others), 'DELETE statement')} could not be identified; delete them again"

    def _list_schema_notes(self, reader: ArchiveReader) -> Iterator[str]:
        if dropped := sorted(reader.schemas.dropped_columns):
            yield f"{self._table.name} has no column for {', '.join(dropped)}; for a renamed one, set renamed_from"
        if not self._is_deployed:
            yield (
                f"the archived topic {self._archive.topic} is not in this cluster. Its schemas were taken from this "
                "registry by their ids, and erasures in its own cluster after the archive's end are unknown"
            )


def _find_table(catalog: Catalog, into: EventTopic) -> SqlTable:
    if SQL_TABLE not in into.schema:
        raise ArchiveError(
            f"{into.topic} is not declared by CREATE TABLE, so it cannot import an archive",
            hint="declare a table with the columns of its events, and import the archive into that",
        )
    table = next(table for table in catalog.tables.values() if table.topic == into.topic)
    if table.source is not None:
        raise ArchiveError(
            f"{table.name} is a copy of the external topic {table.source.topic}, so it cannot import an archive",
            hint="import it into a table without the option external",
        )
    return table
