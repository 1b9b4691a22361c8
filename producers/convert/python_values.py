"""Turns Python values, such as parsed JSON, into an Arrow array like the cells of a file, so that the same rules convert both.

`sql_columns` uses this for events that arrive as dicts. If all values have the type of their field, the array has that type.
Otherwise each value becomes a text, so its meaning never depends on its neighbours.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from math import isfinite, isnan
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.producers.convert.sql_scalars import as_text, describe_misfit
from fluvial.producers.convert.written_values import EXACT_DIGITS, EpochMs, EpochUs, ReceiptMs, WrittenNumber
from fluvial.producers.event_topics import EventField, Kind
from fluvial.producers.files.rejections import InvalidRows

_TEXTS = frozenset({str}), pa.large_string()
_INTEGERS = frozenset({int}), pa.int64()
# The types of Python that need no text, and the type of their array.
_PLAIN_TYPES: dict[Kind, Sequence[tuple[frozenset[type], pa.DataType]]] = {
    "text": [_TEXTS],
    "number": [(frozenset({int, float, WrittenNumber}), pa.float64())],
    "integer": [_INTEGERS, (frozenset({bool}), pa.bool_())],
    "time": [
        _TEXTS,
        _INTEGERS,
        (frozenset({EpochMs, ReceiptMs}), pa.timestamp("ms", "UTC")),
        (frozenset({EpochUs}), pa.timestamp("us", "UTC")),
    ],
}
_PLAIN_ITEMS: dict[Kind, Kind] = {"texts": "text", "numbers": "number"}
_DESCRIPTIONS: dict[Kind, str] = {
    "text": "a text",
    "number": "a number",
    "integer": "a 64-bit integer",
    "time": "a time (RFC 3339 text or epoch number)",
    "texts": "a list of texts",
    "numbers": "a list of numbers",
}


def as_cells(values: list[Any], field: EventField, invalid: InvalidRows, where: str) -> pa.Array:
    """Return the values for a field as an array, with null for None. The field's kind must not be "typed".

    Values that cannot be written as text, such as objects, are marked in ``invalid``. ``where`` names the field in the reason.
    """
    if field.kind == "unsupported":
        return pa.nulls(len(values))
    if (array := _as_plain_array(values, field.kind)) is not None:
        return array
    write: Callable[[Any, Kind], Any] = _write_items if field.kind in _PLAIN_ITEMS else _write_cell
    cells = []
    for row, value in enumerate(values):
        try:
            cells.append(write(value, field.kind))
        except ValueError, TypeError, ArithmeticError:
            cells.append(None)
            reason = f"not {_DESCRIPTIONS[field.kind]}" if field.sql_type is None else describe_misfit(field.sql_type)
            invalid.mark_row(row, f"{where}: {reason}")
    return pa.array(cells, pa.large_list(pa.large_binary()) if field.kind in _PLAIN_ITEMS else pa.large_binary())


def _as_plain_array(values: list[Any], kind: Kind) -> pa.Array | None:
    """Return the values as an array of their own type, or None if they must be written as texts."""
    types = set(map(type, values)) - {type(None)}
    if kind in _PLAIN_ITEMS:
        if not types <= {list}:
            return None
        items = _as_plain_array([item for items in values for item in items or ()], _PLAIN_ITEMS[kind])
        offsets = np.cumsum([0, *(len(items or ()) for items in values)])
        return None if items is None else pa.LargeListArray.from_arrays(offsets, items)
    for plain_types, array_type in _PLAIN_TYPES[kind]:
        if types <= plain_types:
            with suppress(pa.ArrowInvalid, OverflowError, UnicodeEncodeError):
                array = pa.array(values, array_type)
                # 1e999 is no infinity, but too large.
                return None if WrittenNumber in types and np.isinf(array.to_numpy(False)).any() else array
    return None


def _write_items(value: Any, kind: Kind) -> list[bytes | None] | None:
    """Return the texts of a list's items. As in a file, a single value is a list of one."""
    if value is None:
        return None
    items = value if isinstance(value, list | tuple | np.ndarray) else [value]
    return [_write_cell(item, _PLAIN_ITEMS[kind]) for item in items]


def _write_cell(value: Any, kind: Kind) -> bytes | None:
    if value is None or (kind != "number" and isinstance(value, float) and isnan(value)):
        return None
    # Only texts need the spelling of a number. An integer would take the text 12E4 for a hexadecimal id.
    is_exact_double = isinstance(value, WrittenNumber) and len(value.text) <= EXACT_DIGITS and isfinite(value)
    return as_text(float(value) if is_exact_double and kind != "text" else value).encode()
