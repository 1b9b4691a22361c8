"""Tells the envelope of a batch, ``{"events": […]}``, from an event that has a field ``events``. Pure.

The gateway needs this for HTTP bodies and MQTT messages. Both may have further fields, so the columns of the table decide. Where
they cannot, the request is rejected: a wrong guess would acknowledge values that are not stored.
"""

from collections.abc import Mapping, Sequence, Set
from typing import Any

from fluvial.producers.convert.named_fields import ReportDropped
from fluvial.producers.event_topics import EventField

EVENTS = "events"


class AmbiguousEnvelopeError(ValueError):
    """Both an object and the items of its list have values of columns, and either reading would drop some."""


def unwrap_events(value: Any, fields: Sequence[EventField]) -> list[Any]:
    """Return the events of a JSON value for a table with these fields: it is one, a list, or an envelope.

    Raises:
        AmbiguousEnvelopeError: both the object and the items of its list have values of columns.
    """
    if isinstance(value, list):
        return value
    if not isinstance(value, dict) or not isinstance(items := value.get(EVENTS), list):
        return [value]
    columns = {field.name: field for field in fields}
    outer_columns = (value.keys() & columns.keys()) - {EVENTS}
    if not _has_event(items, columns.keys()):
        return [value] if outer_columns or _fills_own_column(value, columns) else items
    if not outer_columns:
        return items
    if EVENTS in columns and _takes_objects(columns[EVENTS]):
        return [value]
    # If unknown fields are ignored, the object is a valid event too.
    may_be_event = any(field.ignores_unknown_members for field in fields)
    if not may_be_event and all(outer_columns <= item.keys() for item in items if isinstance(item, dict)):
        return items
    raise AmbiguousEnvelopeError(
        f"the body may be one event or a batch: it has the column {min(outer_columns)} beside a list of {EVENTS}"
    )


def is_plain_envelope(value: Any, fields: Sequence[EventField]) -> bool:
    """Return whether a JSON value has a list of events, and nothing that a column could take."""
    if not isinstance(value, dict) or not isinstance(items := value.get(EVENTS), list):
        return False
    if any(field.name == EVENTS and _takes_objects(field) for field in fields):
        return False
    names = {field.name for field in fields}
    return value.keys() & names <= {EVENTS} and _has_event(items, names)


def report_envelope_fields(value: Any, events: list[Any], drop: ReportDropped) -> None:
    """If a JSON value is the envelope of these events, pass the names of its other fields, which are not stored, to ``drop``."""
    if isinstance(value, dict) and events is value.get(EVENTS) and len(value) > 1:
        drop(value.keys() - {EVENTS})


def _has_event(items: list[Any], names: Set[str]) -> bool:
    return any(isinstance(item, dict) and not names.isdisjoint(item) for item in items)


def _fills_own_column(value: Mapping[str, Any], columns: Mapping[str, EventField]) -> bool:
    """Return whether a list without events is meant for a column ``events``, and is no empty batch."""
    if EVENTS not in columns:
        return False
    needs_other_columns = any(field.required for name, field in columns.items() if name != EVENTS)
    return value != {EVENTS: []} or not needs_other_columns


def _takes_objects(field: EventField) -> bool:
    """Return whether a list of JSON objects can be the value of a field."""
    sql_type = field.sql_type
    if sql_type is None:
        return False
    if sql_type.carrier == "array":
        sql_type = sql_type.item
    return sql_type.name == "JSON" or sql_type.carrier in ("record", "map")
