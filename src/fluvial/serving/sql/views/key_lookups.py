"""Answers lookups, the statements that only select a few rows of a view by key, directly from Cassandra.

`lookup_text` has parsed the statement into a `Shape` and its constants. The rows and types must be those that DuckDB would
return. Wherever they might differ, the code raises `UnusualValueError`, and the caller gives the statement to DuckDB.
"""

import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice, product
from typing import Any

import pyarrow as pa

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.parsing.timestamps import EPOCH, datetime_from_ms
from fluvial.base.query.key_lookups.decoding import UnusualValueError
from fluvial.base.query.key_lookups.rows import LookupRows, PlainColumn
from fluvial.base.query.key_lookups.views import ViewLookup
from fluvial.base.query.plan import ALL_TIME, Order, Query, TimeRange
from fluvial.base.results.plain_keys import INTEGER_RANGES, find_plain_cells
from fluvial.serving.sql.sandbox import Types
from fluvial.serving.sql.views.lookup_text import ColumnCondition, Constant, Shape

_TIME = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d:\d\d:\d\d(\.\d{1,6})?(Z|[+-]\d\d(:[0-5]\d)?)?)?", re.ASCII)
_DATE_LENGTH = len("2026-03-01")
_MICROSECOND = timedelta(microseconds=1)
_ZONED = "TIMESTAMP WITH TIME ZONE"
# Times near the ends of the calendar stand for null and infinity.
_USUAL_YEARS = range(2, 9999)


async def look_up_statement(
    view: ViewLookup,
    shape: Shape,
    constants: Sequence[Constant],
    zone: str,
    prefix: str,
    types: Types,
    max_rows: int | None,
) -> LookupRows | None:
    """Return at most ``max_rows`` rows, for a caller who may read the keys with a prefix; None if DuckDB must answer.

    Raises:
        QueryError: Cassandra does not answer.
    """
    try:
        return await _SqlLookup(view, shape, constants, zone).read(prefix, types, max_rows)
    except UnusualValueError:
        return None


