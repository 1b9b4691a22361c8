"""Validates events before they are published: checks them, applies the privacy rules, and encodes their keys and values.

Gateways and feeds share this code. Each event is validated separately, so an invalid one is rejected with a reason while the rest
of its batch goes on. The caller passes the time, and only Avro with an unknown writer schema makes a request wait for the
registry.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from threading import Lock
from typing import Any

import numpy as np
from fastavro.schema import fingerprint, to_parsing_canonical_form

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_types import MICROS, RECORD_TIME, TAKES_TIME_OF_RECEIPT
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import (
    EARLIEST_MS,
    Column,
    Doubles,
    Longs,
    RecordColumns,
    Spans,
    is_null,
    take_columns,
)
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.outgoing import Record
from fluvial.base.transport.registry import Registry
from fluvial.producers.convert.hashtags import with_normal_hashtags
from fluvial.producers.convert.named_fields import SEQUENCE, RowBuilder
from fluvial.producers.convert.objects import ObjectReader
from fluvial.producers.convert.privacy import (
    NO_PRIVACY_RULES,
    PrivacyRules,
    PseudonymKey,
    check_private_fields,
    topic_privacy_rules,
)
from fluvial.producers.convert.sql_columns import mark_violations
from fluvial.producers.convert.times import NO_ZONE
from fluvial.producers.convert.usual_values import warm_up_usual_values
from fluvial.producers.event_topics import EventIdentity, EventTopic, event_fields, event_topic, ignores_unknown_fields
from fluvial.producers.files.rejections import Cause, InvalidRows
from fluvial.producers.gateway.json_lines import JsonLinesReader
from fluvial.producers.gateway.notices import DroppedFieldLog
from fluvial.producers.gateway.record_notes import NO_NOTES, NoteWriter, RecordNotes
from fluvial.producers.gateway.writer_schemas import CachedSchemas, FurtherFieldReporter
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

# What the record keys of a batch must begin with: one text for all of its events, or one for each.
KeyPrefix = str | Sequence[str]


# A record contains its key twice and has at most 1 MiB. Two keys together may have 64 KiB in a table.
MAX_EVENT_BYTES = 900_000
MAX_KEY_BYTES = 30_000
TIME_AS_TEXT = "1970-01-01T00:00:00Z"
SAMPLE_MS = 1_000_000_000_000
# A clock that is not set counts from the start of 1970, in some time zone. Other old times may be real.
UNSET_CLOCK_MS = range(-86_400_000, 365 * 86_400_000)
UNSET_CLOCK = "in 1970, so the clock of the device is not set; publish events of that time with `fluvial import`"
SAMPLES = {"text": "x", "number": 0.5, "integer": 1, "time": SAMPLE_MS, "texts": ["x"], "numbers": [0.5]}
# If the last time is further ahead, the clock has been set back.
_MAX_LEAD_US = 1_000_000


class ReceiptTimes:
    """Gives the time of receipt to events whose device has no clock. Thread-safe.

    Each event of a table gets another microsecond, so the events keep their order, and an identity with the time keeps them all.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._next_us = 0

    def take(self, received_ms: int, count: int = 1) -> int:
        """Return the first of some consecutive epoch microseconds."""
        received_us = 1_000 * received_ms
        with self._lock:
            first_us = self._next_us if 0 < self._next_us - received_us < _MAX_LEAD_US else received_us
            self._next_us = first_us + count
        return first_us

    def fill(self, times: Longs, received_ms: int) -> Longs:
        """Return a column of microseconds without nulls."""
        rows = (~times.valid).nonzero()[0]
        values = times.values.copy()
        values[rows] = self.take(received_ms, len(rows)) + np.arange(len(rows))
        return Longs(values, np.ones(len(values), np.bool_))


@dataclass(frozen=True, slots=True)
class RejectedEvent:
    """Why event ``index`` of a batch was rejected. ``kind`` is for programs, ``reason`` for people."""

    index: int
    kind: str
    reason: str


@dataclass(frozen=True, slots=True)
class ValidatedBatch:
    """A validated batch: the events to publish, and the rejected ones.

    ``keys``, ``values`` (Avro in Confluent framing) and ``notes`` (the records' headers) have one entry per valid event, in the
    order of the batch.
    """

    topic: str
    keys: Spans
    values: Spans
    rejected: tuple[RejectedEvent, ...]
    notes: RecordNotes = NO_NOTES

    @property
    def accepted(self) -> int:
        """The number of valid events."""
        return len(self.values)

    def list_records(self) -> list[Record]:
        """Return the key and value of each valid event."""
        return list(zip(self.keys.as_iterable(), self.values.as_iterable(), strict=True))


