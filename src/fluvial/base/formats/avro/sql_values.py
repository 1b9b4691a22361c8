"""Converts and checks the values of SQL types, in the columns that the Avro encoder and decoder use.

A "stored value" is what Avro has without logical types: a date is an integer, a decimal is its two's complement. The "carrier" of
a SQL type is the Avro type that stores it. A "misfit" is a value that the carrier allows but the SQL type does not, such as 300
in a TINYINT. The column of a list, struct or map has the Avro encoding of each value, so the rest of fluvial passes it on like
any bytes.
"""

import io
import json
from collections.abc import Sequence
from functools import cache
from typing import Any, NoReturn

import fastavro
import numpy as np

from fluvial.base.formats.avro import decode_kernel
from fluvial.base.formats.avro.decode_program import DecodeProgram
from fluvial.base.formats.avro.intervals import parse_interval
from fluvial.base.formats.avro.schema import AvroType, ColumnLayout, without_logical_types
from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.base.formats.avro.uuids import find_uuids
from fluvial.base.formats.columnar.columns import doubles, longs, read_only, spans_from_strings
from fluvial.base.formats.columnar.decimals import decimal_words
from fluvial.base.formats.columnar.records import I64, Column, Doubles, Longs, Mask, Spans, StringLists
from fluvial.base.formats.durations import DAY_US

_UNITS_NS = {"date": DAY_US * 1_000, "millis": 1_000_000, "micros": 1_000, "nanos": 1}
# What Avro's resolution rules let each carrier read, besides itself.
_PROMOTED = {
    "int": ("long",),
    "long": ("int",),
    "float": ("int", "long"),
    "double": ("int", "long", "float"),
    "string": ("enum",),
    "bytes": ("fixed",),
}
MAX_FLOAT = float(np.finfo(np.float32).max)


def unit_ns(logical_type: str) -> int | None:
    """Return the unit of a logical type in nanoseconds; None unless it is a date or a time."""
    return _UNITS_NS.get(logical_type.rpartition("-")[2])


