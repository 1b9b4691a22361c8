"""The forms in which a test gives its events (dicts, data frames, records of external topics), and their encoding as records."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.columnar.records import I64, Spans
from fluvial.errors import SchemaError

if TYPE_CHECKING:
    from fluvial.library.events import ArrowData

Event = Mapping[str, Any]
type TopicInput = Iterable[Event | ExternalRecord | str | bytes | None] | ArrowData


@dataclass(frozen=True, slots=True)
class ExternalRecord:
    """A record of an external topic, for tests that need more than its value.

    Attributes:
        value: a dict, or None for a tombstone. JSON can also be a text or bytes.
        key: what ``$key`` reads; a dict is written as JSON.
        timestamp: what ``$timestamp`` reads: a datetime, a text or epoch milliseconds.
        headers: what ``$headers.NAME`` reads.
        schema: the Avro schema with which the value is written. Without one, a dict stands for the decoded record.
    """

    value: Event | str | bytes | None
    key: Event | str | bytes | None = None
    timestamp: datetime | str | int | None = None
    headers: Mapping[str, str | bytes] = field(default_factory=dict)
    schema: Mapping[str, Any] | None = None


@dataclass(frozen=True, slots=True)
class InvalidEvent:
    """An event that the worker rejected, or a record of an external topic that cannot be copied, and why.

    If an expression of a view fails, ``event`` has the values of the row or group as texts.
    """

    event: Any
    error_type: str
    error_message: str


@dataclass(frozen=True, slots=True)
class EncodedEvent:
    """An event with the key and value of its record. ``time_ms`` is 0 in a changing table."""

    event: Event
    key: bytes | None
    value: bytes
    time_ms: int


def read_once(given: Any) -> Any:
    """Return an input that can be read repeatedly: an iterable of items becomes a list, and anything else stays as it is."""
    has_items = isinstance(given, Iterable) and not isinstance(given, Mapping | str | bytes) and not _is_frame(given)
    return list(given) if has_items else given


def name_inputs(given: Any, topic: str | None) -> Mapping[Any, TopicInput]:
    """Return inputs as a dict by topic or table. If ``given`` is no dict, it belongs to ``topic``; None means the only one."""
    return given if isinstance(given, Mapping) else {topic: given}


def encode_rows(given: Any, topic: str, schema: Mapping[str, Any], schema_id: int) -> list[EncodedEvent]:
    """Return the records of a SQL table's rows, which are converted as in `fluvial.Fluvial.publish`.

    Raises:
        SchemaError: a row does not fit the table.
    """
    from fluvial.library.events import InvalidEventsError, encode_table_rows  # takes seconds to import

    frame = pa.table(given) if _is_frame(given) else None
    rows = list_items(given if frame is None else frame, topic)
    if not rows:
        return []
    try:
        records = encode_table_rows(rows if frame is None else frame, schema, schema_id)
    except InvalidEventsError as error:
        raise SchemaError(
            error.message, hint=f"correct the rows for {topic}" if error.rejected else error.hint
        ) from None
    return pair_records(rows, records.keys, records.values, records.times)


def pair_records(events: Iterable[Event], keys: Spans, values: Spans, times: I64) -> list[EncodedEvent]:
    """Return each event with its record."""
    return list(
        map(
            EncodedEvent,
            events,
            keys.tolist(),
            [value or b"" for value in values.tolist()],
            times.tolist(),
            strict=True,
        )
    )


def list_items(given: Any, name: str) -> list[Any]:
    """Return the items of an iterable, or the rows of a data frame without their nulls. ``name`` says what they are for.

    Raises:
        SchemaError: it is neither.
    """
    if _is_frame(given):
        table = pa.table(given)
        # pandas adds its index as a column, unless that is a plain range.
        columns = [column for column in table.column_names if not column.startswith("__index_level_")]
        return [{column: row[column] for column in columns if row[column] is not None} for row in table.to_pylist()]
    if isinstance(given, Mapping | str | bytes) or not isinstance(given, Iterable):
        raise SchemaError(
            f"the input for {name} is a {type(given).__name__}", hint="give a list, such as [event], or a data frame"
        )
    return list(given)


def list_events(given: TopicInput, topic: str, schema: Mapping[str, Any]) -> list[Event]:
    """Return the events for a topic. A data frame is converted as in `fluvial.Fluvial.publish`.

    Raises:
        SchemaError: a data frame does not fit the schema.
    """
    if not _is_frame(given):
        return list_items(given, topic)
    # These take seconds to import.
    from fluvial.library.events import InvalidEventsError, read_table
    from fluvial.producers.event_topics import event_fields

    try:
        columns, invalid = read_table(pa.table(given), topic, schema, event_fields(schema))
    except InvalidEventsError as error:
        raise SchemaError(error.message, hint=error.hint) from None
    if rows := invalid.bad_rows().tolist():
        raise SchemaError(f"event {rows[0]}: {invalid.reason(rows[0])}", hint=f"correct the data frame for {topic}")
    return decode_events(Encoder(schema, 1).encode(columns), schema)


def decode_events(values: Spans, schema: Mapping[str, Any]) -> list[Event]:
    """Return encoded events as dicts."""
    return [read_datum(value or b"", schema) for value in values.tolist()]


def _is_frame(given: object) -> bool:
    return hasattr(given, "__arrow_c_stream__")
