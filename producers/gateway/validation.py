"""Validation of events before Kafka: check, encode, key. Pure: no clock, no connection. Gateways and feeds share it.

JSON is converted strictly, without coercion of numbers and strings, and each event is validated separately. Of all requests, only
those with an unknown writer schema wait for the registry.
"""

import asyncio
import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from threading import Lock
from typing import Any
from uuid import UUID

import numpy as np
import pyarrow as pa
from fastavro.schema import fingerprint, to_parsing_canonical_form

from fluvial.formats.avro.decoder import Decoder
from fluvial.formats.avro.encoder import Encoder
from fluvial.formats.avro.registry import Registry
from fluvial.formats.avro.schema import RegistryUnavailableError, SchemaSource
from fluvial.formats.avro.sql_types import RECORD_TIME
from fluvial.formats.avro.tables import TableRules
from fluvial.formats.columnar.keys import as_key_text
from fluvial.formats.columnar.records import (
    EARLIEST_MS,
    I64,
    Column,
    Doubles,
    Longs,
    Mask,
    RecordColumns,
    Spans,
    take_columns,
)
from fluvial.plan.graph import Catalog
from fluvial.producers.convert.hashtags import with_normal_hashtags
from fluvial.producers.convert.privacy import (
    NO_PRIVACY_RULES,
    PrivacyRules,
    PseudonymKey,
    check_private_fields,
    topic_privacy_rules,
)
from fluvial.producers.convert.sql_columns import NOT_FINITE, convert_field, mark_violations
from fluvial.producers.convert.times import NO_ZONE, TimeRules
from fluvial.producers.convert.unknown_fields import describe_unknown_fields, describe_unknown_table_fields
from fluvial.producers.event_topics import EventField, EventTopic, event_fields, event_topic, ignores_unknown_fields
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.json_lines import JsonLinesReader
from fluvial.settings import Settings

REQUEST_SECONDS = 1.0
RETRY_SECONDS = 5.0


class SchemaNotCachedError(Exception):
    """The schema is not cached, and the registry must not block the event loop: call again in a thread."""


class CachedSchemas:
    """A `SchemaSource` that queries another one in threads only, one at a time, and pauses after a failure.

    A request to a registry that does not respond may take 20 s. If all threads waited for it, no request would be
    served.
    """

    def __init__(self, schemas: SchemaSource, clock: Callable[[], float] = time.monotonic) -> None:
        self._schemas = schemas
        self._clock = clock
        self._requesting = Lock()
        self._retry_at = float("-inf")

    def by_id(self, schema_id: int | UUID) -> Any:
        """Return the schema of an id; see `SchemaSource.by_id`.

        Raises:
            SchemaNotCachedError: the call is in the thread of an event loop.
        """
        if _on_loop():
            raise SchemaNotCachedError
        if not self._requesting.acquire(timeout=REQUEST_SECONDS):
            raise _unavailable(schema_id)
        try:
            if self._clock() < self._retry_at:
                raise _unavailable(schema_id)
            try:
                return self._schemas.by_id(schema_id)
            except RegistryUnavailableError:
                self._retry_at = self._clock() + RETRY_SECONDS
                raise
        finally:
            self._requesting.release()


def _unavailable(schema_id: int | UUID) -> RegistryUnavailableError:
    return RegistryUnavailableError(
        f"the schema registry does not respond, and schema id {schema_id} is unknown", hint="check that it is running"
    )


def _on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


# A record contains its key twice and has at most 1 MiB. Two keys together may have 64 KiB in a table.
MAX_EVENT_BYTES = 900_000
MAX_KEY_BYTES = 30_000
TIME_AS_TEXT = "1970-01-01T00:00:00Z"
SAMPLE_MS = 1_000_000_000_000
# A clock that is not set counts from the start of 1970, in some time zone. Other old times may be real.
UNSET_CLOCK_MS = range(-86_400_000, 365 * 86_400_000)
UNSET_CLOCK = "in 1970, so the clock of the device is not set; publish events of that time with `fluvial import`"
SAMPLES = {"text": "x", "number": 0.5, "integer": 1, "time": SAMPLE_MS, "texts": ["x"], "numbers": [0.5]}

