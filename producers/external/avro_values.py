"""Makes fastavro convert the logical types of an external topic's schema, such as times, decimals and UUIDs.

`mark_conversions` rewrites a schema so that each such type has a private logical type, whose reader `register_readers` installs.
No conversion raises an error for an invalid value, because most fields of a record may never be read.
"""

import io
from collections.abc import Callable
from decimal import Decimal
from typing import Any
from uuid import UUID

import fastavro
from fastavro.read import LOGICAL_READERS

from fluvial.producers.external.logical_types import (
    EncodedTime,
    LogicalType,
    decode_decimal,
    find_logical_type,
    format_infinity,
    widen_float,
)

# fastavro's readers are global. A logical type with a private name does not affect other users of fastavro.
_OWN_TYPE = "fluvial"
_CARRIERS = ("int", "long", "float", "bytes", "fixed", "string", "enum", "record")
_TIME_UNITS_NS = {"int-time-millis": 1_000_000, "long-time-micros": 1_000}


def register_readers() -> None:
    """Let fastavro read the schemas of `mark_conversions`."""
    LOGICAL_READERS.update({f"{carrier}-{_OWN_TYPE}": _convert for carrier in _CARRIERS})


def mark_conversions(node: Any) -> Any:
    """Return a schema with the same encoding, in which each type that needs a conversion names it and its arguments."""
    if isinstance(node, list):
        return [mark_conversions(branch) for branch in node]
    if node == "float":
        node = {"type": "float"}
    if not isinstance(node, dict):
        return node
    marked = {name: part for name, part in node.items() if name != "logicalType"}
    marked |= {name: mark_conversions(node[name]) for name in ("items", "values") if name in node}
    if node.get("type") in ("record", "error"):
        marked["fields"] = [field | {"type": mark_conversions(field["type"])} for field in node.get("fields", ())]
    if node.get("type") == "enum" and not all(name.isascii() and name.isidentifier() for name in node["symbols"]):
        # Java allows the letters of any script, fastavro does not.
        symbols = {f"s{index}": symbol for index, symbol in enumerate(node["symbols"])}
        return marked | {"symbols": list(symbols), "logicalType": _OWN_TYPE, _OWN_TYPE: ["symbol", symbols]}
    if node.get("type") in _CARRIERS and (conversion := _choose_conversion(node)):
        marked |= {"logicalType": _OWN_TYPE, _OWN_TYPE: conversion}
    return marked


def _choose_conversion(node: dict[str, Any]) -> list[Any]:
    name = f"{node['type']}-{node.get('logicalType')}"
    if node["type"] == "float":
        return ["float"]
    if (logical_type := find_logical_type(node)) is not None:
        return ["connect", logical_type.name, logical_type.scale]
    if name in ("bytes-decimal", "fixed-decimal"):  # fastavro would round to the declared precision
        return ["decimal", node.get("scale", 0)]
    if name in _CONVERSIONS:
        return [name]
    is_time = node["type"] in ("int", "long") and name in LOGICAL_READERS and node["logicalType"] != _OWN_TYPE
    return ["time", name] if is_time else []


def _convert(value: Any, writer: Any, _reader: Any) -> Any:
    name, *arguments = writer[_OWN_TYPE]
    return _CONVERSIONS[name](value, *arguments)


def _read_time(number: int, name: str) -> Any:
    """Return Python's date or datetime. Other times are texts."""
    if name in _TIME_UNITS_NS:  # fastavro reads −1 s as 00:00:59
        return EncodedTime(number, "time of day", _TIME_UNITS_NS[name]).isoformat()
    try:
        return LOGICAL_READERS[name](number, None, None)
    except OverflowError, ValueError:
        return format_infinity(number)


def _read_uuid(value: str | bytes) -> UUID | str | bytes:
    try:
        return UUID(value) if isinstance(value, str) else UUID(bytes=value)
    except ValueError:
        return value


def _read_big_decimal(data: bytes) -> Decimal:
    """The bytes are Avro themselves: the unscaled number as bytes, and then the scale."""
    stream = io.BytesIO(data)
    try:
        size: Any = fastavro.schemaless_reader(stream, "long", None)
        unscaled = stream.read(size)
        return decode_decimal(unscaled, fastavro.schemaless_reader(stream, "int", None))
    except EOFError, IndexError, OverflowError:
        return Decimal("NaN")


_CONVERSIONS: dict[str, Callable[..., Any]] = {
    "float": widen_float,
    "connect": lambda value, name, scale: LogicalType(name, scale).decode(value),
    "decimal": decode_decimal,
    "symbol": lambda placeholder, symbols: symbols[placeholder],
    "time": _read_time,
    "bytes-big-decimal": _read_big_decimal,
    "string-uuid": _read_uuid,
    "fixed-uuid": _read_uuid,
}
