"""Calls a Python function for the Arrow arrays of DuckDB, and checks what it returns.

A function either takes whole arrays, or is called for each row with Python values. In the second case, a row with a null for a
parameter that is not optional gives null without a call. ``kind`` is always an Arrow type.
"""

from collections.abc import Iterable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.stream_apps.declare.sql.functions import Function

# DuckDB also counts a month as 30 days when it compares intervals.
_DAYS_PER_MONTH = 30
_CLASSES = (
    (pa.types.is_boolean, bool),
    (pa.types.is_integer, int),
    (pa.types.is_floating, float),
    (pa.types.is_decimal, Decimal),
    (pa.types.is_large_string, str),
    (pa.types.is_string, str),
    (pa.types.is_large_binary, bytes),
    (pa.types.is_binary, bytes),
    (pa.types.is_date, date),
    (pa.types.is_time, time),
    (pa.types.is_timestamp, datetime),
    (pa.types.is_interval, timedelta),
    (pa.types.is_struct, dict),
    (pa.types.is_map, dict),
    (pa.types.is_list, list),
    (pa.types.is_large_list, list),
    (pa.types.is_fixed_size_list, list),
)
# What a function may return instead of these classes.
_EQUIVALENTS: dict[type | None, Any] = {
    bool: bool | np.bool_,
    int: Integral,
    float: Real,
    Decimal: Decimal | int,
    list: list | tuple | np.ndarray,
}


class WrongResultError(Exception):
    """A function has returned something else than its annotation says."""


def find_class(kind: pa.DataType) -> type | None:
    """Return the class of the Python values of a type; None if it or one of its members has none."""
    if any(find_class(kind.field(number).type) is None for number in range(kind.num_fields)):
        return None
    return next((python for is_kind, python in _CLASSES if is_kind(kind)), None)


def call_function(function: Function[..., Any], columns: Sequence[pa.ChunkedArray], kind: pa.DataType) -> pa.Array:
    """Return the results for some rows as an array of a type. Raises what the function raises, or `WrongResultError`."""
    arrays = [column.combine_chunks() for column in columns]
    if not len(arrays[0]):
        return pa.array([], kind)
    if function.signature.takes_arrays:
        return _convert_batch(function, function.implementation(*arrays), kind, len(arrays[0]))
    parameters = function.signature.parameters
    is_skipped = np.zeros(len(arrays[0]), np.bool_)
    for array, parameter in zip(arrays, parameters, strict=True):
        if not parameter.is_optional:
            is_skipped |= array.is_null().to_numpy(zero_copy_only=False)
    values = (_list_values(array, parameter.python) for array, parameter in zip(arrays, parameters, strict=True))
    rows = zip(is_skipped.tolist(), zip(*values, strict=True), strict=True)
    results = [None if skips else function.implementation(*row) for skips, row in rows]
    array = _convert_values(function, results, kind)
    if array.null_count > is_skipped.sum() and not function.signature.result.is_optional:
        raise WrongResultError("it returned None; add `| None` to the type of its result if that means NULL")
    return array


def _list_values(array: pa.Array, python: type | None) -> list[Any]:
    if python is int and pa.types.is_decimal(array.type):  # a HUGEINT
        try:
            array = array.cast(pa.int64())
        except pa.ArrowInvalid:
            return [None if value is None else int(value) for value in array.to_pylist()]
    if not array.type.num_fields and python is not timedelta:
        return list(array.to_pylist())
    values: list[Any] = array.to_pylist(maps_as_pydicts="lossy")
    return list(map(_convert_intervals, values)) if "interval" in str(array.type) else values


def _convert_intervals(value: Any) -> Any:
    if isinstance(value, pa.MonthDayNano):
        return timedelta(days=_DAYS_PER_MONTH * value.months + value.days, microseconds=value.nanoseconds // 1000)
    if isinstance(value, dict):
        return {key: _convert_intervals(member) for key, member in value.items()}
    return list(map(_convert_intervals, value)) if isinstance(value, list) else value


def _convert_values(function: Function[..., Any], values: Sequence[Any], kind: pa.DataType) -> pa.Array:
    try:
        _check_values(values, kind)
        return pa.array(values, kind)
    except (ValueError, TypeError, OverflowError) as error:
        raise WrongResultError(f"its result is no {function.signature.result.sql}: {error}") from None


def _check_values(values: Iterable[Any], kind: pa.DataType) -> None:
    """Raise a `TypeError` for what Arrow would convert silently, such as 1.5 to an integer or a text to a list."""
    python = find_class(kind)
    accepted: Any = _EQUIVALENTS.get(python, python)
    present = [value for value in values if value is not None]
    for value_class, value in {type(value): value for value in present}.items():
        is_narrower = (value_class is bool and python is not bool) or (python is date and isinstance(value, datetime))
        if is_narrower or not isinstance(value, accepted):
            raise TypeError(f"it has the {value_class.__name__} {value!r:.80}")
    if python is datetime and any((value.tzinfo is None) != (kind.tz is None) for value in present):
        raise TypeError(f"it has a datetime {'without' if kind.tz else 'with'} a time zone")
    if python is list:
        _check_values((item for items in present for item in items), kind.value_type)
    elif pa.types.is_map(kind):
        _check_values((key for entries in present for key in entries), kind.key_type)
        _check_values((item for entries in present for item in entries.values()), kind.item_type)
    elif pa.types.is_struct(kind):
        if unknown := {name for members in present for name in members} - set(kind.names):
            raise TypeError(f"it has the key {min(unknown, key=repr)!r:.80}")
        for member in kind:
            _check_values((members.get(member.name) for members in present), member.type)


def _convert_batch(function: Function[..., Any], result: Any, kind: pa.DataType, rows: int) -> pa.Array:
    if not isinstance(result, pa.Array | pa.ChunkedArray | np.ndarray | list):
        raise WrongResultError(f"it returned a {type(result).__name__} instead of an array")
    if len(result) != rows:
        raise WrongResultError(f"it returned {len(result):,} values for {rows:,} rows")
    if isinstance(result, list) or (isinstance(result, np.ndarray) and (result.ndim > 1 or result.dtype == object)):
        return _convert_values(function, list(result), kind)
    array = result.combine_chunks() if isinstance(result, pa.ChunkedArray) else pa.array(result)
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    classes = {find_class(array.type), find_class(kind)}
    problem = f"it returned an array of {array.type} instead of {function.signature.result.sql}"
    if len(classes) > 1 and not classes <= {int, float, Decimal} and not pa.types.is_null(array.type):
        raise WrongResultError(problem)
    try:
        return array.cast(kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise WrongResultError(f"{problem}: {error}") from None
