"""Checks and encodes the events that a program gives to `Fluvial.publish`, by the same rules as the gateway.

Events are dicts or an Arrow-compatible table. They are converted into columns, validated, and encoded as Avro records. If any
event is invalid, the whole call is refused.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.sql_types import RECORD_TIME, SQL_TABLE
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.records import I64, Column, Spans
from fluvial.errors import FluvialError
from fluvial.producers.convert.objects import ObjectReader
from fluvial.producers.convert.sql_columns import convert_field, repeat_default
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.unknown_fields import (
    TABLE_ADVICE,
)
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.event_topics import EventField, event_fields, ignores_unknown_fields, map_old_names
from fluvial.producers.files.rejections import InvalidRows
from fluvial.producers.gateway.validation import (
    EventValidator,
    RejectedEvent,
    check_table_rows,
    rejected_events,
)

SHOWN_REASONS = 3


@runtime_checkable
class ArrowData(Protocol):
    """A table of PyArrow, a DataFrame of pandas or polars, or a relation of DuckDB."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        """Return the rows by Arrow's PyCapsule interface."""


EventData = Iterable[Mapping[str, Any]] | ArrowData


class InvalidEventsError(FluvialError):
    """Some events do not fit their topic, so none of the call was published.

    Attributes:
        rejected: for each invalid event its ``index`` and the ``reason``; empty if no single event causes the problem.
    """

    def __init__(self, message: str, *, hint: str, rejected: Sequence[RejectedEvent] = ()) -> None:
        super().__init__(message, hint=hint)
        self.rejected = tuple(rejected)


@dataclass(frozen=True, slots=True)
class EventRecords:
    """The record key, the value and the event time (epoch ms) of n events."""

    keys: Spans
    values: Spans
    times: I64

    def sort_by_time(self) -> "EventRecords":
        """Return the records in the order of their times; equal times keep their order."""
        order = np.argsort(self.times, kind="stable")
        return EventRecords(self.keys.take(order), self.values.take(order), self.times[order])


def encode_events(events: EventData, validator: EventValidator, now_ms: int) -> EventRecords:
    """Return the records of all events. Blocking.

    Raises:
        InvalidEventsError: one of them is invalid.
    """
    columns, invalid = _read_events(events, validator.topic, validator.event, validator.schema, validator.fields)
    columns = dict(validator.complete_columns(columns, now_ms))
    batch = validator.from_columns(columns, now_ms, invalid)
    _refuse_invalid(batch.rejected, len(invalid.good), validator.topic)
    if validator.time_field == RECORD_TIME:
        return EventRecords(batch.keys, batch.values, np.full(batch.accepted, now_ms))
    return EventRecords(batch.keys, batch.values, values_of(columns, validator.time_field))


def encode_table_rows(rows: EventData, schema: Mapping[str, Any], schema_id: int) -> EventRecords:
    """Return the records of a SQL table's rows, without comparing them with a clock. In a changing table, their time is 0.

    Raises:
        InvalidEventsError: one of them is invalid.
    """
    table = TableRules.of(schema)
    assert table is not None
    columns, invalid = _read_events(rows, schema["name"], schema["name"], schema, event_fields(schema))
    columns = table.split_time(columns)
    check_table_rows(table, columns, invalid)
    _refuse_invalid(rejected_events(invalid), len(invalid.good), schema["name"])
    values = Encoder(schema, schema_id).encode(columns)
    times = values_of(columns, table.time) if table.time else np.zeros(len(values), np.int64)
    return EventRecords(table.record_keys(columns), values, times)


def _read_events(
    events: EventData, topic: str, event: str, schema: Mapping[str, Any], fields: Sequence[EventField]
) -> tuple[dict[str, Column], InvalidRows]:
    if isinstance(events, ArrowData):
        return read_table(pa.table(events), event, schema, fields)
    if isinstance(events, Mapping | str | bytes) or not isinstance(events, Iterable):
        raise InvalidEventsError(
            f"the events for {topic} are a {type(events).__name__}",
            hint="give a list of dicts, such as [event], or a table",
        )
    objects = [
        event if isinstance(event, Mapping) else UnparsedEvent(f"a {type(event).__name__}, not a dict")
        for event in events
    ]
    return ObjectReader(fields).read(objects)


def _refuse_invalid(rejected: Sequence[RejectedEvent], total: int, topic: str) -> None:
    if rejected:
        reasons = "; ".join(f"event {event.index}: {event.reason}" for event in rejected[:SHOWN_REASONS])
        raise InvalidEventsError(
            f"{len(rejected):,} of {total:,} events for {topic} are invalid ({reasons})",
            hint="nothing was published: correct or remove those in the error's `rejected`",
            rejected=rejected,
        )


def read_table(
    table: pa.Table, event: str, schema: Mapping[str, Any], fields: Sequence[EventField]
) -> tuple[dict[str, Column], InvalidRows]:
    """Return a table as the columns of the event with this name, schema and fields, and its invalid rows.

    Raises:
        InvalidEventsError: a column is no field of the event.
    """
    names = [field.name for field in fields]
    for old_name, name in map_old_names(fields).items():
        if old_name in table.column_names and name not in table.column_names:
            table = table.rename_columns({old_name: name})
    # pandas adds its index as a column, unless that is a plain range.
    unknown = [name for name in table.column_names if name not in names and not name.startswith("__index_level_")]
    if unknown and not ignores_unknown_fields(schema):
        advice = f"{TABLE_ADVICE}; " if SQL_TABLE in schema else ""
        raise InvalidEventsError(
            f"{event} has no field {', '.join(unknown)}", hint=f"{advice}its fields are {', '.join(names)}"
        )
    invalid, columns = InvalidRows(len(table)), {}
    for field in fields:
        if field.sql_default is not None and field.name not in table.column_names:
            columns[field.name] = repeat_default(field, len(table))
            continue
        array = table[field.name].combine_chunks() if field.name in table.column_names else pa.nulls(len(table))
        columns[field.name] = convert_field(array, field, TimeRules(), (), invalid, field.name)
    return columns, invalid
