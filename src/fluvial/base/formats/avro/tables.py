"""What the records of a SQL table must satisfy beyond their Avro types. Producers and readers find it in the schema.

`TableRules` checks decoded columns against these rules, and builds and parses the record keys of a table. The records of a
changing table may be change data, with hidden fields that mark a deletion (`TOMBSTONE`), a truncation, a row of the database's
snapshot, or the columns whose values are left out (`UNCHANGED`).
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np

from fluvial.base.formats.avro.change_fields import UNCHANGED
from fluvial.base.formats.avro.sql_types import (
    IS_SNAPSHOT,
    IS_TRUNCATION,
    MICROS,
    SQL_DEFAULT,
    SQL_TABLE,
    SQL_TYPE,
    TOMBSTONE,
    SqlType,
    TableCheck,
    parse_sql_type,
)
from fluvial.base.formats.avro.sql_values import decode_integer, encode_integer, find_misfits, stored_values
from fluvial.base.formats.avro.uuids import lower_uuids
from fluvial.base.formats.columnar.columns import longs, repeat_text, spans_from_strings, values_of
from fluvial.base.formats.columnar.records import I64, Column, Longs, Mask, Spans, is_null


@dataclass(frozen=True, slots=True)
class TableRules:
    """The rules of one table.

    Attributes:
        types: the SQL type of each column.
        record_key: the columns from which producers make the record key.
        time: the column with the event time. It is stored split, as milliseconds and the hidden field `MICROS`.
        not_null: the columns that need a value.
        primary_key: empty unless it is a changing table.
        version: the columns that decide which record of a primary key is the newest.
        deleted: a column that is true in the records that delete their row.
        checks: the ``CHECK`` constraints.
        time_digits: the digits after the second to which times are rounded, by column.
        defaults: the values for absent fields, by column, as JSON has them.
        new_names: the names of renamed columns, by their old names.
        arrival_time: a column that gets Kafka's timestamp of each record.
    """

    types: Mapping[str, SqlType]
    record_key: Sequence[str]
    time: str | None
    not_null: Sequence[str]
    primary_key: Sequence[str]
    version: Sequence[str]
    deleted: str | None
    checks: Sequence[TableCheck] = ()
    time_digits: Mapping[str, int] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)
    new_names: Mapping[str, str] = field(default_factory=dict)
    arrival_time: str | None = None

    @classmethod
    def of(cls, schema: Mapping[str, Any]) -> Self | None:
        """Return the rules in a schema; None unless it describes a SQL table."""
        if SQL_TABLE not in schema:
            return None
        types = {one["name"]: parse_sql_type(one[SQL_TYPE]) for one in schema["fields"] if SQL_TYPE in one}
        defaults = {one["name"]: one[SQL_DEFAULT] for one in schema["fields"] if SQL_DEFAULT in one}
        new_names = {alias: one["name"] for one in schema["fields"] for alias in one.get("aliases", ())}
        rules = dict(schema[SQL_TABLE])
        checks = [TableCheck(check["condition"], tuple(check["columns"])) for check in rules.pop("checks", ())]
        return cls(types, checks=checks, defaults=defaults, new_names=new_names, **rules)

    def split_time(self, columns: Mapping[str, Column]) -> dict[str, Column]:
        """Return columns as the schema stores them: with rounded times, and the event time split into ms and `MICROS`.

        If the given columns lack `MICROS`, their event time must be in microseconds.
        """
        fields = dict(columns)
        is_split = MICROS in fields
        for name in self.time_digits.keys() & fields.keys():
            times = values_of(fields, name)
            if name == self.time and is_split:
                times = times * 1_000 + values_of(fields, MICROS)
                is_split = False
            fields[name] = Longs(round_times(times, self.types[name], self.time_digits[name]), ~is_null(fields[name]))
        if self.time is None or is_split:
            return fields
        millis, micros = np.divmod(values_of(fields, self.time), 1_000)
        return {**fields, self.time: Longs(millis, ~is_null(fields[self.time])), MICROS: longs(micros)}

    def find_deletions(self, columns: Mapping[str, Column]) -> Mask:
        """Return which records have no row: they delete one, or concern a whole source table."""
        is_deletion = np.zeros(len(next(iter(columns.values()))), np.bool_)
        for name in (TOMBSTONE, self.deleted, IS_TRUNCATION):
            if name is not None and name in columns:
                is_deletion |= values_of(columns, name) != 0
        return is_deletion

    def read_row_times(self, columns: Mapping[str, Column], name: str) -> Longs:
        """Return the times by which the records of a changing table expire, in epoch ms. A deletion is never too old."""
        return Longs(values_of(columns, name) // 1_000, ~is_null(columns[name]) & ~self.find_deletions(columns))

    def find_unchanged(self, columns: Mapping[str, Column], name: str, is_chosen: Mask) -> Mask:
        """Return which of the chosen rows lack the value of a column because the database has left it out as unchanged."""
        is_unchanged = np.zeros_like(is_chosen)
        if UNCHANGED in self.types:
            is_unchanged[is_chosen] = _is_listed(name, columns[UNCHANGED], is_chosen)
        return is_unchanged

    def find_missing(self, columns: Mapping[str, Column]) -> Iterator[tuple[str, Mask]]:
        """Yield each required column with nulls, and the rows that lack a value. A deletion needs only its key and version."""
        for name in self.not_null:
            is_missing = is_null(columns[name])
            if not np.count_nonzero(is_missing):
                continue
            if self.primary_key and name not in self.primary_key:
                is_missing &= values_of(columns, TOMBSTONE) == 0
                if self.deleted and name not in (*self.version, *self.record_key):
                    is_missing &= values_of(columns, self.deleted) == 0
                if UNCHANGED in self.types:
                    is_missing &= ~self.find_unchanged(columns, name, is_missing)
            if IS_TRUNCATION in self.types:
                deletes_or_ends_snapshot = (values_of(columns, TOMBSTONE) != 0) | (values_of(columns, IS_SNAPSHOT) != 0)
                is_missing &= (values_of(columns, IS_TRUNCATION) == 0) | ~deletes_or_ends_snapshot
            yield name, is_missing

    def find_misfits(self, columns: Mapping[str, Column]) -> Iterator[tuple[str, Mask]]:
        """Yield each column, and the rows whose values are not of its type."""
        for name, sql_type in self.types.items():
            if name == self.time and sql_type.bounds is not None:
                millis = values_of(columns, name)
                micros = values_of(columns, MICROS)
                least, greatest = sql_type.bounds
                yield name, (millis < least // 1_000) | (millis > greatest // 1_000) | (micros < 0) | (micros > 999)
            else:
                yield name, find_misfits(columns[name], sql_type)

    def record_keys(self, columns: Mapping[str, Column]) -> Spans:
        """Return the record key of each row: the text of one stored value, or a JSON array of several.

        Null gives the empty key, because Kafka would send the repetitions of a record without a key to any partition.
        """
        if not self.record_key:
            return repeat_text("", len(next(iter(columns.values()))))
        parts = [(_as_canonical(columns[name], self.types[name]), self.types[name]) for name in self.record_key]
        if len(parts) > 1:
            rows = zip(*(_key_values(column, kind) for column, kind in parts), strict=True)
            return spans_from_strings(
                list(map(json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode, rows))
            )
        [(column, kind)] = parts
        if isinstance(column, Spans) and kind.carrier == "string":
            return Spans(column.buffer, column.start, np.maximum(column.length, 0))
        if isinstance(column, Longs):
            digits = column.values.astype(np.bytes_)
            lengths = np.char.str_len(digits) * column.valid
            return Spans(digits.view(np.uint8), np.arange(len(digits)) * digits.itemsize, lengths)
        return spans_from_strings(["" if value is None else str(value) for value in _key_values(column, kind)])

    def parse_record_key(self, key: bytes) -> list[Any]:
        """Return the stored values of ``record_key``.

        Raises:
            ValueError: the key does not have the form that `record_keys` gives it.
        """
        types = [self.types[name] for name in self.record_key]
        try:
            parts = json.loads(key, parse_int=str, parse_float=str) if len(types) > 1 else [key.decode()]
        except RecursionError:
            raise ValueError("nested too deeply") from None
        if not isinstance(parts, list) or not all(isinstance(part, str) for part in parts):
            raise ValueError("no array of numbers and texts")
        return [_parse_key_value(part, sql_type) for part, sql_type in zip(parts, types, strict=True)]


def round_times(micros: I64, sql_type: SqlType, digits: int) -> I64:
    """Round halves away from zero, as DuckDB does, but not beyond the greatest value."""
    assert sql_type.bounds is not None
    unit = 10 ** (6 - digits)
    rounded: I64 = np.sign(micros) * ((np.abs(micros) + unit // 2) // unit * unit)
    return rounded.clip(max=sql_type.bounds[1] // unit * unit)


def _is_listed(name: str, lists: Column, is_chosen: Mask) -> Mask:
    assert isinstance(lists, Spans)
    texts = lists.take(np.flatnonzero(is_chosen)).tolist()
    return np.array([name.encode() in (text or b"").split(b",") for text in texts], np.bool_)


def _as_canonical(column: Column, sql_type: SqlType) -> Column:
    return lower_uuids(column) if isinstance(column, Spans) and sql_type.name == "UUID" else column


def _key_values(column: Column, sql_type: SqlType) -> list[Any]:
    values = column.tolist() if sql_type.members and isinstance(column, Spans) else stored_values(column, sql_type)
    return [None if value is None else _key_value(value, sql_type) for value in values]


def _key_value(stored: Any, sql_type: SqlType) -> Any:
    if isinstance(stored, bytes):
        return decode_integer(stored) if sql_type.is_decimal else stored.hex()
    # The sum makes 1 of true, and 0.0 of −0.0.
    return stored if isinstance(stored, str) else stored + 0


def _parse_key_value(text: str, sql_type: SqlType) -> Any:
    if sql_type.members:
        raise ValueError("a nested value")
    if sql_type.is_decimal:
        return encode_integer(int(text))
    if sql_type.carrier == "bytes":
        return bytes.fromhex(text)
    if sql_type.carrier == "string":
        return text.encode()
    if sql_type.carrier in ("float", "double"):
        return float(text)
    least, greatest = sql_type.bounds or (0, 1)
    if not least <= int(text) <= greatest:
        raise ValueError("out of range")
    return int(text)
