"""Converts events that are Python dicts into the columns of their topic, for the gateway, the feeds and the library."""

from collections.abc import Mapping, Sequence
from typing import Any

from fluvial.base.formats.columnar.records import Column
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.unknown_fields import describe_unknown_fields, describe_unknown_table_fields
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.event_topics import EventField, map_old_names
from fluvial.producers.files.rejections import InvalidRows

_TIME_RULES = TimeRules()


class ObjectReader:
    """Reads the events of a topic with these fields. Thread-safe."""

    def __init__(self, fields: Sequence[EventField]) -> None:
        self._fields = fields
        self._names = frozenset(field.name for field in fields)
        self._new_names = map_old_names(fields)
        self._ignores_unknown_fields = any(field.ignores_unknown_members for field in fields)
        is_table = any(field.sql_type is not None for field in fields)
        self._describe_unknown = describe_unknown_table_fields if is_table else describe_unknown_fields

    def read(self, objects: Sequence[Any]) -> tuple[dict[str, Column], InvalidRows]:
        """Return columns with a row for each object, and which rows are invalid. A row's validity never depends on other rows."""
        invalid = InvalidRows(len(objects))
        events = [
            event
            if isinstance(event, dict) and event.keys() <= self._names
            else self._read_unusual(event, row, invalid)
            for row, event in enumerate(objects)
        ]
        columns = {}
        for field in self._fields:
            name, default = field.name, field.sql_default
            values = [event.get(name, default) for event in events]
            columns[name] = convert_field(values, field, _TIME_RULES, (), invalid, name)
        return columns, invalid

    def _read_unusual(self, event: Any, row: int, invalid: InvalidRows) -> Mapping[str, Any]:
        """Return an event's fields under their present names. Mark its row if it is no object, or has unknown fields."""
        if not isinstance(event, Mapping):
            invalid.mark_row(row, event.reason if isinstance(event, UnparsedEvent) else "not a JSON object")
            return {}
        fields = dict(event)
        for old_name, name in self._new_names.items():
            if old_name in fields and name not in fields:
                fields[name] = fields.pop(old_name)
        if not self._ignores_unknown_fields and (unknown_names := fields.keys() - self._names):
            invalid.mark_row(row, self._describe_unknown(unknown_names))
        return fields