class _SqlLookup:
    """One statement. Its methods raise `UnusualValueError` if DuckDB must answer it."""

    def __init__(self, view: ViewLookup, shape: Shape, constants: Sequence[Constant], zone: str) -> None:
        self._view = view
        self._table = view.table
        self._layout = view.table.layout
        self._shape = shape
        self._constants = constants
        self._zone = zone
        self._names = {name.lower(): name for name, _ in self._layout.columns}
        # The times of the result in µs: from the first, up to the second. None: no bound.
        self._begin: int | None = None
        self._end: int | None = None

    async def read(self, prefix: str, types: Types, max_rows: int | None) -> LookupRows:
        selected = self._list_selected()
        keys = self._apply_comparisons()
        order, sorted_names = self._choose_order()
        limit = self._find_limit(max_rows)
        is_readable = not prefix or all(key and isinstance(key[0], str) and key[0].startswith(prefix) for key in keys)
        if not is_readable or not self._view.accepts_keys(keys) or (sorted_names and len(keys) > 1):
            raise UnusualValueError
        has_bounds = (self._begin, self._end) != (None, None)
        needed = (*(name for name, _ in selected), *sorted_names, *([self._table.time] if has_bounds else ()))
        # One more row shows whether the limit cuts through rows that are equal in the order.
        query = Query(
            self._table,
            keys,
            self._find_range(),
            tuple(dict.fromkeys(needed)),
            order or "newest",
            limit + 1 if limit else 0,
            prefers_view_order=order is None,
        )
        found = await self._view.read(query)
        if found is None:
            raise UnusualValueError
        columns = {column.name: column for column in found.columns}
        rows = self._select_times(columns[self._table.time]) if has_bounds else range(len(found))
        if found.following and len(rows) <= limit:
            raise UnusualValueError
        if sorted_names:
            rows = self._check_order([columns[name] for name in sorted_names], rows, limit)
        rows = rows[: limit or None]
        result = [
            self._convert(columns[name]._replace(values=[columns[name].values[row] for row in rows]), types)
            for name, _ in selected
        ]
        renamed = [column._replace(name=alias) for column, (_, alias) in zip(result, selected, strict=True)]
        return LookupRows(renamed, zone=self._zone)

    def _find_column(self, name: str) -> str:
        if name not in self._names:
            raise UnusualValueError
        return self._names[name]

    def _list_selected(self) -> list[tuple[str, str]]:
        """Return each column of the result with its name there."""
        if not self._shape.columns:
            return [(name, name) for name, _ in self._layout.columns]
        selected = [(self._find_column(name), alias or self._find_column(name)) for name, alias in self._shape.columns]
        has_repetitions = len({alias.lower() for _, alias in selected}) < len(selected)
        hides_column = any(self._names.get(alias.lower(), name) != name for name, alias in selected)
        if has_repetitions or hides_column:
            raise UnusualValueError
        return selected

    def _find_limit(self, max_rows: int | None) -> int:
        """Return the greatest number of rows; 0: all."""
        if not self._shape.has_limit:
            return max_rows or 0
        limit = self._constants[-1]
        if not isinstance(limit, int) or not 0 < limit < 2**31:
            raise UnusualValueError
        return min(limit, max_rows or limit)

    def _apply_comparisons(self) -> tuple[tuple[Any, ...], ...]:
        """Set the bounds of the time, and return the keys."""
        texts: dict[str, list[str]] = {}
        for comparison in self._shape.comparisons:
            name = self._find_column(comparison.column)
            if name in self._layout.key and name not in texts and comparison.operator == "=":
                texts[name] = self._list_key_parts(name, comparison)
            elif name == self._table.time and len(comparison.constants) == 1:
                self._limit_time(comparison)
            else:
                raise UnusualValueError
        combinations = islice(product(*(texts.get(name, ()) for name in self._layout.key)), self._view.max_keys + 1)
        keys = [find_plain_cells(self._layout, key) for key in combinations]
        plain_keys = tuple(dict.fromkeys(key for key in keys if key is not None))
        if None in keys or not 0 < len(keys) <= self._view.max_keys:
            raise UnusualValueError
        return plain_keys

    def _list_key_parts(self, name: str, comparison: ColumnCondition) -> list[str]:
        """Return the constants that a key column is compared with, as text.

        They must suit the column's type: with a number, DuckDB would cast a column that is not an integer.
        """
        sql_type = self._layout.sql_types[name]
        constants = [self._constants[number] for number in comparison.constants]
        has_numbers = any(isinstance(constant, int) for constant in constants)
        if comparison.constant_type not in ("", sql_type.lower()) or (has_numbers and sql_type not in INTEGER_RANGES):
            raise UnusualValueError
        return list(map(str, constants))

    def _limit_time(self, comparison: ColumnCondition) -> None:
        time = self._parse_time(self._constants[comparison.constants[0]], comparison.constant_type)
        if comparison.operator in ("=", ">", ">="):
            begin = time + (comparison.operator == ">")
            self._begin = begin if self._begin is None else max(self._begin, begin)
        if comparison.operator in ("=", "<", "<="):
            end = time + (comparison.operator != "<")
            self._end = end if self._end is None else min(self._end, end)

    def _parse_time(self, text: Constant, constant_type: str) -> int:
        """Return the µs of a constant that means the same in each of the types that DuckDB could give it."""
        if not isinstance(text, str) or not _TIME.fullmatch(text):
            raise UnusualValueError
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            raise UnusualValueError from None
        sql_type = self._layout.sql_types[self._table.time]
        if len(text) > _DATE_LENGTH and (sql_type == "DATE" or constant_type == "date"):
            raise UnusualValueError
        if moment.tzinfo is not None:
            is_unambiguous = sql_type == _ZONED and constant_type in ("", "timestamptz")
        else:
            is_unambiguous = self._zone == "UTC" or (sql_type != _ZONED and constant_type != "timestamptz")
        if not is_unambiguous or moment.year not in _USUAL_YEARS:
            raise UnusualValueError
        return ((moment if moment.tzinfo else moment.replace(tzinfo=UTC)) - EPOCH) // _MICROSECOND

    def _find_range(self) -> TimeRange:
        span = ALL_TIME
        if self._begin is not None:
            span = replace(span, begin=datetime_from_ms(self._begin // 1000))
        if self._end is not None:
            span = replace(span, end=datetime_from_ms(-(-self._end // 1000)))
        if span.begin >= span.end:
            raise UnusualValueError
        return span

    def _select_times(self, times: PlainColumn) -> Sequence[int]:
        """Return the indexes of the rows within the exact bounds. The query has only applied these to the millisecond."""
        unit = 1 if pa.types.is_timestamp(times.type) else 1000 * DAY_MS
        return [
            row
            for row, time in enumerate(times.values)
            if time is not None
            and (self._begin is None or self._begin <= time * unit)
            and (self._end is None or time * unit < self._end)
        ]

    def _choose_order(self) -> tuple[Order | None, list[str]]:
        """Return the order in which to query (None: the view's own), and the columns by which the result must be sorted."""
        order = [(self._find_column(name), is_descending) for name, is_descending in self._shape.order]
        own_order = [(key.column, key.is_descending) for key in self._table.own_order]
        if order == own_order[: len(order)]:
            return None, [name for name, _ in order or own_order]
        if len(order) == 1 and order[0][0] == self._table.time:
            return "newest" if order[0][1] else "oldest", [self._table.time]
        raise UnusualValueError

    def _check_order(self, columns: Sequence[PlainColumn], rows: Sequence[int], limit: int) -> Sequence[int]:
        """Return the indexes of the rows in their exact order.

        DuckDB must answer if a sorted column has nulls, about which dialects differ, or if the limit cuts between equal rows,
        about which pages must agree.
        """
        if self._shape.order and any(None in column.values for column in columns):
            raise UnusualValueError
        if 0 < limit < len(rows) and all(_are_close(column, rows[limit - 1], rows[limit]) for column in columns):
            raise UnusualValueError
        if self._shape.order and [column.name for column in columns] == [self._table.time]:
            return sorted(rows, key=columns[0].values.__getitem__, reverse=self._shape.order[0][1])
        return rows

    def _convert(self, column: PlainColumn, types: Types) -> PlainColumn:
        """Return a column in the type that DuckDB would return, as `sandbox_process.output_type` defines it."""
        sql_type = self._layout.sql_types[column.name]
        if sql_type == _ZONED:
            return column._replace(type=pa.timestamp("us", self._zone))
        if sql_type == "HUGEINT":
            if any(value not in INTEGER_RANGES["BIGINT"] for value in column.values if value is not None):
                raise UnusualValueError
            return column._replace(type=pa.int64())
        if pa.types.is_decimal(column.type) and types == "plain" and column.type.precision <= sys.float_info.dig:
            unit = 10**column.type.scale
            return PlainColumn(column.name, pa.float64(), [None if n is None else n / unit for n in column.values])
        is_converted = sql_type == "BLOB" if types != "exact" else sql_type.startswith("ENUM(")
        if is_converted:
            raise UnusualValueError
        return column


def _are_close(column: PlainColumn, row: int, other_row: int) -> bool:
    """Return whether two rows are equal in a column as Cassandra sorts it, which compares times by their milliseconds."""
    value = column.values[row]
    other = column.values[other_row]
    if pa.types.is_timestamp(column.type) and None not in (value, other):
        return bool(value // 1000 == other // 1000)
    return bool(value == other)
