"""Converts decimals, dates and UUIDs in their usual forms a column at a time, so that producers need no call for each value.

`sql_columns` tries this shortcut first. It passes the remaining values to `store_scalar`, which defines what a value means, and
has the reasons for those that do not fit. Each ``_convert_…`` function returns the column as the Avro encoder takes it, and which
rows it has converted. In `Spans`, a length of −1 means null.
"""

from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.compiling import brief_kernel, non_negative
from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.base.formats.avro.uuids import UUID_BYTES, find_uuids, format_uuids, lower_uuids
from fluvial.base.formats.columnar.arrow_columns import find_valid, spans_from_arrow
from fluvial.base.formats.columnar.columns import longs, read_only
from fluvial.base.formats.columnar.records import I64, U8, Column, Mask, Spans
from fluvial.producers.convert.time_parser import BY_SIZE, LOCAL, parse_times
from fluvial.producers.convert.values import is_text
from fluvial.producers.convert.written_values import EXACT_DIGITS, WrittenNumber
from fluvial.producers.event_topics import EventField

# mypy: disable-error-code="untyped-decorator"

_DATE_LENGTH = len("2026-03-01")
_DAY_SECONDS = 86_400
# With up to 18 digits, a decimal fits into 64 bits.
_DECIMAL_LIMIT = 10**18
# The least numbers that `encode_integer` gives two bytes, three bytes, and so on.
_LEAST_OF_SIZE = 2 ** np.arange(7, 63, 8)
_MINUS, _POINT, _ZERO, _NINE = b"-.09"
# Stands for a value that has no usual text.
_UNUSUAL = "?"


def convert_usual_values(cells: pa.Array | list[Any], sql_type: SqlType) -> tuple[Column, Mask] | None:
    """Return a column, and which of its rows are finished. The others are null, and the caller must convert them.

    Null cells count as finished. Return None if there is no shortcut for this type or these cells.
    """
    if not sql_type.is_decimal and sql_type.name not in ("DATE", "UUID"):
        return None
    try:
        values = _as_array(cells)
    except UnicodeEncodeError:
        return None
    convert = (
        _convert_decimals if sql_type.is_decimal else _convert_dates if sql_type.name == "DATE" else _convert_uuids
    )
    converted = convert(values, sql_type) if len(values) else None
    return None if converted is None else (converted[0], converted[1] | ~find_valid(values))


def warm_up_usual_values(fields: Sequence[EventField]) -> None:
    """Compile or load the kernels that these fields need."""
    for sql_type in {field.sql_type for field in fields if field.sql_type is not None}:
        convert_usual_values(["1"], sql_type)
        if sql_type.name == "UUID":
            convert_usual_values(pa.nulls(1, pa.uuid()), sql_type)


def _as_array(cells: pa.Array | list[Any]) -> pa.Array:
    if isinstance(cells, list):
        return pa.array(cells if set(map(type, cells)) <= {str, type(None)} else _write_texts(cells), pa.large_string())
    return cells.dictionary_decode() if pa.types.is_dictionary(cells.type) else cells


def _write_texts(values: Sequence[Any]) -> list[str | None]:
    texts: list[str | None] = []
    for value in values:
        kind = type(value)
        if kind is float:
            text = repr(value)
            texts.append(text if len(text) <= EXACT_DIGITS else _UNUSUAL)
        elif kind is WrittenNumber:
            texts.append(value.text)
        elif kind is str or value is None:
            texts.append(value)
        else:
            is_number = kind is Decimal or (kind is int and abs(value) < _DECIMAL_LIMIT)
            texts.append(str(value) if is_number else _UNUSUAL)
    return texts


def _convert_uuids(values: pa.Array, _: SqlType) -> tuple[Column, Mask] | None:
    if values.type == pa.uuid():
        is_valid = find_valid(values)
        numbers = np.frombuffer(values.buffers()[1], np.uint8, len(values) * UUID_BYTES, values.offset * UUID_BYTES)
        return format_uuids(numbers, is_valid), is_valid
    if not is_text(values.type):
        return None
    texts = spans_from_arrow(values)
    is_uuid = find_uuids(texts)
    return lower_uuids(Spans(texts.buffer, texts.start, np.where(is_uuid, texts.length, -1))), is_uuid


