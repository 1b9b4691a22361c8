"""Values and rows as the API and webhooks write them in JSON. Whole columns are converted at once."""

import json
import math
from collections.abc import Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.output.tabular import print_unusual, time_texts

_encode_compactly = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def json_cells(column: pa.Array) -> pa.Array:
    """Return each value as JSON, as an Arrow string; NaN and infinities, which JSON lacks, are null."""
    column = print_unusual(column)
    kind = column.type
    if pa.types.is_timestamp(kind) or pa.types.is_date(kind):
        texts = pc.binary_join_element_wise('"', instants(column), '"', "")
    elif is_number(kind) or pa.types.is_decimal(kind):
        texts = _finite(column).cast(pa.string())
        if pa.types.is_floating(kind):
            # Many parsers read -0 as an integer, and lose the sign.
            texts = pc.if_else(pc.equal(texts, "-0"), "-0.0", texts)
    elif pa.types.is_string(kind):
        coded = column.dictionary_encode()
        texts = pa.array([dumps(v) for v in coded.dictionary.to_pylist()], pa.string()).take(coded.indices)
    elif pa.types.is_binary(kind):
        texts = pa.array([None if v is None else f'"{v.hex()}"' for v in column.to_pylist()], pa.string())
    else:
        texts = pa.array([dumps(json_value(v)) for v in column.to_pylist()], pa.string())
    return pc.fill_null(texts, "null")


def json_rows(batch: pa.RecordBatch) -> pa.Array:
    """Return each row as a JSON object, as an Arrow string."""
    parts: list[Any] = []
    for i, (name, column) in enumerate(zip(batch.schema.names, batch.columns, strict=True)):
        parts += [f"{',' if i else '{'}{dumps(name)}:", json_cells(column)]
    return pc.binary_join_element_wise(*parts, "}", "")


def instants(column: pa.Array) -> pa.Array:
    """Return times as RFC 3339 and dates as ISO 8601 text; without milliseconds if all are zero."""
    if pa.types.is_date(column.type):
        return time_texts(column)
    if column.type.tz != "UTC" or column.type.unit == "us":
        texts = time_texts(column)
        is_whole = pc.all(pc.match_substring_regex(texts, r"\.000(\D|$)")).as_py()
        return pc.replace_substring(texts, ".000", "") if is_whole else texts
    whole = column.cast(pa.timestamp("s"), safe=False)
    exact = pc.all(pc.equal(whole.cast(pa.timestamp("ms")), column.cast(pa.timestamp("ms"), safe=False)))
    seconds = whole if exact.as_py() in (True, None) else column.cast(pa.timestamp("ms"), safe=False)
    return pc.binary_join_element_wise(pc.replace_substring(seconds.cast(pa.string()), " ", "T"), "Z", "")


def json_value(value: Any) -> Any:
    """Convert a value to a type that JSON supports."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [json_value(v) for v in value]
    return value if value is None or isinstance(value, bool | int | str) else str(value)


def is_number(kind: pa.DataType) -> bool:
    """Return whether Arrow prints a type as valid JSON: integers, floating-point numbers and booleans."""
    return bool(pa.types.is_floating(kind) or pa.types.is_integer(kind) or pa.types.is_boolean(kind))


def _finite(column: pa.Array) -> pa.Array:
    """Replace NaN and infinities, which JSON does not support, by null."""
    if not pa.types.is_floating(column.type):
        return column
    finite = pc.is_finite(column)
    return column if pc.all(finite).as_py() in (True, None) else pc.if_else(finite, column, None)


def dumps(value: Any) -> str:
    """Return a value as JSON, in UTF-8 and without spaces."""
    return _encode_compactly(value)