TYPE_NAMES = {
    "text": "a text", "number": "a number", "integer": "a 64-bit integer",
    "time": "a time (RFC 3339 text or epoch ms)",
    "texts": "a list of texts", "numbers": "a list of numbers",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class RejectedEvent:
    """Why event ``index`` of a batch was rejected. ``kind`` is for programs, ``reason`` for people."""

    index: int
    kind: str
    reason: str


@dataclass(frozen=True, slots=True)
class ValidatedBatch:
    """A validated batch: the events to publish, and the rejected ones.

    ``keys`` and ``values`` (Avro in Confluent framing) have one entry per valid event, in the order of the batch.
    """

    topic: str
    keys: Spans
    values: Spans
    rejected: tuple[RejectedEvent, ...]

    @property
    def accepted(self) -> int:
        """The number of valid events."""
        return len(self.values)


class EventValidator:
    """Validates the events of one topic. Thread-safe.

    ``fingerprint`` is the schema's CRC-64-AVRO as in single-object encoding (8 bytes, little-endian). ``not_empty`` are
    the fields that must be neither null nor empty (the key fields of all pipelines).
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
        self._names = frozenset(f.name for f in self.fields)
        self._ignores_unknown_fields = ignores_unknown_fields(schema)
        self._describe_unknown = describe_unknown_fields if self.table is None else describe_unknown_table_fields
        self._json_lines = JsonLinesReader(self.fields, is_closed=not self._ignores_unknown_fields)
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
    def has_sequence(self) -> bool:
        """Whether events have a sequence number."""
        return any((field.name, field.kind) == ("sequence", "integer") for field in self.fields)

    def warm_up(self) -> None:
        """Compile or load the kernels now, so that the first batch does not wait for it."""
        sample = {f.name: f.symbols[0] if f.symbols else SAMPLES.get(f.kind) for f in self.fields}
        values = self.from_objects([sample], SAMPLE_MS).values
        self.from_objects([{**sample, self.time_field: TIME_AS_TEXT}, None], SAMPLE_MS)
        self.from_json_lines(json.dumps(sample).encode(), SAMPLE_MS)
        self.from_framed(values, SAMPLE_MS)

    def from_objects(self, objects: Sequence[Any], now_ms: int, *, prefix: str = "") -> ValidatedBatch:
        """Validate n parsed JSON values, one per event. An `UnparsedEvent` stands for an event that could not be parsed.

        Times are RFC 3339 texts with a zone, or plausible epoch numbers (see `TimeRules`). Every record key must start
        with ``prefix``.
        """
        invalid = InvalidRows(len(objects))
        events: list[Mapping[str, Any]] = []
        for i, value in enumerate(objects):
            if isinstance(value, dict):
                if not value.keys() <= self._names and not self._ignores_unknown_fields:
                    invalid.mark_row(i, self._describe_unknown(value.keys() - self._names))
                events.append(value)
            else:
                reason = value.reason if isinstance(value, UnparsedEvent) else "not a JSON object"
                invalid.mark_row(i, reason)
                events.append({})
        columns = {
            f.name: column_from_json([e.get(f.name, f.sql_default) for e in events], f, invalid) for f in self.fields
        }
        return self.from_columns(columns, now_ms, invalid, prefix=prefix)

    def from_json_lines(self, body: bytes, now_ms: int, *, prefix: str = "") -> ValidatedBatch | None:
        """Validate an NDJSON body like `from_objects` validates its parsed lines, but faster.

        None: a line is not JSON, or has an unknown field or a value of another type. `from_objects` has the reasons for these.
        """
        rows = self._json_lines.read(body)
        if rows is None:
            return None
        columns, invalid = rows
        return self.from_columns(columns, now_ms, invalid, prefix=prefix)

    def from_columns(
        self, columns: Mapping[str, Column], now_ms: int, invalid: InvalidRows | None = None, *, prefix: str = ""
    ) -> ValidatedBatch:
        """Validate n events that are given as columns of the topic's schema."""
        n = len(columns[self.key])
        invalid = invalid or InvalidRows(n)
        columns = columns if self.table is None else self.table.split_time(columns)
        self._check(columns, invalid, now_ms, prefix)
        rows = invalid.good.nonzero()[0]
        if len(rows) < n:
            columns = take_columns(columns, rows)
        columns = self._privacy.apply(with_normal_hashtags(columns), self.fields)
        keys = self._record_keys(columns)
        return self._reject_oversized(keys, self._encoder.encode(columns), rejected_events(invalid), rows)

    def from_framed(self, values: Spans, now_ms: int, *, prefix: str = "") -> ValidatedBatch:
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
        rows, keys = invalid.good.nonzero()[0], self._record_keys(events.columns)
        if len(rows) < n:
            keys, values = keys.take(rows), values.take(rows)
        return self._reject_oversized(keys, values, rejected_events(invalid), rows)

    def _keeps_payloads(self, columns: Mapping[str, Column]) -> bool:
        return not self._privacy.changes and with_normal_hashtags(columns) is columns

    def _record_keys(self, columns: Mapping[str, Column]) -> Spans:
        return as_key_text(columns[self.key]) if self.table is None else self.table.record_keys(columns)

    def _check(self, columns: Mapping[str, Column], invalid: InvalidRows, now_ms: int, prefix: str) -> None:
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
        if self.time_field != RECORD_TIME:
            self._check_times(columns, invalid, now_ms)
        if prefix:
            keys = as_key_text(columns[self.key]) if self.table is None else self.table.record_keys(columns)
            invalid.mark(~_starts_with(keys, prefix.encode()), f"{self.key}: this API key may only publish {prefix}…")

    def _check_times(self, columns: Mapping[str, Column], invalid: InvalidRows, now_ms: int) -> None:
        time = columns[self.time_field]
        assert isinstance(time, Longs)
        if np.count_nonzero(time.values < UNSET_CLOCK_MS.stop):
            invalid.mark(time.valid & (time.values < EARLIEST_MS), f"{self.time_field}: before the year 1")
            unset = time.valid & (time.values >= UNSET_CLOCK_MS.start) & (time.values < UNSET_CLOCK_MS.stop)
            invalid.mark(unset, f"{self.time_field}: {UNSET_CLOCK}")
        ahead = time.values > now_ms + self._max_ahead_ms
        invalid.mark(ahead, f"{self.time_field}: more than {self._max_ahead_ms // 1000} s ahead of the gateway's clock")

    def _reject_oversized(self, keys: Spans, values: Spans, rejected: list[RejectedEvent], rows: I64) -> ValidatedBatch:
        large = values.length > MAX_EVENT_BYTES
        if np.count_nonzero(large):
            rejected += [RejectedEvent(int(rows[i]), "too-large", "larger than 900 kB") for i in np.flatnonzero(large)]
            keys, values = keys.take(~large), values.take(~large)
        return ValidatedBatch(self.topic, keys, values, tuple(sorted(rejected, key=lambda r: r.index)))


@dataclass(frozen=True, slots=True)
class UnparsedEvent:
    """Takes the place of an event that could not be parsed."""

    reason: str


def check_table_rows(table: TableRules, columns: Mapping[str, Column], invalid: InvalidRows) -> None:
    """Mark the rows of a SQL table that lack a value or fail a check, or whose record key is too long."""
    for name, is_missing in table.find_missing(columns):
        invalid.mark(is_missing, f"{name}: missing")
    mark_violations(table, columns, invalid)
    for name in table.record_key:
        if isinstance(column := columns[name], Spans):
            invalid.mark(column.length > MAX_KEY_BYTES, f"{name}: more than {MAX_KEY_BYTES:,} bytes")


def frame_events(schema_id: int, events: Sequence[bytes]) -> Spans:
    """Return Avro data in Confluent framing."""
    head = b"\0" + schema_id.to_bytes(4, "big")
    data = events[:]  # protobuf slices faster than it iterates
    length = np.fromiter(map(len, data), np.int64, len(data)) + len(head)
    return Spans(np.frombuffer(head.join([b"", *data]), np.uint8), length.cumsum() - length, length)


def _starts_with(keys: Spans, prefix: bytes) -> Mask:
    fits: Mask = keys.length >= len(prefix)
    beginnings = keys.buffer[keys.start[fits, np.newaxis] + np.arange(len(prefix))]
    fits[fits] = (beginnings == np.frombuffer(prefix, np.uint8)).all(axis=1)
    return fits


def rejected_events(invalid: InvalidRows) -> list[RejectedEvent]:
    """Return the invalid rows of a batch with their reasons."""
    return [
        RejectedEvent(i, "invalid", invalid.reason(i).replace(NO_ZONE, "a time without a zone"))
        for i in invalid.bad_rows().tolist()
    ]


class EpochMs(int):
    """A time in epoch milliseconds by definition of its format. JSON defines no unit, so there it is detected."""


def column_from_json(cells: list[Any], field: EventField, invalid: InvalidRows) -> Column:
    """Return n values (None is null or missing) as a column. Values of another type are marked.

    Whether a value is valid does not depend on the other values of its batch.
    """
    if field.kind != "time" or EpochMs not in set(map(type, cells)):
        return _to_column(cells, field, TimeRules(), invalid)
    declared = np.fromiter((type(c) is EpochMs for c in cells), np.bool_, len(cells))
    values, valid = np.zeros(len(cells), np.int64), np.zeros(len(cells), np.bool_)
    for rows, rules in (
        (np.flatnonzero(declared), TimeRules(epoch_unit="ms")),
        (np.flatnonzero(~declared), TimeRules()),
    ):
        own = InvalidRows(len(rows))
        times = _to_column([cells[i] for i in rows.tolist()], field, rules, own)
        assert isinstance(times, Longs)
        values[rows], valid[rows] = times.values, times.valid
        for i in own.bad_rows().tolist():
            invalid.mark_row(int(rows[i]), own.reason(i))
    return Longs(values, valid)


def _to_column(cells: list[Any], field: EventField, rules: TimeRules, invalid: InvalidRows) -> Column:
    if field.kind == "typed":
        return convert_field(cells, field, rules, (), invalid, field.name)
    if field.kind == "number" and field.sql_type is not None:  # JSON has these only as texts
        cells = [
            float(cell) if isinstance(cell, str) and re.match(NOT_FINITE, cell, re.ASCII) else cell for cell in cells
        ]
    if field.is_boolean:
        cells = [int(cell) if isinstance(cell, bool | np.bool_) else cell for cell in cells]
    try:
        array = pa.array(cells)
    except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError, UnicodeEncodeError):
        array = None
    # Arrow converts true among numbers to 1.
    mixed = field.kind == "numbers" or (field.kind in ("number", "integer", "time") and bool in set(map(type, cells)))
    if array is None or mixed or not _fits(array.type, field):
        array, wrong = _converted(cells, field)
        if field.kind == "text" and field.sql_type is not None:
            is_fraction = np.array([isinstance(cell, float) for cell in cells], np.bool_)
            invalid.mark(is_fraction, f"{field.name}: not a text (put the number in quotes)")
        invalid.mark(wrong, f"{field.name}: not {TYPE_NAMES[field.kind]}")
    return convert_field(array, field, rules, (), invalid, field.name)


