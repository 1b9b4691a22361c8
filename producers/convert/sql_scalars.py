"""Converts single Python values to the form in which Avro stores decimals, dates, UUIDs and similar SQL types.

`sql_columns` uses this for the values that it cannot convert a column at a time. Nothing is rounded: a value that does not fit
exactly raises an error. The module also writes values as text or JSON with all their digits. A `WrittenNumber` is a float that
remembers its text in the input.
"""

import base64
import json
import re
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from math import isfinite
from typing import Any
from uuid import UUID

import pyarrow as pa

from fluvial.base.formats.avro.intervals import Interval, format_interval, parse_interval
from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.base.formats.avro.sql_values import encode_integer
from fluvial.base.formats.parsing.timestamps import parse_time_of_day
from fluvial.producers.convert.written_values import EXACT_DIGITS, WrittenBytes, WrittenNumber

_EPOCH_DAY = date(1970, 1, 1).toordinal()
_EXACT = Context(prec=38, Emax=38, traps=[Inexact, InvalidOperation])
# Spreadsheets and data frames store a date as its midnight.
_MIDNIGHT = re.compile(r"[T ]00:00(:00(\.0+)?)?(Z|\+00(:?00)?)?$")
_TWELVE_HOURS = re.compile(r"(?P<hour>0?[1-9]|1[0-2])(?P<rest>:[\d:.]+)\s?(?P<half>[AaPp])\.?[Mm]\.?")
# The text format of COPY doubles the backslash.
_BYTEA = re.compile(r"\\{1,2}x([0-9a-fA-F]*)")
_EXAMPLES = {
    "DATE": " such as 2026-03-01",
    "TIME": " such as 13:30:00",
    "BLOB": " in Base64",
    "INTERVAL": " such as P1DT2H or 1 day 02:00:00",
}


class RoundedNumberError(ValueError):
    """A double has too many digits to tell which decimal number was meant."""


def store_scalar(value: Any, sql_type: SqlType) -> Any:
    """Return the stored value of a decimal, date, time of day, UUID, BLOB, JSON, enum or interval.

    Raises:
        ValueError, TypeError, ArithmeticError, RecursionError: the value does not fit the type.
    """
    if sql_type.is_decimal:
        return _store_decimal(value, sql_type.scale)
    if sql_type.name == "BLOB":
        return _store_blob(value.data if isinstance(value, WrittenBytes) else value)
    if sql_type.name == "JSON":
        return (as_text(value) if isinstance(value, str | bytes) else write_json(value)).encode()
    if sql_type.labels:
        return as_text(value).encode()
    if sql_type.name == "INTERVAL":
        return _store_interval(value)
    text = as_text(value).strip()
    if sql_type.name == "UUID":
        return str(UUID(text))
    if sql_type.name == "DATE":
        return date.fromisoformat(_MIDNIGHT.sub("", text)).toordinal() - _EPOCH_DAY
    clock = _parse_clock(text)
    if clock.tzinfo is not None or ":" not in text:
        raise ValueError(text)
    return ((clock.hour * 60 + clock.minute) * 60 + clock.second) * 1_000_000 + clock.microsecond


def describe_misfit(sql_type: SqlType, error: Exception | None = None) -> str:
    """Return why a value is rejected."""
    if isinstance(error, RoundedNumberError):
        return (
            f"a floating-point number of more than {EXACT_DIGITS} digits is no exact {sql_type.name} (give it as text)"
        )
    return f"not a valid {sql_type.name}{_EXAMPLES.get(sql_type.name, '')}"


def as_text(value: Any) -> str:
    """Return a single value as JSON writes it, without quotes.

    Raises:
        TypeError, ValueError: the value is an object or a list, or bytes that are not UTF-8.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, bool):
        return json.dumps(value)
    # The formats of external topics have further classes with these attributes.
    if hasattr(value, "isoformat"):
        return str(value.isoformat())
    if hasattr(value, "text"):
        return str(value.text)
    if isinstance(value, Mapping | list | tuple):
        raise TypeError(type(value))
    return str(value)


def parse_decimal(value: Any) -> Decimal:
    """Return a number in any spelling that a double may have.

    Raises:
        ValueError, TypeError, ArithmeticError: the value is not a number.
    """
    text = as_text(value).replace("−", "-")
    if "_" in text:  # Python would read the code 12_34 as a number
        raise ValueError(text)
    return Decimal(text)


def parse_bytea(text: str) -> bytes | None:
    r"""Return the bytes that PostgreSQL writes as ``\x01ff``; None for any other text."""
    match = _BYTEA.fullmatch(text)
    return bytes.fromhex(match[1]) if match and len(match[1]) % 2 == 0 else None


def _store_blob(value: Any) -> bytes:
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    data = parse_bytea(value) if isinstance(value, str) else None
    return base64.b64decode(value, validate=True) if data is None else data


def _parse_clock(text: str) -> time:
    """Parse ISO 8601, also with an hour of one digit, or with AM or PM."""
    if match := _TWELVE_HOURS.fullmatch(text):
        hour = int(match["hour"]) % 12 + (12 if match["half"] in "Pp" else 0)
        text = f"{hour}{match['rest']}"
    return parse_time_of_day(f"0{text}" if text[1:2] == ":" else text)


def _store_interval(value: Any) -> str:
    if isinstance(value, timedelta):
        value = f"{value.days} days {value.seconds} seconds {value.microseconds} microseconds"
    elif isinstance(value, pa.MonthDayNano):
        value = format_interval(Interval(value.months, value.days, value.nanoseconds // 1_000))
    return format_interval(parse_interval(as_text(value)))


def _store_decimal(value: Any, scale: int) -> bytes:
    number = parse_decimal(value)
    is_double = isinstance(value, float) and not isinstance(value, WrittenNumber)
    if is_double and max(len(number.normalize().as_tuple().digits), number.adjusted() + 1) > EXACT_DIGITS:
        raise RoundedNumberError
    return encode_integer(int(number.scaleb(scale, _EXACT).to_integral_exact(context=_EXACT)))


_write_scalar = json.JSONEncoder(ensure_ascii=False, default=as_text).encode


def write_json(value: Any) -> str:
    """Return a value as JSON. Unlike `json.dumps`, this keeps all digits of numbers."""
    if type(value) is int or (type(value) is float and isfinite(value)):
        return repr(value)
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{_write_scalar(str(name))}:{write_json(item)}" for name, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(write_json, value)) + "]"
    if isinstance(value, WrittenNumber | Decimal):
        return as_text(value)
    return _write_scalar(value)
