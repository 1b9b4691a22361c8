"""Completes the decoding of a SQL table's records, after the kernel of the `Decoder` has turned them into columns.

It converts the values of writers that use other units, scales or nested types. It turns tombstones into deletions. And it rejects
the rows that break the table's rules: a missing value, a failed ``CHECK``, or a value outside its SQL type. A rejected row gets
an error, and becomes a dead letter.
"""

import io
from collections.abc import Mapping
from typing import Any

import fastavro
import numpy as np

from fluvial.base.formats.avro.decode_program import STAGE
from fluvial.base.formats.avro.schema import AvroType
from fluvial.base.formats.avro.sql_types import MICROS, RECORD_TIME, TOMBSTONE, SqlType
from fluvial.base.formats.avro.sql_values import MAX_FLOAT, adapt_value, column_of, is_stored_alike, unit_ns
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.columns import concat_columns, longs, take_or_null, values_of
from fluvial.base.formats.columnar.records import (
    I64,
    Column,
    Doubles,
    EventColumns,
    Mask,
    RecordColumns,
    RowError,
    Spans,
    take,
)
from fluvial.base.formats.record_batches import TICK_HEADER, null_value_longs


class TableBatch:
    """The decoded columns of some records, which are changed in place. Call `adapt_writer` for each schema, then `finish`."""

    def __init__(self, rules: TableRules, records: RecordColumns, events: EventColumns) -> None:
        self._rules = rules
        self._records = records
        self._columns = dict(events.columns)
        self._is_ok = events.ok
        self._errors = list(events.errors)

    def adapt_writer(self, writer: AvroType, is_written: Mask) -> None:
        """Convert the rows of one writer schema, which ``is_written`` selects, if it has other units, scales or nested types."""
        shapes: dict[str, AvroType] = {}
        for field in writer.without_null().fields:
            shapes.setdefault(self._rules.new_names.get(field.name, field.name), field.shape.without_null())
        for name in self._rules.defaults.keys() - shapes.keys():
            if self._rules.types[name].members:  # the kernel has filled in the defaults of single values
                rows = np.flatnonzero(is_written)
                default = column_of([self._rules.defaults[name]], self._rules.types[name])
                self._replace_rows({name: take(default, np.zeros_like(rows))}, rows)
        for name, shape in shapes.items():
            sql_type = self._rules.types.get(name)
            if sql_type is None:
                continue
            if unit_ns(sql_type.logical):
                self._convert_unit(name, shape, is_written)
            elif (shape.kind, sql_type.carrier) == ("double", "float"):
                self._reject_large_floats(name, is_written)
            elif (sql_type.members or sql_type.is_decimal) and not is_stored_alike(shape, sql_type):
                self._convert_values(name, shape, sql_type, is_written)

    def finish(self) -> EventColumns:
        """Return the events, with Kafka's timestamps as `RECORD_TIME`. An event that breaks a rule has an error."""
        if self._rules.arrival_time:
            self._columns[self._rules.arrival_time] = longs(1_000 * self._records.timestamp, self._is_ok)
        if self._rules.primary_key and not self._is_ok.all():
            self._read_tombstones()
        if np.count_nonzero(self._is_ok):  # an idle table gets only marks, which have no values
            self._reject_invalid_values()
        if self._rules.time_digits:
            self._columns = self._rules.split_time(self._columns)
        if self._rules.checks:
            self._reject_violations()
        if self._errors:
            self._clear_invalid_rows()
        self._columns[RECORD_TIME] = longs(self._records.timestamp, self._is_ok)
        return EventColumns(self._columns, self._is_ok, tuple(sorted(self._errors, key=lambda error: error.row)))

    def _reject_invalid_values(self) -> None:
        for name, is_missing in self._rules.find_missing(self._columns):
            if np.count_nonzero(is_missing):
                self._reject(np.flatnonzero(is_missing & self._is_ok), "MissingField", f"field {name} is null")
        for name, is_misfit in self._rules.find_misfits(self._columns):
            if np.count_nonzero(is_misfit):
                self._reject_misfits(np.flatnonzero(is_misfit & self._is_ok), name)

    def _reject_violations(self) -> None:
        from fluvial.base.formats.avro.table_checks import find_violations  # loads DuckDB

        for check, is_violated in find_violations(self._rules, self._columns, self._is_ok):
            self._reject(np.flatnonzero(is_violated & self._is_ok), "FailedCheck", f"the row fails {check}")

    def _convert_unit(self, name: str, writer: AvroType, is_written: Mask) -> None:
        is_time = name == self._rules.time
        own_ns = unit_ns("millis" if is_time else self._rules.types[name].logical)
        written_ns = unit_ns(writer.annotation)
        if own_ns is None or written_ns is None or written_ns == own_ns:
            return
        values = values_of(self._columns, name)
        if written_ns > own_ns:
            factor = written_ns // own_ns
            # A clipped value is still out of range, whereas an overflow could wrap it into the valid range.
            values[is_written] = np.clip(values[is_written], -(2**62) // factor, 2**62 // factor) * factor
            return
        values[is_written], rest = np.divmod(values[is_written], own_ns // written_ns)
        if is_time:
            values_of(self._columns, MICROS)[is_written] = rest * written_ns // 1_000

    def _reject_large_floats(self, name: str, is_written: Mask) -> None:
        column = self._columns[name]
        assert isinstance(column, Doubles)
        is_large = column.valid & np.isfinite(column.values) & (np.abs(column.values) > MAX_FLOAT)
        self._reject_misfits(np.flatnonzero(is_large & is_written & self._is_ok), name)

    def _convert_values(self, name: str, writer: AvroType, sql_type: SqlType, is_written: Mask) -> None:
        column = self._columns[name]
        assert isinstance(column, Spans)
        rows = np.flatnonzero(is_written & (column.length >= 0))
        schema = fastavro.parse_schema(_plain_schema(writer, "value"))
        values = []
        for row, datum in zip(rows.tolist(), column.take(rows).tolist(), strict=True):
            value: Any = datum if self._is_ok[row] else None
            try:
                if sql_type.members and value is not None:
                    if writer.kind == "union":  # the span lacks the index of its branch
                        raise ValueError(writer.kind)
                    value = fastavro.schemaless_reader(io.BytesIO(value), schema, None)
                values.append(adapt_value(value, writer, sql_type))
            except ValueError:
                values.append(None)
                self._reject_misfits(np.array([row]), name)
        self._replace_rows({name: column_of(values, sql_type)}, rows)

    def _read_tombstones(self) -> None:
        records = self._records
        rules = self._rules
        is_tombstone = (records.value.length < 0) & (records.key.length >= 0)
        is_tombstone &= ~null_value_longs(records, TICK_HEADER).valid
        keys = {}
        for row in np.flatnonzero(is_tombstone).tolist():
            try:
                keys[row] = rules.parse_record_key(records.key.bytes_at(row) or b"")
            except ValueError:
                message = f"the key of a tombstone is no value of {', '.join(rules.record_key)}"
                self._reject(np.array([row]), "InvalidKey", message)
        if not keys:
            return
        self._clear_invalid_rows()
        rows = np.array(list(keys))
        parts = zip(rules.record_key, zip(*keys.values(), strict=True), strict=True)
        columns = {name: column_of(values, rules.types[name]) for name, values in parts}
        self._replace_rows(columns | {TOMBSTONE: longs(np.ones_like(rows))}, rows)
        self._is_ok[rows] = True

    def _clear_invalid_rows(self) -> None:
        rows = np.where(self._is_ok, np.arange(len(self._is_ok)), -1)
        self._columns = {name: take_or_null(column, rows) for name, column in self._columns.items()}

    def _replace_rows(self, replacements: Mapping[str, Column], rows: I64) -> None:
        order = np.arange(len(self._is_ok))
        order[rows] = len(order) + np.arange(len(rows))
        for name, replacement in replacements.items():
            self._columns[name] = take(concat_columns([self._columns[name], replacement]), order)

    def _reject_misfits(self, rows: I64, name: str) -> None:
        self._reject(rows, "InvalidField", f"field {name}: the value does not fit {self._rules.types[name].name}")

    def _reject(self, rows: I64, error_type: str, message: str) -> None:
        self._is_ok[rows] = False
        self._errors += (RowError(row, STAGE, error_type, message) for row in rows.tolist())


def _plain_schema(shape: AvroType, name: str) -> Any:
    """Return a part of a schema as a schema of its own, without logical types and references."""
    match shape.kind:
        case "union":
            return [_plain_schema(branch, f"{name}_{i}") for i, branch in enumerate(shape.branches)]
        case "record":
            fields = [
                {"name": field.name, "type": _plain_schema(field.shape, f"{name}_{i}")}
                for i, field in enumerate(shape.fields)
            ]
            return {"type": "record", "name": name, "fields": fields}
        case "enum":
            return {"type": "enum", "name": name, "symbols": list(shape.symbols)}
        case "fixed":
            return {"type": "fixed", "name": name, "size": shape.size}
    if shape.items is None:
        return shape.kind
    return {"type": shape.kind, "items" if shape.kind == "array" else "values": _plain_schema(shape.items, name)}
