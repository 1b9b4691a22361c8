"""Builds Arrow arrays from CQL values and from `Spans`, and parses the keys that users give as text.

Queries use it for the rows that they read from Cassandra, and archives for raw records. A `LazyKernel` only imports numba when
that pays off, so that a small query need not wait for it.
"""

import sys
from collections.abc import Callable, Sequence
from datetime import date
from functools import cache, cached_property
from typing import Any, cast

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import I64, U8, Spans
from fluvial.errors import FluvialError

UTC_MS = pa.timestamp("ms", tz="UTC")

_TYPES: dict[str, pa.DataType] = {
    "text": pa.string(),
    "varchar": pa.string(),
    "ascii": pa.string(),
    "bigint": pa.int64(),
    "counter": pa.int64(),
    "int": pa.int32(),
    "smallint": pa.int16(),
    "tinyint": pa.int8(),
    "double": pa.float64(),
    "float": pa.float32(),
    "boolean": pa.bool_(),
    "timestamp": UTC_MS,
    "date": pa.date32(),
    "blob": pa.binary(),
    "list<text>": pa.list_(pa.string()),
    "list<double>": pa.list_(pa.float64()),
    "list<bigint>": pa.list_(pa.int64()),
}
_PARSERS: dict[str, Callable[[str], Any]] = {
    "text": str,
    "varchar": str,
    "ascii": str,
    "bigint": int,
    "int": int,
    "smallint": int,
    "tinyint": int,
    "double": float,
    "date": date.fromisoformat,
    "boolean": lambda text: {"true": True, "false": False}[text.lower()],
}
_BOUNDS = {
    name: (-(1 << (bits - 1)), (1 << (bits - 1)) - 1)
    for name, bits in (("bigint", 64), ("int", 32), ("smallint", 16), ("tinyint", 8))
}


# Interpreting a loop over this many bytes takes less time than loading numba.
INTERPRETED_BYTES = 500_000


class LazyKernel:
    """A loop over the bytes in its first argument that is interpreted until loading numba pays off."""

    def __init__(self, loop: Callable[..., int]) -> None:
        self.interpreted = loop
        self._bytes = 0

    @cached_property
    def compiled(self) -> Callable[..., int]:
        """The compiled loop."""
        from fluvial.base.compiling import kernel

        return cast(Callable[..., int], kernel(self.interpreted))

    def __call__(self, data: U8, *arguments: Any) -> int:
        """Run the loop."""
        self._bytes += len(data)
        if self._bytes > INTERPRETED_BYTES or "numba" in sys.modules:
            return self.compiled(data, *arguments)
        return self.interpreted(data.data, *arguments)


class KeyTextError(FluvialError):
    """The text of a key does not match the type of its column."""


@cache
def arrow_type(cql_type: str) -> pa.DataType:
    """Return the Arrow type of a CQL type; types without one become text."""
    return _TYPES.get(_without_frozen(cql_type), pa.string())


def arrow_array(values: Sequence[Any], cql_type: str) -> pa.Array:
    """Convert the driver's Python values of one column to an Arrow array.

    Dates may be the driver's or Python's; naive datetimes are UTC.
    """
    kind = _without_frozen(cql_type)
    if kind == "date":
        return pa.array([v if v is None or isinstance(v, date) else v.date() for v in values], pa.date32())
    if kind in _TYPES:
        return pa.array(values, _TYPES[kind])
    return pa.array([None if v is None else str(v) for v in values], pa.string())


def can_parse_key(cql_type: str) -> bool:
    """Return whether `key_value` knows a type."""
    return cql_type in _PARSERS


def key_value(text: str, cql_type: str, name: str) -> Any:
    """Parse the value of a key column.

    Raises:
        KeyTextError: the text is not a valid value of that type.
    """
    parse = _PARSERS.get(cql_type)
    if parse is None:
        raise KeyTextError(
            f"{name} has the type {cql_type}, which cannot be given as text", hint="use cqlsh for this table"
        )
    low, high = _BOUNDS.get(cql_type, (None, None))
    try:
        text.encode()
        value = parse(text)
        if low is not None and not low <= value <= high:
            raise ValueError(value)
        return value
    except ValueError, KeyError:
        raise KeyTextError(f"{name}: {text!r} is not a valid {cql_type}", hint="correct the key") from None


def _without_frozen(cql_type: str) -> str:
    return cql_type[len("frozen<") : -1] if cql_type.startswith("frozen<") else cql_type


def spans_to_binary(spans: Spans, kind: pa.DataType | None = None) -> pa.Array:
    """Copy spans into an Arrow array with a buffer of its own. Its type is ``kind``, by default ``binary``."""
    n = len(spans)
    offsets = np.zeros(n + 1, np.int32)
    data = np.empty(int(np.maximum(spans.length, 0).sum()), np.uint8)
    nulls = _gather(spans.buffer, spans.start, spans.length, offsets, data)
    bitmap = pa.py_buffer(np.packbits(spans.length >= 0, bitorder="little")) if nulls else None
    return pa.Array.from_buffers(
        kind or pa.binary(), n, [bitmap, pa.py_buffer(offsets), pa.py_buffer(data)], int(nulls)
    )


@LazyKernel
def _gather(buffer: U8, start: I64, length: I64, offsets: np.ndarray, data: U8) -> int:
    """Copy the strings into ``data``, and write their ends to ``offsets``. Return the number of nulls (negative lengths)."""
    at, nulls = 0, 0
    for i in range(len(start)):
        n = length[i]
        if n < 0:
            nulls += 1
        else:
            source = start[i]
            # Unsigned indexes cannot count from the end, so the loop copies many bytes at a time.
            for j in range(n):
                data[np.uint64(at + j)] = buffer[np.uint64(source + j)]
            at += n
        offsets[i + 1] = at
    return nulls