class EventValidator:
    """Validates the events of one topic. Thread-safe.

    ``not_empty`` are the fields that must be neither null nor empty: the record key, and the required fields of the identity.
    ``max_ahead_ms`` is how far an event's time may be in the future.

    Attributes:
        event: the full name of the topic's Avro schema.
        table: the keys and constraints of its SQL table; None if the event has an Avro schema of its own.
        rows: fits the named values of device formats, such as line protocol, to the topic's fields.
        dropped_fields: logs the fields of accepted events that are not stored.
        fingerprint: the schema's CRC-64-AVRO as in single-object encoding (8 bytes, little-endian).
    """

    def __init__(
        self,
        topic: str,
        schema: Mapping[str, Any],
        *,
        key: str,
        event_time: str,
        not_empty: frozenset[str],
        encoder: Encoder,
        decoder: Decoder,
        max_ahead_ms: int,
        privacy: PrivacyRules = NO_PRIVACY_RULES,
        identity: EventIdentity | None = None,
    ) -> None:
        self.topic = topic
        self.schema = schema
        self._privacy = privacy
        self.table = TableRules.of(schema)
        self.schema_id = encoder.schema_id
        self.fields = event_fields(schema)
        self.event = f"{schema.get('namespace', '')}.{schema['name']}".removeprefix(".")
        self.key = key
        self.time_field = event_time
        self._not_empty = sorted(not_empty)
        self._encoder = encoder
        self._decoder = decoder
        self._max_ahead_ms = max_ahead_ms
        self.ignores_unknown_fields = ignores_unknown_fields(schema)
        self._takes_time_of_receipt = bool(schema.get(TAKES_TIME_OF_RECEIPT))
        if self._takes_time_of_receipt:
            self.fields = tuple(replace(f, nullable=True) if f.name == event_time else f for f in self.fields)
        self.receipt_times = ReceiptTimes()
        self.dropped_fields = DroppedFieldLog(topic)
        self.rows = RowBuilder(self.fields, self.table, key, event_time, identity)
        self._notes = NoteWriter(self.fields, self.table, identity, event_time)
        #: The table refuses earlier events. 0: none have expired, as far as the gateway knows.
        self.horizon_ms = 0
        #: The column by which the rows of a changing table expire. Its schema does not say that.
        self.row_time: str | None = None
        self._objects = ObjectReader(self.fields)
        self._json_lines = JsonLinesReader(self.fields, is_closed=not self.ignores_unknown_fields)
        canonical = to_parsing_canonical_form(dict(schema))
        self.fingerprint = bytes.fromhex(fingerprint(canonical, "CRC-64-AVRO"))

    @property
    def has_private_fields(self) -> bool:
        """Whether the events have private fields."""
        return self._privacy.changes

    def is_plausible_time(self, time_ms: float, now_ms: int) -> bool:
        """Return whether a clock that is set, and not too far ahead, can have shown this time. `_check_times` has that rule."""
        return not UNSET_CLOCK_MS.start <= time_ms < UNSET_CLOCK_MS.stop and time_ms <= now_ms + self._max_ahead_ms

    @cached_property
    def _has_text_sequence(self) -> bool:
        return any(f.name == SEQUENCE and f.sql_type and f.sql_type.name == "VARCHAR" for f in self.fields)

    @cached_property
    def has_sequence(self) -> bool:
        """Whether events have a sequence number that is large enough for those of the gateway."""
        return any((f.name, f.kind, f.high) == (SEQUENCE, "integer", 2**63 - 1) for f in self.fields)

    @property
    def has_event_time(self) -> bool:
        """Whether each event needs a time that a device's clock can have shown."""
        return self.time_field != RECORD_TIME

    def warm_up(self) -> None:
        """Compile or load the kernels now, so that the first batch does not wait for it."""
        if self._privacy.refusal:
            return
        sample = {f.name: f.symbols[0] if f.symbols else SAMPLES.get(f.kind) for f in self.fields}
        values = self.from_objects([sample], SAMPLE_MS).values
        self.from_objects([{**sample, self.time_field: TIME_AS_TEXT}, None], SAMPLE_MS)
        self.from_json_lines(json.dumps(sample).encode(), SAMPLE_MS)
        self.from_framed(values, SAMPLE_MS)
        warm_up_usual_values(self.fields)

    def from_objects(self, objects: Sequence[Any], now_ms: int, *, prefix: KeyPrefix = "") -> ValidatedBatch:
        """Validate n parsed JSON values, one per event. An `UnparsedEvent` stands for an event that could not be parsed.

        Times are RFC 3339 texts with a zone, or plausible epoch numbers (see `TimeRules`). Every record key must start
        with ``prefix``.
        """
        columns, invalid = self._objects.read(objects)
        if self._has_text_sequence:
            _refuse_numbered(objects, invalid)
        return self.from_columns(columns, now_ms, invalid, prefix=prefix, objects=objects)

    def from_json_lines(self, body: bytes, now_ms: int, *, prefix: KeyPrefix = "") -> ValidatedBatch | None:
        """Validate an NDJSON body like `from_objects` validates its parsed lines, but faster.

        Return None if a line is not JSON, or has an unknown field or a value of another type. `from_objects` gives the reasons.
        """
        rows = self._json_lines.read(body)
        if rows is None:
            return None
        columns, invalid = rows
        return self.from_columns(columns, now_ms, invalid, prefix=prefix)

    def from_columns(
        self,
        columns: Mapping[str, Column],
        now_ms: int,
        invalid: InvalidRows | None = None,
        *,
        prefix: KeyPrefix = "",
        objects: Sequence[Any] = (),
    ) -> ValidatedBatch:
        """Validate n events that are given as columns of the topic's schema. They may have been read from ``objects``."""
        n = len(columns[self.key])
        invalid = invalid or InvalidRows(n)
        lacks_time = is_null(columns[self.time_field]) if self._takes_time_of_receipt else None
        columns = self.complete_columns(columns, now_ms)
        self._check(columns, invalid, now_ms, prefix)
        notes = self._notes.write_notes(columns, objects, lacks_time, invalid)
        rows = invalid.good.nonzero()[0]
        if len(rows) < n:
            columns = take_columns(columns, rows)
        columns = self._privacy.apply(with_normal_hashtags(columns), self.fields)
        return self._build_batch(self._record_keys(columns), self._encoder.encode(columns), notes, invalid)

    def complete_columns(self, columns: Mapping[str, Column], now_ms: int) -> Mapping[str, Column]:
        """Return the fields of the schema for converted columns, with the time of receipt if the table asks for it."""
        if self.table is None:
            return columns
        if self._takes_time_of_receipt and MICROS not in columns:
            times = columns[self.time_field]
            assert isinstance(times, Longs)
            columns = {**columns, self.time_field: self.receipt_times.fill(times, now_ms)}
        return self.table.split_time(columns)

    def from_framed(self, values: Spans, now_ms: int, *, prefix: KeyPrefix = "") -> ValidatedBatch:
        """Validate n events in Confluent framing, with any writer schema.

        Valid events are published unchanged, unless they have private fields or hashtags that are not normalised.

        Raises:
            RegistryUnavailableError: a writer schema is not cached, and the registry does not respond.
        """
        n = len(values)
        offset = np.arange(n, dtype=np.int64)
        nothing = Spans(values.buffer, np.zeros(n, np.int64), np.full(n, -1, np.int64))
        zeros = np.zeros(n, np.int64)
        events = self._decoder.decode(RecordColumns(self.topic, 0, offset, zeros, nothing, values, zeros - 1, n))
        invalid = InvalidRows(n)
        for e in events.errors:
            invalid.mark_row(e.row, f"{e.error_type}: {e.message}")
        invalid.mark(~events.ok, "null")
        if not self._keeps_payloads(events.columns):
            return self.from_columns(events.columns, now_ms, invalid, prefix=prefix)
        self._check(events.columns, invalid, now_ms, prefix)
        notes = self._notes.write_notes(events.columns, (), None, invalid)
        rows, keys = invalid.good.nonzero()[0], self._record_keys(events.columns)
        if len(rows) < n:
            keys, values = keys.take(rows), values.take(rows)
        return self._build_batch(keys, values, notes, invalid)

    def _keeps_payloads(self, columns: Mapping[str, Column]) -> bool:
        return not self._privacy.changes and with_normal_hashtags(columns) is columns

    def _record_keys(self, columns: Mapping[str, Column]) -> Spans:
        return as_key_text(columns[self.key]) if self.table is None else self.table.record_keys(columns)

    def _check(self, columns: Mapping[str, Column], invalid: InvalidRows, now_ms: int, prefix: KeyPrefix) -> None:
        for name in self._not_empty:
            column = columns[name]
            if isinstance(column, Spans):
                invalid.mark(column.length == 0, f"{name}: empty")
                invalid.mark(column.length < 0, f"{name}: missing")
                invalid.mark(column.length > MAX_KEY_BYTES, f"{name}: more than {MAX_KEY_BYTES:,} bytes")
        if self.table is not None:
            check_table_rows(self.table, columns, invalid)
        else:
            for name, column in columns.items():
                if isinstance(column, Doubles):
                    invalid.mark(column.valid & ~np.isfinite(column.values), f"{name}: not a finite number")
        if self.has_event_time:
            self._check_times(columns, invalid, now_ms)
        elif self.horizon_ms and self.table is not None and self.row_time and self.row_time in columns:
            time = self.table.read_row_times(columns, self.row_time)
            invalid.mark(time.valid & (time.values < self.horizon_ms), explain_expiry(self.row_time, self.horizon_ms))
        if prefix:
            self._check_prefixes(columns, invalid, prefix)

    def _check_prefixes(self, columns: Mapping[str, Column], invalid: InvalidRows, prefix: KeyPrefix) -> None:
        """Of a record key with several columns, the first one or the whole key must have the prefix."""
        if self.table is None:
            keys = as_key_text(columns[self.key])
        else:
            keys = replace(self.table, record_key=self.table.record_key[:1]).record_keys(columns)
        prefixes = [prefix] * len(keys) if isinstance(prefix, str) else prefix
        rows = _find_other_beginnings(keys, prefixes)
        if rows and self.table is not None and len(self.table.record_key) > 1:
            rows &= _find_other_beginnings(self.table.record_keys(columns), prefixes)
        for row in rows:
            invalid.mark_row(row, f"{self.key}: this API key may only publish {prefixes[row]}…")

    def _check_times(self, columns: Mapping[str, Column], invalid: InvalidRows, now_ms: int) -> None:
        time = columns[self.time_field]
        assert isinstance(time, Longs)
        if np.count_nonzero(time.values < UNSET_CLOCK_MS.stop):
            invalid.mark(time.valid & (time.values < EARLIEST_MS), f"{self.time_field}: before the year 1")
            unset = time.valid & (time.values >= UNSET_CLOCK_MS.start) & (time.values < UNSET_CLOCK_MS.stop)
            invalid.mark(unset, f"{self.time_field}: {UNSET_CLOCK}")
        if self.horizon_ms:
            invalid.mark(time.valid & (time.values < self.horizon_ms), explain_expiry(self.time_field, self.horizon_ms))
        ahead = time.values > now_ms + self._max_ahead_ms
        invalid.mark(ahead, f"{self.time_field}: more than {self._max_ahead_ms // 1000} s ahead of the gateway's clock")

    def _build_batch(self, keys: Spans, values: Spans, notes: RecordNotes, invalid: InvalidRows) -> ValidatedBatch:
        """Reject the oversized among the records of the valid events. ``notes`` are those of all events."""
        rejected = rejected_events(invalid)
        large = values.length > MAX_EVENT_BYTES
        if rejected or np.count_nonzero(large):
            rows = invalid.good.nonzero()[0]
            rejected += [RejectedEvent(row, "too-large", "larger than 900 kB") for row in rows[large].tolist()]
            keys, values, notes = keys.take(~large), values.take(~large), notes.take(rows[~large])
        return ValidatedBatch(self.topic, keys, values, tuple(sorted(rejected, key=lambda r: r.index)), notes)


