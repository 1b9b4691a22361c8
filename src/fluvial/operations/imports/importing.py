"""Runs ``fluvial import`` and its dry run: it connects to the servers, and rejects events that workers would refuse.

`fluvial.producers.files` reads the files and encodes their events. This module adds what depends on the deployment: the table's
schema, pseudonyms, the workers' validation, the horizon, and the check for conflicts. An `ImportPlan` says which columns of the
files give which fields.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.sql_types import RECORD_TIME
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import Column, EventColumns, RecordColumns, Spans
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.connection import accepts_connections
from fluvial.base.transport.outgoing import Headers
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.base.transport.row_headers import ALL_NULLS, REPLACE_HEADER, UNSTATED_HEADER
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.errors import FluvialError
from fluvial.operations.imports.conflicts import ConflictCheck
from fluvial.operations.imports.horizon_check import HorizonCheck, may_have_horizon
from fluvial.producers.convert.named_fields import METRIC, SENSOR_ID, VALUE, RowBuilder
from fluvial.producers.convert.privacy import check_private_fields, dry_run_keys, topic_privacy_rules
from fluvial.producers.event_topics import EventTopic, event_fields
from fluvial.producers.files.checks import DataCheck, check_beginnings, check_ordered_files
from fluvial.producers.files.conflicts import SharedTimes
from fluvial.producers.files.event_notes import EventNotes
from fluvial.producers.files.event_order import EventSorter
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.formats import FileOptions
from fluvial.producers.files.import_plan import ImportPlan, ImportRequest, plan_import
from fluvial.producers.files.importing import (
    FileProgress,
    FileSummary,
    ImportedSeries,
    Importer,
    SeriesCounter,
    dry_run_file,
)
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.rejections import RejectedFile
from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.producers.kafka_clock import broker_clock, clock_from, read_newest_timestamp
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.views.deployment.current_horizons import read_current_horizons
from fluvial.stream_apps.views.messages.write_headers import build_write_headers
from fluvial.stream_apps.worker.validation import AHEAD_OF_TIME, validate_records

# For the events of a dry run, which are not published.
NO_SCHEMA_ID = 0


class ImportCheck:
    """Checks the events of an import into one topic with the worker's own rules."""

    def __init__(self, plan: TopicPlan, *, max_ahead_ms: int, clock_ms: Callable[[], int]) -> None:
        """``clock_ms`` is the clock with which Kafka will timestamp the records."""
        self._plan = plan
        self._max_ahead_ms = max_ahead_ms
        self._clock_ms = clock_ms

    def rejections(self, keys: Spans, values: Spans, columns: Mapping[str, Column]) -> Sequence[tuple[int, str]]:
        """Return the rows that the worker would reject, with the reasons."""
        n = len(keys)
        if not n:
            return []
        offset = np.arange(n)
        now = np.full(n, self._clock_ms())
        records = RecordColumns(self._plan.topic, 0, offset, now, keys, values, np.zeros(n, np.int64), n)
        events = EventColumns({**columns, RECORD_TIME: longs(now)}, np.ones(n, np.bool_), ())
        _, errors = validate_records(records, events, self._plan, max_ahead_ms=self._max_ahead_ms)
        ahead = f"{self._plan.event_time}: more than {self._max_ahead_ms / 1000:g} s ahead of Kafka's clock"
        return [(e.row, ahead if e.error_type == AHEAD_OF_TIME else e.message) for e in errors]


@dataclass(frozen=True, slots=True)
class ImportSummary:
    """The result of an import, in which every event is acknowledged, or of a dry run.

    ``pseudonyms`` are the fields that are replaced. ``series`` is only known after a dry run. ``notes`` are about lines that
    share an identity, damaged texts and expired events. ``conflicts`` are the published events that the table is known to refuse.
    """

    files: Sequence[FileSummary]
    seconds: float
    pseudonyms: Sequence[str]
    series: Sequence[ImportedSeries] = ()
    notes: Sequence[str] = ()
    conflicts: int = 0

    @property
    def events(self) -> int:
        """The number of published events."""
        return sum(f.events for f in self.files)

    @property
    def rejected(self) -> int:
        """The number of lines and measures that are left out. The damaged end of a file is one line."""
        return sum(f.rejected + f.dropped for f in self.files)


def import_plan(into: EventTopic, request: ImportRequest, sources: Sequence[SourceFile]) -> ImportPlan:
    """Validate a request against the topic's event and the files, and return how columns become fields."""
    plan = plan_import(request, event_fields(into.schema), into.key, into.not_empty, sources)
    table = TableRules.of(into.schema)
    return plan.with_labels(into.labels) if table is None else replace(plan, table=table)