def _fits(kind: pa.DataType, field: EventField) -> bool:
    """Whether an array of this type holds only values that the field accepts from JSON."""
    t = pa.types
    match field.kind:
        case "text" | "time" if t.is_string(kind):
            return True
        case "integer" | "time" | "number" if t.is_integer(kind):
            return True
        case "number":
            return bool(t.is_floating(kind))
        case "texts" | "numbers" if t.is_list(kind):
            item = kind.value_type
            return bool(t.is_string(item) if field.kind == "texts" else t.is_floating(item) or t.is_integer(item))
    return bool(t.is_null(kind))


def _converted(cells: list[Any], field: EventField) -> tuple[pa.Array, Mask]:
    """Return cells of any types as an array of the field's type, and a mask of those that do not fit (null)."""
    kinds: dict[str, tuple[pa.DataType, Callable[[Any], Any]]] = {
        "text": (pa.string(), _text), "time": (pa.string(), _time), "integer": (pa.int64(), _whole),
        "number": (pa.float64(), _number),
        "texts": (pa.list_(pa.string()), lambda v: [_text(x) for x in _list(v)]),
        "numbers": (pa.list_(pa.float64()), lambda v: [_number(x) for x in _list(v)]),
    }  # fmt: skip
    kind, convert = kinds[field.kind]
    wrong = np.zeros(len(cells), np.bool_)
    values: list[Any] = []
    for i, cell in enumerate(cells):
        try:
            values.append(None if cell is None else convert(cell))
        except (TypeError, ValueError, OverflowError):
            values.append(None)
            wrong[i] = True
    return pa.array(values, kind), wrong


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError
    value.encode()
    return value