def encode_integer(number: int) -> bytes:
    """Return the stored value of a decimal, from its digits without the point."""
    return number.to_bytes(number.bit_length() // 8 + 1, "big", signed=True)


def decode_integer(stored: bytes) -> int:
    """Return the digits of a stored decimal as an integer, without the point."""
    return int.from_bytes(stored, "big", signed=True)


def column_of(values: Sequence[Any], sql_type: SqlType) -> Column:
    """Return stored values as a column. None is null."""
    if sql_type.members:
        schema = _plain_schema(sql_type)
        return spans_from_strings([None if value is None else _write(value, schema) for value in values])
    if sql_type.carrier in ("string", "bytes"):
        return spans_from_strings(values)
    is_valid = np.array([value is not None for value in values], np.bool_)
    numbers = [0 if value is None else value for value in values]
    return doubles(numbers, is_valid) if sql_type.carrier in ("float", "double") else longs(numbers, is_valid)


def stored_values(column: Column, sql_type: SqlType) -> list[Any]:
    """Return a column as a list of stored values. A list, struct or map is None in rows that the decoder has left empty."""
    if isinstance(column, Longs | Doubles):
        numbers = column.values.astype(np.bool_) if sql_type.carrier == "boolean" else column.values
        return [
            number if is_valid else None
            for number, is_valid in zip(numbers.tolist(), column.valid.tolist(), strict=True)
        ]
    assert isinstance(column, Spans)
    data = column.tolist()
    if sql_type.members:
        # As the items of one array, all values are read in one call.
        block = _write(sum(map(bool, data)), "long") + b"".join(filter(None, data)) + b"\0"
        array: Any = fastavro.schemaless_reader(io.BytesIO(block), _plain_array_schema(sql_type), None)
        values = iter(array)
        return [next(values) if datum else None for datum in data]
    if sql_type.carrier == "string":
        return [None if text is None else text.decode(errors="replace") for text in data]
    return data


def has_span_items(sql_type: SqlType) -> bool:
    """Return whether a type is a list of strings or bytes, which `split_lists` can read."""
    return sql_type.carrier == "array" and sql_type.item.carrier in ("string", "bytes")


def split_lists(lists: Spans) -> StringLists:
    """Return the items of lists of strings or bytes, without a Python object for each. A null list has none."""
    program = DecodeProgram(ColumnLayout(()))
    program.add_span_list()
    buffer = read_only(lists.buffer)
    lengths = np.maximum(lists.length, 0)
    # An item has at least one byte. The unused room takes no memory.
    out = decode_kernel.new_columns(
        len(lists), longs=0, doubles=0, spans=0, strings=1, double_lists=0, room=int(lengths.sum())
    )
    entries = np.where(lengths > 0, 0, -1)
    loops = np.empty((2, decode_kernel.MAX_LOOPS), np.int64)
    decode_kernel.decode(
        buffer, lists.start, lengths, entries, np.array(program.code), np.zeros(1, np.int64), 0, loops, 0, out
    )
    [offsets] = out.string_offsets
    return StringLists(offsets, Spans(buffer, out.string_start[0], out.string_length[0])[: offsets[-1]])


def member_values(values: Sequence[Any], sql_type: SqlType, member: str) -> tuple[list[Any], I64]:
    """Return the items of lists, the values of maps or one member of structs, and the offsets of each value's part."""
    if sql_type.carrier == "record":
        return [None if value is None else value.get(member) for value in values], np.arange(len(values) + 1)
    groups = [() if value is None else value.values() if sql_type.carrier == "map" else value for value in values]
    return [item for group in groups for item in group], np.cumsum([0, *map(len, groups)])


def find_misfits(column: Column, sql_type: SqlType) -> Mask:
    """Return which values their Avro type allows, but not their SQL type."""
    if isinstance(column, Longs) and sql_type.bounds is not None:
        return (column.values < sql_type.bounds[0]) | (column.values > sql_type.bounds[1])
    is_misfit = np.zeros(len(column), np.bool_)
    if not isinstance(column, Spans):
        return is_misfit
    if sql_type.members and _can_misfit(sql_type):
        return _find_nested_misfits(stored_values(column, sql_type), sql_type)
    if sql_type.bounds is not None:
        least, greatest = sql_type.bounds
        longest = int(column.length.max(initial=0))
        if longest <= 8 and 1 << 8 * longest <= min(-least, greatest):  # too short for any misfit
            return is_misfit
        low_words = decimal_words(column)[:, 0]
        is_misfit = (low_words < max(least, -(2**63))) | (low_words > min(greatest, 2**63 - 1))
        for row in np.flatnonzero(column.length > 8).tolist():
            is_misfit[row] = not least <= decode_integer(column.bytes_at(row) or b"") <= greatest
    elif sql_type.name == "UUID":
        is_misfit = (column.length >= 0) & ~find_uuids(column)
    elif sql_type.name == "JSON":
        is_misfit[:] = [text is not None and not _is_json(text) for text in column.tolist()]
    elif sql_type.labels:
        allowed = {None, *map(str.encode, sql_type.labels)}
        is_misfit[:] = [text not in allowed for text in column.tolist()]
    elif sql_type.name == "INTERVAL":
        is_misfit[:] = [text is not None and not _is_interval(text) for text in column.tolist()]
    return is_misfit


def is_stored_alike(writer: AvroType, sql_type: SqlType) -> bool:
    """Return whether a writer's type, which is no union, has the encoding and the meaning of a SQL type."""
    if (writer.kind, writer.annotation, writer.scale) != (sql_type.carrier, sql_type.logical, sql_type.scale):
        return False
    members = {"": writer.items} if writer.items else {field.name: field.shape for field in writer.fields}
    return list(members) == [name for name, _ in sql_type.members] and all(
        [branch.kind == "null" for branch in members[name].branches] == [True, False]
        and is_stored_alike(members[name].branches[1], member_type)
        for name, member_type in sql_type.members
    )


def adapt_value(value: Any, writer: AvroType, sql_type: SqlType) -> Any:
    """Return a stored value of a writer's type as one of a SQL type.

    Raises:
        ValueError: the SQL type cannot represent the value.
    """
    if value is None:
        return None
    writer = writer.without_null()
    if writer.kind in ("float", "double") and not sql_type.logical and sql_type.carrier in ("int", "long", "float"):
        return _narrow_float(value, sql_type)
    is_readable = writer.kind in (sql_type.carrier, *_PROMOTED.get(sql_type.carrier, ()))
    if not is_readable or (writer.annotation == "decimal") != sql_type.is_decimal:
        raise ValueError(writer.kind)
    if writer.kind == "record":
        shapes = {field.name: field.shape for field in writer.fields}
        return {
            name: adapt_value(value[name], shapes[name], member) for name, member in sql_type.members if name in shapes
        }
    if writer.items is not None and writer.kind == "map":
        return {key: adapt_value(item, writer.items, sql_type.item) for key, item in value.items()}
    if writer.items is not None:
        return [adapt_value(item, writer.items, sql_type.item) for item in value]
    if sql_type.is_decimal:
        return _rescale(value, sql_type.scale - writer.scale)
    if (written_ns := unit_ns(writer.annotation)) and (own_ns := unit_ns(sql_type.logical)):
        value = value * written_ns // own_ns
    if sql_type.bounds is not None and not sql_type.bounds[0] <= value <= sql_type.bounds[1]:
        raise ValueError(value)
    return value


def _narrow_float(value: float, sql_type: SqlType) -> float:
    if sql_type.bounds is None:
        if MAX_FLOAT < abs(value) < float("inf"):
            raise ValueError(value)
        return value
    if not (value.is_integer() and sql_type.bounds[0] <= value <= sql_type.bounds[1]):
        raise ValueError(value)
    return int(value)


def _rescale(stored: bytes, further_digits: int) -> bytes:
    number = decode_integer(stored)
    # A schema can declare any scale. The power is capped, because none above the number divides it anyway.
    divisor = 10 ** min(max(-further_digits, 0), 3 * len(stored))
    if number % divisor:
        raise ValueError("digits would be lost")
    return encode_integer(number // divisor * 10 ** max(further_digits, 0))


def _can_misfit(sql_type: SqlType) -> bool:
    if sql_type.members:
        return any(_can_misfit(member) for _, member in sql_type.members)
    return sql_type.name not in ("BOOLEAN", "BIGINT", "FLOAT", "DOUBLE", "VARCHAR", "BLOB")


def _find_nested_misfits(values: Sequence[Any], sql_type: SqlType) -> Mask:
    if not sql_type.members:
        return find_misfits(column_of(values, sql_type), sql_type)
    is_misfit = np.zeros(len(values), np.bool_)
    for name, member_type in sql_type.members:
        items, offsets = member_values(values, sql_type, name)
        is_misfit[offsets.searchsorted(np.flatnonzero(_find_nested_misfits(items, member_type)), "right") - 1] = True
    return is_misfit


def _is_json(text: bytes) -> bool:
    try:
        value = json.loads(text.decode(), parse_constant=_reject_constant)
        if b"\\u" in text:  # Python accepts half of a surrogate pair, DuckDB does not
            json.dumps(value, ensure_ascii=False).encode()
    except ValueError, RecursionError:
        return False
    return True


def _is_interval(text: bytes) -> bool:
    try:
        parse_interval(text.decode())
    except ValueError:
        return False
    return True


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(name)


def _write(value: Any, schema: Any) -> bytes:
    datum = io.BytesIO()
    fastavro.schemaless_writer(datum, schema, value)
    return datum.getvalue()


@cache
def _plain_schema(sql_type: SqlType) -> Any:
    return fastavro.parse_schema(without_logical_types(sql_type.as_avro("value")))


@cache
def _plain_array_schema(sql_type: SqlType) -> Any:
    return fastavro.parse_schema({"type": "array", "items": without_logical_types(sql_type.as_avro("value"))})
