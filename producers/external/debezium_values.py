"""Values of Debezium that are not what they look like: placeholders, and logical types that no schema names. Pure."""

import base64
import hashlib
import json
import re
from typing import Any
from uuid import UUID

from fluvial.formats.avro.sql_types import TIMESTAMPS, SqlType
from fluvial.producers.external.logical_types import LogicalType, decode_decimal

_PLACEHOLDER = "__debezium_unavailable_value"
_BYTES = _PLACEHOLDER.encode()
# As a text, as bytes, as bytes in JSON, as an hstore, and as a UUID.
_PLACEHOLDERS = frozenset(
    {
        _PLACEHOLDER,
        _BYTES,
        base64.b64encode(_BYTES).decode(),
        json.dumps({_PLACEHOLDER: _PLACEHOLDER}, separators=(",", ":")),
        str(UUID(bytes=hashlib.md5(_BYTES, usedforsecurity=False).digest(), version=3)),
    }
)
_BASE64 = re.compile(r"([A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}([A-Za-z0-9+/]{2}|[A-Za-z0-9+/]=|==)")
# The sizes that tell the unit of a time. Between them, two units are likely: 9999-12-31 in ms is 1978 in µs.
_TIMESTAMP_SIZES = {
    "io.debezium.time.Timestamp": range(10**11, 10**13),
    "io.debezium.time.MicroTimestamp": range(3 * 10**14, 3 * 10**17),
    "io.debezium.time.NanoTimestamp": range(3 * 10**17, 9 * 10**18),
}


def is_unavailable(value: Any) -> bool:
    """Return whether a value stands for one that the database's log lacks, such as an unchanged TOAST value of PostgreSQL."""
    if isinstance(value, list):
        return is_unavailable(value[0]) if len(value) == 1 else value == list(_BYTES)
    if isinstance(value, dict):
        return _PLACEHOLDER in value
    return isinstance(value, str | bytes) and value in _PLACEHOLDERS


def decode_untyped(value: Any, sql_type: SqlType, *, has_schema: bool) -> Any:
    """Return what a value means in a column of some type: "B8Y=" is 19.90 in a DECIMAL(12,2). Decoded ones are unchanged.

    Raises:
        ValueError: it has two meanings.
    """
    if isinstance(value, list) and sql_type.carrier == "array":
        return [decode_untyped(item, sql_type.item, has_schema=has_schema) for item in value]
    if sql_type.is_decimal and not has_schema:
        return _decode_number(value, sql_type.scale)
    if type(value) is int and sql_type.name == "DATE":
        return LogicalType("io.debezium.time.Date").decode(value)
    if type(value) is not int or sql_type.name not in (*TIMESTAMPS, "TIME"):
        return value
    for name, sizes in _TIMESTAMP_SIZES.items():
        if sql_type.name != "TIME" and (abs(value) in sizes or value == 0):
            return LogicalType(name).decode(value)
    raise ValueError("the unit of this time is unclear; declare it with logical_types")


def _decode_number(value: Any, scale: int) -> Any:
    if isinstance(value, dict):
        return decode_decimal(value.get("value"), value.get("scale"))
    if not isinstance(value, str) or not _BASE64.fullmatch(value) or value == "Infinity":
        return value
    if value.isdigit():
        raise ValueError("these digits may be Base64; if so, declare logical_types, and otherwise send a schema")
    return decode_decimal(value, scale)