def adapt_file_options(options: FileOptions, into: EventTopic, request: ImportRequest) -> FileOptions:
    """Return the options of an import with what the readers need to know about its table."""
    fields = event_fields(into.schema)
    texts = [field.name for field in fields if field.sql_type and (field.kind == "text" or field.sql_type.labels)]
    text_columns = tuple(request.columns.get(name, name) for name in texts)
    return replace(options, point_rows=_choose_point_rows(into, request), text_columns=text_columns)


def _choose_point_rows(into: EventTopic, request: ImportRequest) -> RowBuilder | None:
    """Return the rows that line protocol gives for a table, or None if the table or the options are for sensor readings."""
    table, fields = TableRules.of(into.schema), event_fields(into.schema)
    sources = {*request.columns.values(), *request.melt, *(field.name for field in fields)}
    if table is None or {SENSOR_ID, VALUE} <= sources or METRIC in request.columns.values():
        return None
    return RowBuilder(fields, table, into.key, into.event_time, into.identity)


def rejected_path(file: InputFile, directory: Path | None) -> Path:
    """Return the file for rejected lines: next to the file, its folder or its archive, or else in the current directory.

    That of standard input is always a new one, because an earlier one may be the only copy of other lines.
    """
    argument = file.argument if file.argument.name not in ("", "..") else file.argument.resolve()
    argument = Path("stdin") if file.is_piped else argument
    if directory is None:
        directory = argument.parent if os.access(argument.parent, os.W_OK) else Path()
    name = argument.name if file.alone else f"{argument.name}.{file.member.replace('/', '.')}"
    path = directory / f"{name}.rejected.ndjson"
    number = 1
    while file.is_piped and path.exists():
        number += 1
        path = directory / f"{name}-{number}.rejected.ndjson"
    return path


async def import_files(
    settings: Settings,
    catalog: Catalog,
    into: EventTopic,
    plan: ImportPlan,
    sources: Sequence[SourceFile],
    *,
    rejected_directory: Path | None = None,
    report: Callable[[FileProgress], None] = lambda _: None,
    protect: Callable[[], str] = str,
) -> ImportSummary:
    """Publish the files' events, sorted by event time if the files are not in order.

    ``protect`` precedes the first event, and returns the id by which an undo finds the events, if any.

    Raises:
        ImportFileError: the data show that the mapping is wrong. Nothing has been published.
        ProvisioningError, SchemaError: the topic or its schema is missing.
        PublishError: an event was not acknowledged.
        SettingsError: a private field does not exist, or the pseudonym keys are not private, or not the deployment's.
    """
    rejected_paths = [rejected_path(s.file, rejected_directory) for s in sources]
    for path, count in Counter(rejected_paths).items():
        if count > 1:
            raise ImportFileError(
                f"two files would keep their rejected lines in {path}",
                hint="import the files separately, or their folder",
            )
    check_beginnings(sources, plan)
    event_notes = EventNotes(plan, into.identity)
    check_private_fields(settings.gateway, catalog, into.topic)
    await asyncio.to_thread(claim_pseudonym_keys, settings, [into.topic])
    privacy = topic_privacy_rules(settings.gateway, into.topic, into.schema, settings.gateway.pseudonyms)
    partition_counts(settings.kafka, {into.topic})  # fails if the topic is missing
    with open_registry(settings.registry) as registry:
        encoder = Encoder(into.schema, into.schema_id(registry))
    conflict_check = ConflictCheck(settings, catalog, into.topic, replaces=plan.replaces)
    # The order decides between the versions of a row, so no record may be stored after a lost one.
    async with open_publisher(settings.kafka, gapless=True) as publisher:
        worker_check = None
        if into.declared:
            clock = await broker_clock(publisher, into.topic)
            worker_check = build_worker_check(settings, catalog, into.topic, clock)
        horizon_check = await asyncio.to_thread(build_horizon_check, settings, catalog, into.topic, worker_check)
        started = settings.clients.clock()
        preparation = EventEncoder(plan, encoder, privacy=privacy, check=horizon_check or worker_check)
        in_order = await asyncio.to_thread(check_ordered_files, sources, plan, into.event_time)
        publisher.shared_headers = build_write_headers(await asyncio.to_thread(protect))
        publisher.shared_headers += [(REPLACE_HEADER, b"1")] if plan.replaces else _describe_parts(plan, sources)
        with _sorting(into, in_order) as order, conflict_check:
            check = DataCheck(sources, plan) if in_order is None else None
            importer = Importer(
                publisher,
                into.topic,
                preparation,
                order=order,
                check=check,
                observe=conflict_check.add,
                notes=event_notes,
            )
            files = [
                await importer.import_file(source, RejectedFile(path), report)
                for source, path in zip(sources, rejected_paths, strict=True)
            ]
            shared = await asyncio.to_thread(check.finish) if check else in_order
            await importer.publish_sorted()
            conflicts, conflict_notes = await asyncio.to_thread(conflict_check.finish)
    notes = [*(shared.notes if shared else ()), *event_notes.finish()]
    notes += await asyncio.to_thread(horizon_check.list_notes) if horizon_check else []
    if any(table.topic == into.topic and not table.ignores_conflicts for table in catalog.tables.values()):
        conflicts = conflicts or event_notes.conflicts
    seconds = settings.clients.clock() - started
    return ImportSummary(files, seconds, privacy.pseudonyms, notes=[*notes, *conflict_notes], conflicts=conflicts)