def check_table_rows(table: TableRules, columns: Mapping[str, Column], invalid: InvalidRows) -> None:
    """Mark the rows of a SQL table that lack a value or fail a check, or whose record key is too long."""
    for name, is_missing in table.find_missing(columns):
        with invalid.of_field(name):
            invalid.mark(is_missing, f"{name}: missing", cause=Cause.MISSING)
    mark_violations(table, columns, invalid)
    for name in table.record_key:
        if isinstance(column := columns[name], Spans):
            with invalid.of_field(name):
                invalid.mark(column.length > MAX_KEY_BYTES, f"{name}: more than {MAX_KEY_BYTES:,} bytes")


def explain_expiry(time_column: str | None, horizon_ms: int) -> str:
    """Return why an event before the horizon of its table is rejected."""
    return f"{time_column}: expired, because it is before the table's horizon of {iso_from_ms(horizon_ms)}"


def frame_head(schema_id: int) -> bytes:
    """Return what precedes Avro data in Confluent framing."""
    return b"\0" + schema_id.to_bytes(4, "big")


def frame_events(schema_id: int, events: Sequence[bytes]) -> Spans:
    """Return Avro data in Confluent framing."""
    head = frame_head(schema_id)
    data = events[:]  # protobuf slices faster than it iterates
    length = np.fromiter(map(len, data), np.int64, len(data)) + len(head)
    return Spans(np.frombuffer(head.join([b"", *data]), np.uint8), length.cumsum() - length, length)