def _convert_dates(values: pa.Array, sql_type: SqlType) -> tuple[Column, Mask] | None:
    if values.type == pa.date32():
        days = np.frombuffer(values.buffers()[1], np.int32, len(values), 4 * values.offset)
        is_date = find_valid(values)
    elif is_text(values.type):
        texts = spans_from_arrow(values)
        seconds, status = parse_times(read_only(texts.buffer), texts.start, texts.length, BY_SIZE, 1)
        days = seconds // _DAY_SECONDS
        is_date = (status == LOCAL) & (texts.length == _DATE_LENGTH)
    else:
        return None
    assert sql_type.bounds is not None
    is_date &= (days >= sql_type.bounds[0]) & (days <= sql_type.bounds[1])
    return longs(days, is_date), is_date


def _convert_decimals(values: pa.Array, sql_type: SqlType) -> tuple[Column, Mask] | None:
    if pa.types.is_decimal128(values.type) and values.type.scale == sql_type.scale:
        low, high = np.frombuffer(values.buffers()[1], np.int64, 2 * len(values), 16 * values.offset).reshape(-1, 2).T
        digits = low
        is_number = find_valid(values) & (high == low >> 63)  # the upper 64 bits only repeat the sign
    elif (texts := _as_number_texts(values)) is not None:
        digits = np.zeros(len(texts), np.int64)
        is_number = np.zeros(len(texts), np.bool_)
        _parse_decimals(read_only(texts.buffer), texts.start, texts.length, sql_type.scale, digits, is_number)
    else:
        return None
    assert sql_type.bounds is not None
    least, greatest = sql_type.bounds
    is_number &= (digits >= max(least, -_DECIMAL_LIMIT)) & (digits <= min(greatest, _DECIMAL_LIMIT))
    # Avro stores a decimal as a big-endian integer of variable length, so each span has only the last bytes of its int64.
    sizes = 1 + _LEAST_OF_SIZE.searchsorted(np.abs(digits), "right")
    ends = np.arange(8, 8 * len(digits) + 1, 8)
    return Spans(digits.astype(">i8").view(np.uint8), ends - sizes, np.where(is_number, sizes, -1)), is_number


def _as_number_texts(values: pa.Array) -> Spans | None:
    if is_text(values.type):
        return spans_from_arrow(values)
    if pa.types.is_integer(values.type) or pa.types.is_decimal(values.type):
        return spans_from_arrow(values.cast(pa.large_string()))
    if values.type != pa.float64():
        return None
    texts = spans_from_arrow(values.cast(pa.large_string()))
    return Spans(texts.buffer, texts.start, np.where(texts.length <= EXACT_DIGITS, texts.length, -1))


@brief_kernel
def _parse_decimals(buffer: U8, start: I64, length: I64, scale: int, digits: I64, is_number: Mask) -> None:
    """Parse each text into ``digits``, as its value times 10^``scale``: -19.9 with the scale 2 gives -1990.

    ``is_number`` is set for the texts that are plain decimals, need no rounding, and fit into 18 digits.
    """
    for row in range(len(start)):
        if length[row] <= 0:
            continue
        is_negative = buffer[non_negative(start[row])] == _MINUS
        number, missing_places = 0, scale
        has_point = has_digit = False
        is_usual = True
        for position in range(start[row] + is_negative, start[row] + length[row]):
            byte = buffer[non_negative(position)]
            if byte == _POINT and not has_point:
                has_point = True
            elif not _ZERO <= byte <= _NINE or number >= _DECIMAL_LIMIT // 10:
                is_usual = False
            elif has_point and missing_places == 0:
                is_usual &= byte == _ZERO
            else:
                number = 10 * number + int(byte) - _ZERO
                missing_places -= has_point
                has_digit = True
        for _ in range(missing_places):
            is_usual &= number < _DECIMAL_LIMIT // 10
            number *= 10
        digits[row] = -number if is_negative else number
        is_number[row] = is_usual and has_digit