def _describe_parts(plan: ImportPlan, sources: Sequence[SourceFile]) -> Headers:
    """Return the header by which a line of line protocol keeps the other columns of its row, wherever these are in a file.

    With a check of several columns, the lines must be whole rows, because it can only be evaluated for those.
    """
    has_parts = all(source.has_parts for source in sources)
    if plan.table is None or not has_parts or any(len(check.columns) > 1 for check in plan.table.checks):
        return []
    return [(UNSTATED_HEADER, ALL_NULLS.encode())]


async def dry_run(
    settings: Settings,
    catalog: Catalog,
    into: EventTopic,
    plan: ImportPlan,
    sources: Sequence[SourceFile],
    *,
    report: Callable[[FileProgress], None] = lambda _: None,
) -> ImportSummary:
    """Read all files and return what an import would do. Kafka's clock is used if it answers.

    Raises:
        SettingsError: a private field does not exist, or the pseudonym keys cannot be used.
    """
    check_private_fields(settings.gateway, catalog, into.topic)
    privacy = topic_privacy_rules(settings.gateway, into.topic, into.schema, settings.gateway.pseudonyms, dry_run_keys)
    worker_check = None
    if into.declared:
        clock = await asyncio.to_thread(_dry_run_clock, settings.kafka, into.topic)
        worker_check = build_worker_check(settings, catalog, into.topic, clock)
    horizon_check = await asyncio.to_thread(build_horizon_check, settings, catalog, into.topic, worker_check)
    started = settings.clients.clock()
    encoder = Encoder(into.schema, NO_SCHEMA_ID)
    preparation = EventEncoder(plan, encoder, privacy=privacy, check=horizon_check or worker_check)
    check_beginnings(sources, plan)
    event_notes = EventNotes(plan, into.identity)
    in_order = check_ordered_files(sources, plan, into.event_time)
    series = SeriesCounter(into.key, into.event_time)
    check = DataCheck(sources, plan) if in_order is None else None
    has_series = plan.table is None or catalog.event_topics[into.topic].key is not None
    files = [
        dry_run_file(source, preparation, report, series if has_series else None, check, event_notes)
        for source in sources
    ]
    shared = check.finish() if check else in_order
    notes = [*(shared.notes if shared else ()), *event_notes.finish()]
    notes += await asyncio.to_thread(horizon_check.list_notes) if horizon_check else []
    return ImportSummary(files, settings.clients.clock() - started, privacy.pseudonyms, series.result(), notes)


def _sorting(into: EventTopic, in_order: SharedTimes | None) -> AbstractContextManager[EventSorter | None]:
    return EventSorter(into.event_time) if in_order is None else nullcontext()


def _dry_run_clock(kafka: KafkaSettings, topic: str) -> Callable[[], int]:
    """Return Kafka's clock, or that of this machine if Kafka does not answer. Blocking."""
    with suppress(FluvialError):
        if accepts_connections(kafka):
            return clock_from(read_newest_timestamp(kafka, partition_counts(kafka, {topic})))
    return clock_from(0)


def build_horizon_check(
    settings: Settings, catalog: Catalog, topic: str, worker_check: ImportCheck | None
) -> HorizonCheck | None:
    """Return the check for expired events; None if no events of the topic expire, or in a dry run without Kafka. Blocking."""
    table = next((table for table in catalog.tables.values() if table.topic == topic), None)
    if table is None or not accepts_connections(settings.kafka) or not may_have_horizon(settings, table):
        return None
    return HorizonCheck(
        catalog, table, worker_check, lambda: read_current_horizons(settings, table), settings.clients.now_ms
    )


def build_worker_check(
    settings: Settings, catalog: Catalog, topic: str, clock_ms: Callable[[], int]
) -> ImportCheck | None:
    """Return the check of a topic, or None if it has no table."""
    if (plan := catalog.plans().get(topic)) is None:
        return None
    return ImportCheck(plan, max_ahead_ms=int(settings.worker.max_ahead_seconds * 1000), clock_ms=clock_ms)