def _find_other_beginnings(keys: Spans, prefixes: Sequence[str]) -> set[int]:
    pairs = enumerate(zip(keys.as_iterable(), map(str.encode, prefixes), strict=True))
    return {row for row, (key, prefix) in pairs if not (key or b"").startswith(prefix)}


def rejected_events(invalid: InvalidRows) -> list[RejectedEvent]:
    """Return the invalid rows of a batch with their reasons."""
    return [
        RejectedEvent(i, "invalid", invalid.reason(i).replace(NO_ZONE, "a time without a zone"))
        for i in invalid.bad_rows().tolist()
    ]


def event_validators(
    settings: Settings, catalog: Catalog, registry: Registry, key_refusal: str = ""
) -> dict[str, EventValidator]:
    """Return the validator of every declared event topic, warmed up, by the name that clients use: without the prefix.

    Raises:
        SettingsError: a private field or its topic does not exist, or the file of pseudonym keys is not private.
        SchemaError: a topic's schema is not registered.
    """
    check_private_fields(settings.gateway, catalog)
    topics = [t.name for t in catalog.topics if t.role == "events"]
    return {
        t.removeprefix(settings.kafka.topic_prefix): event_validator(
            settings, event_topic(catalog, t), registry, settings.gateway.pseudonyms, key_refusal=key_refusal
        )
        for t in topics
    }


