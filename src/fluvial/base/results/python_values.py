"""Converts Arrow columns to Python values, for audits and users' tests. Python's times have a smaller range than DuckDB's."""

from datetime import UTC, date, datetime
from typing import Any

import pyarrow as pa


def list_values(column: pa.ChunkedArray) -> list[Any]:
    """Return a column's values as a list.

    Times beyond the years 1 to 9999, such as 'infinity', become Python's least or greatest.
    """
    try:
        return list(column.to_pylist())
    except OverflowError, ValueError:
        return [_to_python(value) for value in column]


def _to_python(value: pa.Scalar) -> Any:
    kind = value.type
    try:
        return value.as_py()
    except OverflowError, ValueError:
        if pa.types.is_struct(kind):
            return {name: _to_python(member) for name, member in value.items()}
        if pa.types.is_map(kind):
            return [tuple(_to_python(entry).values()) for entry in value.values]
        if pa.types.is_nested(kind):
            return [_to_python(item) for item in value.values]
        if pa.types.is_date(kind):
            return date.max if value.value > 0 else date.min
        if not pa.types.is_timestamp(kind):
            raise
        if kind.unit == "ns":  # only pandas has these
            return pa.scalar(value.value // 1000, pa.timestamp("us", kind.tz)).as_py()
        return (datetime.max if value.value > 0 else datetime.min).replace(tzinfo=UTC if kind.tz else None)
