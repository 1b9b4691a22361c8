"""Decides and decodes the encodings of a database's columns in Debezium's records: the unit of a time, the form of a decimal.

Records without a schema do not state these. An "encoding" is named like the logical type that a schema would have.

A single value often has two meanings: 140486400000000000 is 1974 in nanoseconds and 6421 in microseconds, and "1500" is also
Base64. So the first records that show the encoding of a column decide it for all its values. The copier stores that decision.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime
from typing import Any

from fluvial.base.formats.avro.change_fields import DOUBT, Doubt
from fluvial.base.formats.avro.sql_types import TIMESTAMPS, TOMBSTONE, SqlType, parse_sql_type
from fluvial.base.formats.columnar.records import RowError
from fluvial.producers.external.absent_values import DeclaredDefault
from fluvial.producers.external.fields import INVALID_FIELD, VALIDATE, FieldMapping
from fluvial.producers.external.logical_types import DECIMAL, TEXT, EncodedTime, LogicalType, decode_decimal
from fluvial.producers.external.row_images import RowChange
from fluvial.stream_apps.declare.external import External

_BASE64 = re.compile(r"([A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}([A-Za-z0-9+/]{2}|[A-Za-z0-9+/]=|==)")
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")
# The sizes that show the unit of a time: about 1980 to 2250. In a finer unit, they are in the first months of 1970.
_TIMESTAMP_SIZES = {
    "io.debezium.time.NanoTimestamp": range(3 * 10**17, 9 * 10**18),
    "io.debezium.time.MicroTimestamp": range(3 * 10**14, 10**16),
    "io.debezium.time.Timestamp": range(10**11, 10**13),
}
# DECIMAL(18, 3), which cannot be told from a type whose digits nobody has stated.
_PLAIN_DECIMAL = parse_sql_type("DECIMAL(18,3)")
_DATE = LogicalType("io.debezium.time.Date")
# An integer such as 20260301. As days, it would be after the year 9999.
_COMPACT_DATES = range(1000_01_01, 9999_12_32)
# Debezium writes PostgreSQL's infinity as a number near the end of 64 bits, or as a date beyond that many microseconds.
_INFINITE_MICROS = 9_223_372 * 10**12
# In some versions, the days of the date infinity overflow 32 bits and turn negative: one number in changes, two in snapshots.
_INFINITE_DAYS = (-2_147_472_692, -622_191_234, -622_191_233)
_INFINITIES = {"infinity": datetime.max.replace(tzinfo=UTC), "-infinity": datetime.min.replace(tzinfo=UTC)}


class ColumnDecoder:
    """Decodes the values of changes by the types of their columns. Thread-safe.

    Attributes:
        encodings: the logical type that was decided for a column, by its path and SQL type. Other modules keep their decisions
            here too, so that the copier stores them: the units of epoch numbers ($unit), the names in a partition's first records
            ($columns, $fields), and the form of its record keys ($record_key).
    """

    def __init__(self, source: External, mapping: FieldMapping) -> None:
        self.encodings: dict[str, str] = {}
        self._source = source
        self._is_flattened = source.format != "debezium"
        self._types = {
            path: field.sql_type
            for field in mapping.fields
            if (path := source.fields.get(field.name, field.name)) in mapping.paths
            and field.sql_type is not None
            and field.kind in ("typed", "time")
        }

    def decode(self, changes: Sequence[RowChange]) -> list[RowError]:
        """Decode the times and decimals in the documents of some changes, in place. Return the first error of each record."""
        errors: dict[int, RowError] = {}
        for path, sql_type in self._types.items():
            column = f"{path} {sql_type.name}"
            values = (change.document.get(path) for change in changes)
            usable_values = (value for value in values if not self._is_null(value))
            if column not in self.encodings and (encoding := choose_encoding(usable_values, sql_type)):
                self.encodings.setdefault(column, encoding)
            encoding = self._source.logical_types.get(path) or self.encodings.get(column)
            for change in changes:
                try:
                    decided = TEXT if change.has_schema and _item_type(sql_type).is_decimal else encoding
                    change.document[path] = self._decode_value(change.document.get(path), sql_type, decided, change)
                except ValueError as error:
                    errors.setdefault(
                        change.row, RowError(change.row, VALIDATE, INVALID_FIELD, f"field {path}: {error}")
                    )
        return list(errors.values())

    def _is_null(self, value: Any) -> bool:
        return value is None or (bool(self._source.nulls) and str(value) in self._source.nulls)

    def _decode_value(self, value: Any, sql_type: SqlType, encoding: str | None, change: RowChange) -> Any:
        if isinstance(value, list) and sql_type.carrier == "array":
            return [self._decode_value(item, sql_type.item, encoding, change) for item in value]
        is_time = sql_type.name in (*TIMESTAMPS, "DATE", "TIME")
        if isinstance(value, DeclaredDefault) or not (is_time or sql_type.is_decimal):
            return value
        if self._is_null(value):
            return None
        if sql_type.is_decimal:
            # Rows that Debezium has flattened (taken out of their change event) count as plain records: digits are a number.
            return _decode_number(value, sql_type, encoding or (TEXT if self._is_flattened else None))
        if type(value) is int and abs(value) < _INFINITE_MICROS:
            value = self._decode_time(value, sql_type, encoding)
        if (infinity := _name_infinity(value)) is None:
            return value
        if self._is_null(infinity):
            return None
        if not change.document.get(TOMBSTONE):
            change.document.setdefault(DOUBT, Doubt.INFINITE_TIME)
        return _clamp(infinity, sql_type)

    def _decode_time(self, number: int, sql_type: SqlType, encoding: str | None) -> Any:
        if sql_type.name == "DATE":
            return number if number in _COMPACT_DATES else _DATE.decode(number)
        if sql_type.name in TIMESTAMPS and (
            self._source.time_unit != "auto" or (self._is_flattened and encoding is None)
        ):
            return number
        if number == 0 and sql_type.name in TIMESTAMPS:  # the same in all units
            encoding = encoding or next(iter(_TIMESTAMP_SIZES))
        if encoding is None:
            raise ValueError("the unit of this time is unclear; declare it with logical_types")
        if _show_encoding(number, sql_type) not in (None, encoding):
            raise ValueError(f"this time seems to have another unit than its column, {encoding}; declare logical_types")
        decoded = LogicalType(encoding).decode(number)
        # Outside the format debezium, an epoch number is an instant, whatever ``time_zone`` says.
        return EncodedTime(number, "instant", decoded.unit_ns) if self._is_flattened else decoded


def choose_encoding(values: Iterable[Any], sql_type: SqlType) -> str | None:
    """Return the logical type that most values of a column show, or None. Of two units, a tie goes to the finer one."""
    items = (item for value in values for item in (value if isinstance(value, list) else [value]))
    votes = Counter(_show_encoding(item, _item_type(sql_type)) for item in items)
    encoding = max([*_TIMESTAMP_SIZES, TEXT, DECIMAL], key=votes.__getitem__)
    return encoding if votes[encoding] else None


def _item_type(sql_type: SqlType) -> SqlType:
    return _item_type(sql_type.item) if sql_type.carrier == "array" else sql_type


def _show_encoding(value: Any, sql_type: SqlType) -> str | None:
    """Return the encoding that one value clearly shows, or None."""
    if type(value) is int and sql_type.name in TIMESTAMPS:
        return next((name for name, sizes in _TIMESTAMP_SIZES.items() if abs(value) in sizes), None)
    if type(value) is not str or not sql_type.is_decimal or value == "Infinity":
        return None
    if _BASE64.fullmatch(value):
        return None if value.isdigit() else DECIMAL
    return TEXT if _NUMBER.fullmatch(value) else None


def _decode_number(value: Any, sql_type: SqlType, encoding: str | None) -> Any:
    if isinstance(value, dict):
        return decode_decimal(value.get("value"), value.get("scale"))
    if not isinstance(value, str) or encoding == TEXT or value == "Infinity":
        return value
    if encoding is None and _BASE64.fullmatch(value):
        raise ValueError(f"these digits may be Base64; declare logical_types, with '{TEXT}' if they are not")
    if encoding is not None and not _BASE64.fullmatch(value):
        raise ValueError("unlike the earlier values of its column, this one is not Base64; declare logical_types")
    if encoding is None:
        return value
    if sql_type == _PLAIN_DECIMAL:
        raise ValueError(
            "the record does not say the scale of this number, nor does a plain DECIMAL; "
            f"declare the digits that it has in the database, or logical_types with '{DECIMAL}(SCALE)'"
        )
    return decode_decimal(value, sql_type.scale)


def _name_infinity(value: Any) -> str | None:
    if isinstance(value, EncodedTime) and value.kind == "date" and value in _INFINITE_DAYS:
        return "infinity"
    if isinstance(value, int):
        micros = value * value.unit_ns // 1_000 if isinstance(value, EncodedTime) else value
        if max(abs(value), abs(micros)) >= _INFINITE_MICROS:
            return "infinity" if value > 0 else "-infinity"
    return value if isinstance(value, str) and value in _INFINITIES else None


def _clamp(infinity: str, sql_type: SqlType) -> date:
    """Return the first or last moment of the years 1 to 9999, which compare with all other times as the infinities do."""
    return _INFINITIES[infinity].date() if sql_type.name == "DATE" else _INFINITIES[infinity]
