"""Encodes the rows of a lookup as JSON.

The rows are Python values, and are encoded without Arrow where possible. The values are the same as those of `json_cells`, which
encodes the Arrow columns of larger results.
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from json.encoder import encode_basestring
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.output.json_values import dumps, json_cells, json_value
from fluvial.base.query.key_lookups.rows import LookupRows, PlainColumn

_CACHED_TEMPLATES = 1_000


def encode_objects(rows: LookupRows) -> str:
    """Return an object for each row, separated by commas."""
    template = _write_template(tuple(column.name for column in rows.columns))
    return ",".join([template % cells for cells in zip(*map(_encode_column, rows.columns), strict=True)])


def encode_arrays(rows: LookupRows) -> str:
    """Return an array for each row, separated by commas."""
    return ",".join([f"[{','.join(cells)}]" for cells in zip(*map(_encode_column, rows.columns), strict=True)])


@lru_cache(_CACHED_TEMPLATES)
def _write_template(names: tuple[str, ...]) -> str:
    return "{" + ",".join(f"{dumps(name).replace('%', '%%')}:%s" for name in names) + "}"


def _encode_column(column: PlainColumn) -> Sequence[str]:
    values = column.values
    present = [value for value in values if value is not None] if None in values else values
    texts = _encode_values(column.type, present)
    if texts is None:
        cells: list[str] = json_cells(column.to_arrow()).to_pylist()
        return cells
    if present is values:
        return texts
    remaining = iter(texts)
    return ["null" if value is None else next(remaining) for value in values]


def _encode_values(kind: pa.DataType, values: list[Any]) -> Sequence[str] | None:
    """Return the JSON of each value, none of which is null; None for types that are left to Arrow."""
    if pa.types.is_string(kind):
        return list(map(encode_basestring, values))
    if pa.types.is_integer(kind):
        return list(map(str, values))
    if pa.types.is_float64(kind):
        return [_encode_double(value) for value in values]
    if pa.types.is_decimal(kind):
        return _encode_decimals(values, kind.scale)
    if pa.types.is_timestamp(kind) and kind.tz in (None, "UTC"):
        return _encode_times(values, "Z" if kind.tz else "")
    if pa.types.is_date(kind):
        return [f'"{text}"' for text in np.datetime_as_string(np.array(values, "datetime64[D]")).tolist()]
    if pa.types.is_boolean(kind):
        return ["true" if value else "false" for value in values]
    if pa.types.is_list(kind):
        return [dumps(json_value(value)) for value in values]
    return None


def _encode_double(value: float) -> str:
    if not math.isfinite(value):
        return "null"
    text = repr(value)
    return text if text == "-0.0" else text.removesuffix(".0")


def _encode_decimals(numbers: list[int], scale: int) -> list[str]:
    if not scale:
        return list(map(str, numbers))
    # The sign counts towards the width.
    digits = [str(number).zfill(scale + 1 + (number < 0)) for number in numbers]
    return [f"{text[:-scale]}.{text[-scale:]}" for text in digits]


def _encode_times(micros: list[int], zone: str) -> list[str]:
    """Return epoch microseconds as JSON times. All get as many fractional digits as the most precise one needs."""
    divisor = math.gcd(1_000_000, *micros)
    unit: Any = "s" if divisor == 1_000_000 else "us" if divisor % 1_000 else "ms"
    return [f'"{text}{zone}"' for text in np.datetime_as_string(np.array(micros, "datetime64[us]"), unit).tolist()]
