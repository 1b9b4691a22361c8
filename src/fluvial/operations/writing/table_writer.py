"""Runs the ``INSERT`` and ``DELETE`` statements of `fluvial sql`, by publishing records to the topic of the table.

The rows of a statement are checked like those of an import, and only published if all are valid. They are then compared with the
rows that the table had before, to tell the user which ones it ignores or refuses. A ``DELETE`` of events writes marks instead.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, replace
from functools import cache
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.base.diagnostics.counts import count_of
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.records import Mask
from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.publisher import Publisher, open_publisher
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
from fluvial.errors import FluvialError, PublishError
from fluvial.operations.erase.deletion import EventDeletion
from fluvial.operations.imports.conflicts import predict_effects
from fluvial.operations.imports.horizon_check import HorizonCheck, can_expire
from fluvial.operations.imports.importing import build_worker_check
from fluvial.operations.imports.prior_rows import PriorRows
from fluvial.operations.writing.rows import compute_inserted_rows, find_deleted_events, find_deletions
from fluvial.operations.writing.scripts import Delete, Insert
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, check_private_fields, topic_privacy_rules
from fluvial.producers.event_topics import EventTopic, event_fields, event_topic
from fluvial.producers.files.events import EncodedEvents, EventEncoder, WorkerCheck
from fluvial.producers.files.import_plan import plan_table_rows
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.source_files import Chunk
from fluvial.producers.kafka_clock import event_clock
from fluvial.serving.sql import Database, Options, StatementError
from fluvial.serving.sql.views.tables import DeletableEventsSource
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.other_groups import list_unmarked_groups
from fluvial.stream_apps.views.deployment.table_reader import StoredTableReader
from fluvial.stream_apps.views.messages.sender_headers import build_reset_headers
from fluvial.stream_apps.views.messages.write_headers import build_write_headers
from fluvial.stream_apps.views.tables.completeness import TableLacks
from fluvial.stream_apps.views.tables.sender_columns import RESETS_VERSION
from fluvial.stream_apps.views.tables.stored import StoredTable

CHUNK_ROWS = 65_536
SHOWN_REASONS = 3


@dataclass(frozen=True, slots=True)
class _Destination:
    """What is needed to encode and check the rows of one table."""

    topic: EventTopic
    encoder: Encoder
    privacy: PrivacyRules
    check: WorkerCheck | None
    decoder: Decoder
    open_reader: Callable[[], StoredTableReader]


@dataclass(frozen=True, slots=True)
class WriteResult:
    """How many rows of a statement change the table, and what happens to the others."""

    rows: int
    warnings: tuple[str, ...] = ()


class TableWriter:
    """Runs inserts and deletes. It connects to Kafka at the first one, and stays connected until it is closed. Blocking.

    ``confirm_deletion`` gets a table's name, how many of its events are about to be deleted, and the id of the marks. It raises
    to keep them. ``protect`` precedes the records of any other statement, and returns the id by which an undo finds them, if any.
    """

    def __init__(
        self,
        settings: Settings,
        catalog: Catalog,
        open_database: Callable[[], Database],
        confirm_deletion: Callable[[str, int, str], None],
        protect: Callable[[Insert | Delete], str],
    ) -> None:
        self._protect = protect
        self._confirm_deletion = confirm_deletion
        self._settings = settings
        self._catalog = catalog
        self._open_database = open_database
        self._readers = ExitStack()
        self._destinations: dict[str, _Destination] = {}
        self._runner = asyncio.Runner()
        self._connections = AsyncExitStack()
        self._publisher: Publisher | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._readers.close()
        with self._runner:
            self._runner.run(self._connections.aclose())

    def write(self, statement: Insert | Delete, options: Options) -> WriteResult:
        """Run a statement, and return when Kafka has acknowledged all of its rows.

        Raises:
            StatementError: it is invalid, or one of its rows is. Nothing has been written.
            PublishError: a row was not acknowledged.
            FluvialError: its query fails, or the table's topic or schema is missing.
        """
        if isinstance(statement, Delete) and not statement.table.primary_key:
            return self._delete_events(statement, options)
        topic = statement.table.topic
        if topic not in self._destinations:
            self._destinations[topic] = self._describe(statement.table)
        destination = self._destinations[topic]
        if isinstance(statement, Insert):
            fields = {field.name: field for field in event_fields(destination.topic.schema)}
            rows = compute_inserted_rows(statement, fields, self._open_database, options, self._settings.sql.memory_mb)
        else:
            rows = find_deletions(statement, self._open_database(), options, self._settings.clients.now_ms())
            destination = replace(destination, privacy=NO_PRIVACY_RULES)  # a stored key is a pseudonym already
        may_be_late = isinstance(statement, Insert) and can_expire(statement.table)
        prior_rows = PriorRows(destination.open_reader) if may_be_late or _may_ignore_rows(statement) else None
        horizon_check = None
        if may_be_late and prior_rows is not None and prior_rows.may_have_horizon:
            read_horizons = prior_rows.read_present_horizons
            horizon_check = HorizonCheck(
                self._catalog, statement.table, destination.check, read_horizons, self._settings.clients.now_ms
            )
            destination = replace(destination, check=horizon_check)
        batches = _encode(rows, destination)
        _refuse_invalid([line for batch in batches for line in batch.rejected], len(rows))
        if not batches:
            return WriteResult(0)
        self._runner.run(self._publish(topic, batches, _find_resets(statement, rows), self._protect(statement)))
        result = _predict_result(statement, prior_rows, batches, destination.decoder)
        if horizon_check is None:
            return result
        return WriteResult(result.rows, (*result.warnings, *horizon_check.list_notes()))

    def _delete_events(self, delete: Delete, options: Options) -> WriteResult:
        source = DeletableEventsSource(self._settings, self._catalog, delete.table.name)
        deletion = EventDeletion(self._settings, self._catalog, delete.table.name)

        def select_events(partitions: list[StoredTable], lacks: TableLacks) -> pa.Table:
            source.content = partitions, lacks
            events = find_deleted_events(delete, source, self._open_database(), options)
            if len(events):
                self._confirm_deletion(delete.table.name, len(events), deletion.statement)
            return events

        group_warnings = [
            f"the worker group {group} keeps these events until you repeat the statement with its settings"
            for group in list_unmarked_groups(self._settings, delete.table.topic)
        ]
        with source.keep_files():
            result = deletion.run(select_events)
        return WriteResult(result.rows, (*result.warnings, *group_warnings))

    def _describe(self, table: SqlTable) -> _Destination:
        name = table.topic
        settings = self._settings
        topic = event_topic(self._catalog, name)
        check_private_fields(settings.gateway, self._catalog)
        claim_pseudonym_keys(settings, [name])
        privacy = topic_privacy_rules(settings.gateway, name, topic.schema, settings.gateway.pseudonyms)
        clock_ms = event_clock(settings.kafka, partition_counts(settings.kafka, {name}))
        with open_registry(settings.registry) as registry:
            schema_id = topic.schema_id(registry)
        return _Destination(
            topic,
            Encoder(topic.schema, schema_id),
            privacy,
            build_worker_check(settings, self._catalog, name, clock_ms),
            Decoder(topic.schema, StaticSchemas({schema_id: topic.schema})),
            cache(lambda: self._readers.enter_context(StoredTableReader(settings, self._catalog, table.name))),
        )

    async def _publish(self, topic: str, batches: Sequence[EncodedEvents], is_reset: Mask, write_id: str) -> None:
        if self._publisher is None or self._publisher.fatal is not None:
            await self._connections.aclose()
            # The order of a key's rows decides which one stays.
            self._publisher = await self._connections.enter_async_context(
                open_publisher(self._settings.kafka, gapless=True)
            )
        self._publisher.shared_headers = build_write_headers(write_id)
        try:
            for first, batch in zip(range(0, len(is_reset), CHUNK_ROWS), batches, strict=True):
                headers = build_reset_headers(is_reset[first : first + CHUNK_ROWS])
                await self._publisher.publish(topic, batch.keys, batch.values, headers=headers)
            await self._publisher.flush()
        except PublishError as error:
            hint = "some rows may have been written; repeat the statement if the table has a primary key or an identity"
            raise PublishError(error.message, hint=hint) from None


def _find_resets(statement: Insert | Delete, rows: pa.Table) -> Mask:
    """Return which rows of a statement reset the version of their key: the deletions of rows with a version in the future."""
    if isinstance(statement, Insert):
        return np.zeros(len(rows), np.bool_)
    is_reset: Mask = rows[RESETS_VERSION].to_numpy()
    return is_reset


def _predict_result(
    statement: Insert | Delete, prior_rows: PriorRows | None, batches: Sequence[EncodedEvents], decoder: Decoder
) -> WriteResult:
    """Return how many of the published rows change the table, and raise a `StatementError` if it refuses any.

    Writing must work without access to the stored table, so then there is only a warning.
    """
    total = sum(map(len, batches))
    name = statement.table.name
    if prior_rows is None or not _may_ignore_rows(statement):
        return WriteResult(total)
    try:
        ignored_rows, conflicts = predict_effects(
            prior_rows.read_partitions(), [(one.keys, one.values) for one in batches], decoder
        )
    except FluvialError as error:
        return WriteResult(total, (f"cannot check whether {name} ignores any of the rows: {error.message}",))
    if conflicts:
        number, reason = next(iter(conflicts.items()))
        others = ", and has the others" if len(conflicts) < total else ""
        raise StatementError(
            f"{name} refuses {len(conflicts):,} of {total:,} rows{others}; row {number}: {reason}",
            hint=f"the refused rows are dead letters: `fluvial dead-letters list {name}`",
        )
    if not ignored_rows:
        return WriteResult(total)
    examples = ", ".join(f"row {number}" for number in ignored_rows[:SHOWN_REASONS])
    if len(ignored_rows) > SHOWN_REASONS:
        examples += ", …"
    warning = f"{count_of(len(ignored_rows), 'row')} ignored by {name} ({examples}): {_explain_ignored_rows(statement)}"
    return WriteResult(total - len(ignored_rows), (warning,))


def _encode(rows: pa.Table, destination: _Destination) -> list[EncodedEvents]:
    topic = destination.topic
    plan = plan_table_rows(topic)
    encoder = EventEncoder(plan, destination.encoder, privacy=destination.privacy, check=destination.check)
    return [encoder.encode(_as_chunk(rows, first)) for first in range(0, len(rows), CHUNK_ROWS)]


def _as_chunk(rows: pa.Table, first: int) -> Chunk:
    part = rows.slice(first, CHUNK_ROWS)
    columns = {name: part[name].combine_chunks() for name in part.column_names}
    row_numbers = np.arange(len(part)) + first + 1
    return Chunk(columns, (), row_numbers, (), lambda _: "", len(part), position=0)


def _refuse_invalid(rejected: Sequence[RejectedLine], total: int) -> None:
    if not rejected:
        return
    reasons = "; ".join(f"row {line.line}: {line.kind or line.reason}" for line in rejected[:SHOWN_REASONS])
    count = f"{len(rejected):,} of {total:,} rows are invalid: " if len(rejected) > 1 else ""
    raise StatementError(count + reasons, hint="correct or remove such rows; the statement has written nothing")


def _may_ignore_rows(statement: Insert | Delete) -> bool:
    """Return whether the effect of a statement depends on the stored rows."""
    table = statement.table
    return isinstance(statement, Delete) or bool(
        table.identity or table.version or table.deleted or table.has_expiring_rows
    )


def _explain_ignored_rows(statement: Insert | Delete) -> str:
    """Return why a table ignores rows of a statement."""
    table = statement.table
    if isinstance(statement, Delete):
        return (
            "the row has changed meanwhile, or its producer has written it to another partition than its key has; "
            "repeat the statement, or run `fluvial audit`"
        )
    if not table.primary_key:
        return f"an earlier event has the same identity ({', '.join(table.identity_columns)})"
    reasons = []
    if table.version:
        reasons.append(f"a stored or deleted row of that key has a greater version ({', '.join(table.version)})")
    if table.deleted:
        reasons.append(f"{table.deleted} is true and there is no row to delete")
    if table.retention_ms:
        reasons.append("the row of that key has expired")
    return ", or ".join(reasons)