def _time(value: Any) -> str:
    return str(_whole(value)) if isinstance(value, int) else _text(value)


def _whole(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not -(1 << 63) <= value < 1 << 63:
        raise TypeError
    return value


def _number(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise TypeError
    return float(value)


def _list(value: Any) -> list[Any]:
    if not isinstance(value, list):
        raise TypeError
    return value


def event_validators(settings: Settings, catalog: Catalog, registry: Registry) -> dict[str, EventValidator]:
    """Return the validator of every declared event topic, warmed up, by the name that clients use: without the prefix.

    Raises:
        SettingsError, SchemaError: see `check_private_fields` and `event_validator`.
    """
    check_private_fields(settings.gateway, catalog)
    topics = [t.name for t in catalog.topics if t.role == "events"]
    return {
        t.removeprefix(settings.kafka.topic_prefix): event_validator(
            settings, event_topic(catalog, t), registry, settings.gateway.pseudonyms
        )
        for t in topics
    }


def event_validator(
    settings: Settings, into: EventTopic, registry: Registry, pseudonyms: str, key: PseudonymKey | None = None
) -> EventValidator:
    """Return the validator of one topic, warmed up.

    ``pseudonyms`` has the form of `gateway.pseudonyms`; ``key`` replaces the current pseudonym key.

    Raises:
        SettingsError: a private field does not exist, or the file of pseudonym keys is not private.
        SchemaError: the topic's schema is not registered, because `fluvial init` was not run.
    """
    validator = EventValidator(
        into.topic,
        into.schema,
        key=into.key,
        event_time=into.event_time,
        not_empty=into.not_empty,
        encoder=Encoder(into.schema, into.schema_id(registry)),
        decoder=Decoder(into.schema, CachedSchemas(registry)),
        max_ahead_ms=int(settings.worker.max_ahead_seconds * 1000),
        privacy=topic_privacy_rules(settings.gateway, into.topic, into.schema, pseudonyms, key=key),
    )
    validator.warm_up()
    return validator
