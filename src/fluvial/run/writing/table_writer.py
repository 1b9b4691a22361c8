"""Checks the rows of a statement like those of an import, and publishes them if all are valid."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC
from typing import Self

import numpy as np
import pyarrow as pa

from fluvial.errors import PublishError
from fluvial.formats.avro.encoder import Encoder
from fluvial.formats.avro.registry import Registry
from fluvial.formats.avro.tables import TableRules
from fluvial.plan.graph import Catalog
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, check_private_fields, topic_privacy_rules
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.event_topics import EventTopic, event_fields, event_topic
from fluvial.producers.files.events import EncodedEvents, EventEncoder
from fluvial.producers.files.import_plan import ImportPlan
from fluvial.producers.files.rejections import RejectedLine
from fluvial.producers.files.source_files import Chunk
from fluvial.producers.ticks import event_clock
from fluvial.run.importing import build_worker_check
from fluvial.run.writing.rows import compute_inserted_rows, find_deletions
from fluvial.run.writing.scripts import Delete, Insert
from fluvial.serving.sql import Database, Options, StatementError
from fluvial.settings import Settings
from fluvial.stream_apps.import_check import ImportCheck
from fluvial.transport.admin import partition_counts
from fluvial.transport.publisher import Publisher

CHUNK_ROWS = 65_536
SHOWN_REASONS = 3


@dataclass(frozen=True, slots=True)
class _Destination:
    """What is needed to encode and check the rows of one table."""

    topic: EventTopic
    encoder: Encoder
    privacy: PrivacyRules
    check: ImportCheck | None


class TableWriter:
    """Runs inserts and deletes. It connects to Kafka at the first one, and stays connected until it is closed. Blocking."""

    def __init__(self, settings: Settings, catalog: Catalog, database: Database) -> None:
        self._settings = settings
        self._catalog = catalog
        self._database = database
        self._destinations: dict[str, _Destination] = {}
        self._runner = asyncio.Runner()
        self._connections = AsyncExitStack()
        self._publisher: Publisher | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._runner:
            self._runner.run(self._connections.aclose())

    def write(self, statement: Insert | Delete, options: Options) -> int:
        """Run a statement, and return its number of rows when Kafka has acknowledged all of them.

        Raises:
            StatementError: it is invalid, or one of its rows is. Nothing has been written.
            PublishError: a row was not acknowledged.
            FluvialError: see `Database.stream`; or the table's topic or schema is missing.
        """
        topic = statement.table.topic
        if topic not in self._destinations:
            self._destinations[topic] = self._describe(topic)
        destination = self._destinations[topic]
        if isinstance(statement, Insert):
            fields = {field.name: field for field in event_fields(destination.topic.schema)}
            rows = compute_inserted_rows(statement, fields, self._database, options)
            batches = _encode(rows, destination, destination.privacy)
        else:
            rows = find_deletions(statement, self._database, options)
            # A stored key is a pseudonym already.
            batches = _encode(rows, destination, NO_PRIVACY_RULES)
        _refuse_invalid([line for batch in batches for line in batch.rejected], len(rows))
        if batches:
            self._runner.run(self._publish(topic, batches))
        return len(rows)

    def _describe(self, name: str) -> _Destination:
        settings = self._settings
        topic = event_topic(self._catalog, name)
        check_private_fields(settings.gateway, self._catalog)
        privacy = topic_privacy_rules(settings.gateway, name, topic.schema, settings.gateway.pseudonyms)
        clock_ms = event_clock(settings.kafka, partition_counts(settings.kafka, {name}))
        with Registry(settings.registry) as registry:
            encoder = Encoder(topic.schema, topic.schema_id(registry))
        return _Destination(topic, encoder, privacy, build_worker_check(settings, self._catalog, name, clock_ms))

    async def _publish(self, topic: str, batches: Sequence[EncodedEvents]) -> None:
        if self._publisher is None or self._publisher.fatal is not None:
            await self._connections.aclose()
            # The order of a key's rows decides which one stays.
            self._publisher = await self._connections.enter_async_context(Publisher(self._settings.kafka, gapless=True))
        try:
            for batch in batches:
                await self._publisher.publish(topic, batch.keys, batch.values)
            await self._publisher.flush()
        except PublishError as error:
            hint = "some rows may have been written; repeat the statement if the table has a primary key or an identity"
            raise PublishError(error.message, hint=hint) from None


def _encode(rows: pa.Table, destination: _Destination, privacy: PrivacyRules) -> list[EncodedEvents]:
    topic = destination.topic
    fields = event_fields(topic.schema)
    plan = ImportPlan(
        fields,
        topic.key,
        topic.not_empty,
        columns={field.name: field.name for field in fields},
        constants={},
        hashes={},
        melt=(),
        times=TimeRules(UTC),
        nulls=(),
        table=TableRules.of(topic.schema),
    )
    encoder = EventEncoder(plan, destination.encoder, privacy=privacy, check=destination.check)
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