def event_validator(
    settings: Settings,
    into: EventTopic,
    registry: Registry,
    pseudonyms: str,
    key: PseudonymKey | None = None,
    key_refusal: str = "",
) -> EventValidator:
    """Return the validator of one topic, warmed up.

    ``pseudonyms`` has the form of `gateway.pseudonyms`; ``key`` replaces the current pseudonym key. With a
    ``key_refusal``, a validator that needs a key raises a `PseudonymKeyError` for all events.

    Raises:
        SettingsError: a private field does not exist, or the file of pseudonym keys is not private.
        SchemaError: the topic's schema is not registered, because `fluvial init` was not run.
    """
    schemas: SchemaSource = CachedSchemas(registry)
    if not ignores_unknown_fields(into.schema):
        schemas = FurtherFieldReporter(schemas, into.schema, DroppedFieldLog(into.topic).add)
    validator = EventValidator(
        into.topic,
        into.schema,
        key=into.key,
        event_time=into.event_time,
        not_empty=into.not_empty,
        encoder=Encoder(into.schema, into.schema_id(registry)),
        decoder=Decoder(into.schema, schemas),
        max_ahead_ms=int(settings.worker.max_ahead_seconds * 1000),
        identity=into.identity,
        privacy=topic_privacy_rules(
            settings.gateway, into.topic, into.schema, pseudonyms, key=key, refusal=key_refusal
        ),
    )
    validator.warm_up()
    return validator


def _refuse_numbered(objects: Sequence[Any], invalid: InvalidRows) -> None:
    """Mark events with an integer ``sequence``, for a table that has a text column of that name.

    fluvial's client adds such a number of its own until a gateway refuses it, and it must not be stored as the table's text.
    """
    for row, event in enumerate(objects):
        if isinstance(event, Mapping) and type(event.get(SEQUENCE)) is int:
            invalid.mark_row(row, f"{SEQUENCE}: not a text (put the number in quotes)")
