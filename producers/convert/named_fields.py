"""Makes the events of a table from the named values that a device has reported for one time.

Line protocol, SenML, Sparkplug B and payload mappings have no fixed columns. A table with the columns ``metric`` and ``value``
takes one reading for each field. Any other table takes one row, whose columns are matched with the fields by name.

A "report" has "values" (what was measured), "labels" (such as the tags of line protocol), and "context" (the standard fields of
`CONTEXT`, such as sensor and time).
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Any, Self

from fluvial.base.formats.avro.tables import TableRules
from fluvial.producers.convert.values import is_quoted_number
from fluvial.producers.convert.written_values import ReceiptMs, UnparsedEvent, parse_float
from fluvial.producers.event_topics import EventField, EventIdentity, map_old_names
from fluvial.producers.files.column_names import new_field_name

SENSOR_ID, METRIC, VALUE, UNIT, EVENT_TIME, SEQUENCE = "sensor_id", "metric", "value", "unit", "event_time", "sequence"
# What a format says about its values. A table need not have columns for these.
CONTEXT = frozenset({SENSOR_ID, "site", UNIT, "measurement", EVENT_TIME, SEQUENCE})
MAX_NAME_LENGTH, MAX_DEPTH = 1024, 16
TOO_DEEP = "nested too deep, or a name that is too long"
_TIME_NAMES = (EVENT_TIME, "time", "timestamp")
_CACHED_NAMES = 4_096
# A union that is written in a call of `isinstance` is built anew for each value.
_NUMBERS, _CONTAINERS = (int, float, Decimal), (dict, list)

# A callback that gets the names of fields that are not stored.
ReportDropped = Callable[[Iterable[str]], None]


class DeviceEvent(dict[str, Any]):
    """An event with facts that only the gateway knows. `gateway.record_notes` passes them on to the table in record headers.

    Attributes:
        is_part: whether the event is only a part of a row: its sender says nothing about the columns that it lacks.
        origin: the texts and numbers by which the device's format identifies the event, such as series and time; may be empty.
        supplied: the columns that the gateway has filled. A retry gets other values there.
        has_receipt_time: whether the time in ``origin`` is counted from the receipt, and so differs in a retry.
    """

    # Without an `__init__`, creating one costs hardly more than a plain dict.
    is_part = False
    origin: tuple[Any, ...] = ()
    supplied: tuple[str, ...] = ()
    has_receipt_time = False

    def mark_as_part(self, series: Any, time: Any) -> Self:
        """Note that this is a part of the row of a series at a time, which may be None."""
        self.is_part = True
        if time is not None:
            self.origin = series, time
            self.has_receipt_time = isinstance(time, ReceiptMs)
        return self


def takes_readings(columns: Collection[str]) -> bool:
    """Return whether a table with these columns has a row for each measure."""
    return METRIC in columns and VALUE in columns


def read_measure(value: Any) -> Any:
    """Return the number in a value, which may be in quotes; None if it has none. Booleans are 0 and 1."""
    if isinstance(value, str):
        return parse_float(value.strip()) if is_quoted_number(value) else None
    if isinstance(value, bool):
        return int(value)
    return value if isinstance(value, _NUMBERS) else None


class RowBuilder:
    """Builds the events of a topic with these fields. Thread-safe.

    Attributes:
        takes_readings: whether the table has a row for each measure, in the columns ``metric`` and ``value``.
        find_column: returns the column for the name of a device's field, or None.
        time_column: the column for the time that a format states, if there is one.
        has_event_time: whether ``time_column`` is the event time, and no plain value such as the version of a changing table.
    """

    def __init__(
        self,
        fields: Sequence[EventField],
        table: TableRules | None,
        key: str,
        time_field: str,
        identity: EventIdentity | None = None,
    ) -> None:
        self._fields = {field.name: field for field in fields}
        self._is_table = table is not None
        self._identity = sorted(self._fields.keys() & {*identity.scope, *identity.choices}) if identity else []
        self._new_names = map_old_names(fields)
        self._by_lower_case = {name.lower(): name for name in self._fields}
        self._ignores_unknown_fields = any(field.ignores_unknown_members for field in fields)
        self.takes_readings = takes_readings(self._fields)
        self.find_column: Callable[[str], str | None] = lru_cache(_CACHED_NAMES)(self._find_column)
        times = (time_field, *(table.version if table else ()), *map(self.find_column, _TIME_NAMES))
        self.time_column = next((name for name in times if name in self._fields and self._is_time(name)), None)
        self.has_event_time = self.time_column == time_field
        self._context_columns = {name: self.find_column(name) for name in CONTEXT}
        self._context_columns[EVENT_TIME] = self.time_column
        names_sensor = self._fields[key].kind == "text" or (table is not None and key in table.not_null)
        if self._context_columns[SENSOR_ID] is None and names_sensor and not self._is_time(key):
            self._context_columns[SENSOR_ID] = key

    def is_number_column(self, name: str) -> bool:
        """Return whether the field with this name goes to a column of numbers."""
        column = self.find_column(name)
        return column is not None and self._fields[column].is_number

    def build_row(
        self,
        context: Mapping[str, Any],
        labels: Mapping[str, Any],
        values: Mapping[str, Any],
        drop: ReportDropped,
        series: str = "",
    ) -> DeviceEvent | UnparsedEvent | None:
        """Return one row, or None if the table ignores all of the ``values``.

        ``context`` has names of `CONTEXT`. ``labels`` and ``values`` without a column stay in the row, for the table's option
        ``unknown_fields`` to decide. ``series`` identifies the sender's time series; by default, the context and the labels do.
        """
        try:
            own_values = self._flatten(values)
        except ValueError as error:
            return UnparsedEvent(str(error))
        if self._ignores_unknown_fields and not any(self.find_column(name) for name, _ in own_values):
            drop(name for name, _ in own_values)
            return None
        row, find_column = DeviceEvent(), self.find_column
        for name, value in (*labels.items(), *own_values):
            column = find_column(name) or name
            if row.setdefault(column, value) is not value and row[column] != value:
                return UnparsedEvent(f"{column if column in self._fields else 'a name'}: two fields have this name")
        self._add_context(row, context, drop)
        return row.mark_as_part(series or (*context.items(), *labels.items()), context.get(EVENT_TIME))

    def has_columns(self, event: Mapping[str, Any]) -> bool:
        """Return whether the table takes all fields of an event, or ignores the others."""
        return self._ignores_unknown_fields or event.keys() <= self._fields.keys()

    def read_identity(self, row: Mapping[str, Any]) -> tuple[Any, ...]:
        """Return the values of a row's identity; none if it lacks one."""
        identity = tuple(map(row.get, self._identity))
        return () if None in identity else identity

    def can_unite(self, first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
        """Return whether two rows agree in the columns that both have."""
        return all(first[name] == second[name] for name in first.keys() & second.keys() & self._fields.keys())

    def fit_readings(self, readings: Sequence[Any], drop: ReportDropped) -> list[tuple[int, Any]]:
        """Return the events for some readings, each with the position of its first reading.

        For a table without ``metric`` and ``value``, the readings of one sensor and time become one row. An `UnparsedEvent` is
        passed on.
        """
        if self.takes_readings:
            return [(position, self._fit_reading(one, drop)) for position, one in enumerate(readings)]
        events: list[tuple[int, Any]] = []
        for position, shared, values in _group_by_sensor_and_time(readings):
            if isinstance(shared, UnparsedEvent):
                events.append((position, shared))
                continue
            context = {name: value for name, value in shared.items() if name in CONTEXT}
            labels = {name: value for name, value in shared.items() if name not in CONTEXT}
            if (row := self.build_row(context, labels, values, drop)) is not None:
                events.append((position, row))
        return events

    def _fit_reading(self, reading: Any, drop: ReportDropped) -> Any:
        if not isinstance(reading, dict):
            return reading
        time = reading.get(EVENT_TIME)
        if not self._is_table and not isinstance(time, ReceiptMs) and reading.keys() <= self._fields.keys():
            return reading  # the identity of `iot.readings` recognises its retries
        event = DeviceEvent(reading)
        if not reading.keys() <= self._fields.keys():
            self._add_context(event, {name: event.pop(name) for name in CONTEXT.intersection(reading)}, drop)
        if not isinstance(time, ReceiptMs) and self.read_identity(
            event
        ):  # the table recognises retries by the identity
            return event.mark_as_part((), None)
        return event.mark_as_part(tuple([item for item in reading.items() if item[0] != VALUE]), time)

    def _add_context(self, row: dict[str, Any], context: Mapping[str, Any], drop: ReportDropped) -> None:
        for name, value in context.items():
            if (column := self._context_columns[name]) is not None:
                row.setdefault(column, value)
            elif value is not None and name != SEQUENCE and not self._ignores_unknown_fields:
                drop([name])

    def _flatten(self, values: Mapping[Any, Any], prefix: str = "", depth: int = 0) -> list[tuple[str, Any]]:
        """Return values by their paths. An object or list stays whole if it has a column."""
        if depth > MAX_DEPTH or len(prefix) > MAX_NAME_LENGTH:
            raise ValueError(TOO_DEEP)
        flat_values = []
        for key, value in values.items():
            name = f"{prefix}{key}"
            if isinstance(value, _CONTAINERS) and self.find_column(name) is None:
                members = value if isinstance(value, dict) else dict(enumerate(value))
                flat_values += self._flatten(members, f"{name}.", depth + 1)
            else:
                flat_values.append((name, value))
        return flat_values

    def _find_column(self, name: str) -> str | None:
        """Return the column for a field's name, or None. As in an import, ``Power (kW)`` goes to power_kw, and ``a.b`` to a_b."""
        if name in self._fields:
            return name
        if name in self._new_names:
            return self._new_names[name]
        has_latin_name = any(character.isascii() and character.isalnum() for character in name)
        return self._by_lower_case.get(new_field_name(name, ()).lower()) if has_latin_name else None

    def _is_time(self, name: str) -> bool:
        return self._fields[name].kind == "time"


def _group_by_sensor_and_time(readings: Sequence[Any]) -> list[tuple[int, Any, dict[str, Any]]]:
    """Return the first position, the shared fields and the values of each group. A repeated metric begins a new group."""
    groups: list[tuple[int, Any, dict[str, Any]]] = []
    open_groups: dict[tuple[tuple[str, Any], ...], dict[str, Any]] = {}
    for position, reading in enumerate(readings):
        if isinstance(reading, UnparsedEvent):
            groups.append((position, reading, {}))
            continue
        # A column has its unit in its name.
        shared = {name: value for name, value in reading.items() if name not in (METRIC, VALUE, UNIT)}
        values = open_groups.get(tuple(shared.items()))
        if values is None or reading[METRIC] in values:
            values = open_groups[tuple(shared.items())] = {}
            groups.append((position, shared, values))
        values[reading[METRIC]] = reading[VALUE]
    return groups
