"""Converts Arrow arrays and Python values to the columns of SQL tables, and applies their ``DEFAULT`` and ``CHECK``.

Imports, the gateway and the copier share this conversion. A value that does not fit raises no error. Its row is marked with a
reason in an `InvalidRows`, the parameter ``invalid``. A "cell" is an input value before conversion, and ``nulls`` are the texts
that mean null, such as NA or -999.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC
from decimal import Decimal
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import SqlType
from fluvial.base.formats.avro.sql_values import column_of, find_misfits, member_values, stored_values
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.avro.uuids import UUID_LENGTH
from fluvial.base.formats.columnar.arrow_columns import find_valid, mask_of, spans_to_arrow
from fluvial.base.formats.columnar.columns import concat_columns, take_or_null
from fluvial.base.formats.columnar.records import Column, Doubles, Mask, Spans, take
from fluvial.producers.convert.list_texts import parse_postgresql_array
from fluvial.producers.convert.python_values import as_cells
from fluvial.producers.convert.sql_scalars import as_text, describe_misfit, parse_decimal, store_scalar
from fluvial.producers.convert.time_formats import AUTO, parse_formatted
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.unknown_fields import UNKNOWN_FIELD, describe_unknown_table_fields
from fluvial.producers.convert.usual_values import convert_usual_values
from fluvial.producers.convert.values import (
    DEFAULT_NULLS,
    MIXED,
    NAN,
    bytes_of,
    coded_null,
    convert_column,
    decoded_array,
    fill_nulls,
    mark_lists,
    mixed_values,
    null_codes,
    to_doubles,
    to_utf8,
)
from fluvial.producers.convert.written_values import WrittenNumber, parse_float
from fluvial.producers.event_topics import EventField, sql_field
from fluvial.producers.files.rejections import InvalidRows

NOT_FINITE = r"(?i)^[+-]?(nan|inf|infinity)$"
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")


def convert_field(
    cells: pa.Array | list[Any],
    field: EventField,
    rules: TimeRules,
    nulls: Sequence[str],
    invalid: InvalidRows,
    name: str,
) -> Column:
    """Return an array or a list of Python values as the column of any field. ``name`` is the column's name in the input.

    All producers convert their values here, so that a value means the same however it arrives.
    """
    where = field.name if name == field.name else f"{field.name} (column {name})"
    if field.sql_type is None:
        array = as_cells(cells, field, invalid, where) if isinstance(cells, list) else cells
        return convert_column(array, field, rules, nulls, invalid, name)
    conversion = _Conversion(field.sql_type, rules, nulls, invalid, where, field.ignores_unknown_members)
    return fill_nulls(conversion.convert(cells), field, invalid, where)


def repeat_default(field: EventField, rows: int) -> Column:
    """Return a column with the ``DEFAULT`` of a field. No option of an import applies to that value."""
    default = convert_field([field.sql_default], field, TimeRules(), (), InvalidRows(1), field.name)
    return take(default, np.zeros(rows, np.int64))


def fill_default(column: Column, field: EventField, is_absent: Mask) -> Column:
    """Return a column with the ``DEFAULT`` of its field in some rows."""
    rows = np.where(is_absent, len(column), np.arange(len(column)))
    return take(concat_columns([column, repeat_default(field, 1)]), rows)


def mark_violations(table: TableRules, columns: Mapping[str, Column], invalid: InvalidRows) -> None:
    """Mark the rows that fail a ``CHECK``. Like other reasons, this one begins with a column's name."""
    if table.checks:
        from fluvial.base.formats.avro.table_checks import find_violations  # loads DuckDB

        for check, is_violated in find_violations(table, columns, invalid.good):
            with invalid.of_field(check.columns[0]):
                invalid.mark(is_violated, f"{check.columns[0]}: fails {check}")


def select_nulls(nulls: Sequence[str], field: EventField, table: TableRules | None) -> Sequence[str]:
    """Return the texts for null that apply to a field. A ``NOT NULL`` text column has none: they are ordinary values there."""
    return () if table is not None and field.kind == "text" and field.name in table.not_null else nulls


@dataclass(frozen=True, slots=True)
class _Conversion:
    """Converts the cells of one column, or the members of its nested values. ``where`` names the column in reasons."""

    sql_type: SqlType
    rules: TimeRules
    nulls: Sequence[str]
    invalid: InvalidRows
    where: str
    ignores_unknown_members: bool

    def convert(self, cells: pa.Array | list[Any]) -> Column:
        """Return the column. Values that do not fit are null in it."""
        sql_type = self.sql_type
        field = sql_field(self.where, sql_type)
        if sql_type.members:
            return column_of(self._store_nested(self._as_values(cells)), sql_type)
        if field.kind == "typed":
            return self._convert_typed(cells)
        array = self._as_array(cells, field)
        if field.kind == "number":
            return self._convert_numbers(array)
        rules = replace(self.rules, zone=UTC) if sql_type.name == "TIMESTAMP" else self.rules
        return self._finish(convert_column(array, field, rules, self.nulls, self.invalid, self.where))

    def _convert_typed(self, cells: pa.Array | list[Any]) -> Column:
        """Convert decimals, dates, UUIDs and similar types: the usual spellings in bulk, and the others one by one."""
        usual = None if self._changes_usual_values else convert_usual_values(cells, self.sql_type)
        if usual is None:
            return self._store_scalars(cells)
        column, is_converted = usual
        rows = (~is_converted).nonzero()[0]
        if not len(rows):
            return column
        unusual = replace(self, invalid=InvalidRows(len(rows)))
        others = unusual._store_scalars([cells[row] for row in rows] if isinstance(cells, list) else cells.take(rows))
        self.invalid.mark_from(unusual.invalid, rows)
        order = np.arange(len(column))
        order[rows] = len(column) + np.arange(len(rows))
        return take(concat_columns([column, others]), order)

    @property
    def _changes_usual_values(self) -> bool:
        """Whether an option gives a date another order, or lets a number, a date or a UUID stand for null."""
        has_date_format = self.sql_type.name == "DATE" and self.rules.only_format is not None
        return has_date_format or any(len(text) == UUID_LENGTH or any(map(str.isdigit, text)) for text in self.nulls)

    def _store_scalars(self, cells: pa.Array | list[Any]) -> Column:
        values = self._as_values(cells)
        if self.sql_type.name == "DATE" and self.rules.time_format is not None:
            values = _rewrite_dates(values, self.rules.time_format)
        return self._finish(column_of(self._apply(store_scalar, values), self.sql_type))

    def _finish(self, column: Column) -> Column:
        """Replace the values that do not fit or that mean null."""
        is_dropped = find_misfits(column, self.sql_type)
        self.invalid.mark(is_dropped, f"{self.where}: {describe_misfit(self.sql_type)}")
        if self.sql_type.name == "VARCHAR" and self._missing_texts:
            is_dropped |= self._find_missing_texts(column)
        if not np.count_nonzero(is_dropped):
            return column
        return take_or_null(column, np.where(is_dropped, -1, np.arange(len(column))))

    @property
    def _missing_texts(self) -> Sequence[str]:
        """The texts that mean null in this type. NA is also Namibia, so a valid value is only null at the user's wish."""
        is_default = tuple(self.nulls) == DEFAULT_NULLS
        # A code such as 0 or 99 is meant for numbers and times. In a text, it is an ordinary value.
        words = [text for text in self.nulls if not text.isdecimal()]
        if self.sql_type.name in ("VARCHAR", "BLOB"):
            return () if is_default else words
        if self.sql_type.name == "JSON":
            return [text for text in words if text != "null"] if is_default else ("", *words)
        return [text for text in ("", *self.nulls) if text not in self.sql_type.labels]

    def _find_missing_texts(self, column: Column) -> Mask:
        assert isinstance(column, Spans)
        texts = spans_to_arrow(column, pa.large_binary())
        return mask_of(pc.is_in(texts, pa.array(self._missing_texts, texts.type)))

    def _as_array(self, cells: pa.Array | list[Any], field: EventField) -> pa.Array:
        if not isinstance(cells, list):
            # Decimals and uint64 become texts, or they would be rounded to doubles on their way to an integer.
            if not pa.types.is_decimal(cells.type) and cells.type != pa.uint64():
                return cells
            cells = [None if number is None else f"{Decimal(number):f}" for number in cells.to_pylist()]
        return as_cells(cells, field, self.invalid, self.where)

    def _as_values(self, cells: pa.Array | list[Any]) -> list[Any]:
        if isinstance(cells, list):
            values = cells
        elif cells.type == MIXED and self.sql_type.name != "JSON":
            values = mixed_values(cells)
        elif cells.type == pa.float32():  # through its shortest text, so that 21.3 fits a decimal
            values = cells.cast(pa.string()).cast(pa.float64()).to_pylist()
        else:
            try:
                values = cells.to_pylist(maps_as_pydicts="strict")
            except ValueError, OverflowError, KeyError:  # such as a date after the year 9999
                values = self._apply(lambda cell, _: cell.as_py(maps_as_pydicts="strict"), list(cells))
        return self._without_missing(values)

    def _without_missing(self, values: list[Any]) -> list[Any]:
        """Replace the texts for null by None. In a decimal as in a double, the code -999 also matches -999.00.

        A decimal has no NaN, so that is null too.
        """
        texts = {*self._missing_texts, *map(str.encode, self._missing_texts)}
        values = [None if _as_comparable(value) in texts else value for value in values]
        if self.sql_type.is_decimal:
            codes = null_codes((*self.nulls, NAN))
            return [None if _is_code(value, codes) else value for value in values]
        return values

    def _apply(self, convert: Callable[[Any, SqlType], Any], values: Sequence[Any]) -> list[Any]:
        results = []
        for row, value in enumerate(values):
            try:
                results.append(None if value is None else convert(value, self.sql_type))
            except (ValueError, TypeError, KeyError, ArithmeticError, RecursionError) as error:
                results.append(None)
                self.invalid.mark_row(row, f"{self.where}: {describe_misfit(self.sql_type, error)}")
        return results

    def _store_nested(self, values: Sequence[Any]) -> list[Any]:
        """Return lists, structs or maps whose members are converted. Each member is converted as one column for all rows."""
        containers = self._apply(_copy_container, values)
        if self.sql_type.carrier == "record":
            self._drop_unknown_members(containers)
        for name, member_type in self.sql_type.members:
            items, offsets = member_values(containers, self.sql_type, name)
            # The series are those of rows, not of items.
            rules = replace(self.rules, series=None)
            where = f"{self.where}.{name}" if name else f"{self.where}[]"
            member = replace(self, sql_type=member_type, rules=rules, invalid=InvalidRows(len(items)), where=where)
            stored = stored_values(member.convert(items), member_type)
            mark_lists(offsets, member.invalid, self.invalid)
            for container, (begin, end) in zip(containers, pairwise(offsets.tolist()), strict=True):
                if isinstance(container, list):
                    container[:] = stored[begin:end]
                elif container is not None:
                    container.update(zip([name] if name else list(container), stored[begin:end], strict=True))
        return containers

    def _drop_unknown_members(self, structs: list[Any]) -> None:
        """Remove the unknown members of structs, and mark their rows unless the table ignores them."""
        names = dict(self.sql_type.members).keys()
        for row, struct in enumerate(structs):
            if struct is None or struct.keys() <= names:
                continue
            structs[row] = {name: struct.get(name) for name in names}
            if not self.ignores_unknown_members:
                reason = describe_unknown_table_fields(struct.keys() - names, self.where)
                self.invalid.mark_row(row, reason, kind=f"{UNKNOWN_FIELD} in {self.where}")

    def _convert_numbers(self, cells: pa.Array) -> Doubles:
        """Convert a FLOAT or DOUBLE column. Unlike the numbers of an event with its own schema, it may be NaN or infinite."""
        cells = decoded_array(cells)
        is_special = np.zeros(len(cells), np.bool_)
        if pa.types.is_floating(cells.type):
            is_special = find_valid(cells) & ~np.isfinite(cells.to_numpy(zero_copy_only=False))
        elif (bytes_of(cells) | 32 == ord("n")).any():
            cells = to_utf8(cells, self.invalid, self.where)
            is_special = mask_of(pc.match_substring_regex(cells, NOT_FINITE).fill_null(False))
            is_special &= ~mask_of(pc.is_in(cells, pa.array(self.nulls, cells.type)))
        finite_cells = pc.if_else(is_special, None, cells) if is_special.any() else cells
        numbers = to_doubles(finite_cells, self.nulls, self.invalid, self.where)
        if self.sql_type.name == "FLOAT":
            with np.errstate(over="ignore"):
                numbers.values[:] = numbers.values.astype(np.float32)
            self.invalid.mark(np.isinf(numbers.values), f"{self.where}: too large for a FLOAT")
        if is_special.any():
            specials = pa.array(list(map(float, cells.filter(is_special).to_pylist())))
            numbers.valid[is_special] = ~coded_null(specials, self.nulls)
            numbers.values[is_special] = np.where(numbers.valid[is_special], specials, 0.0)
        return numbers


def _as_comparable(value: Any) -> str | bytes | None:
    """Return the text with which the texts for null are compared; None for lists and objects."""
    if isinstance(value, (str, bytes)):
        return value.strip()
    return None if value is None or isinstance(value, (list, dict)) else str(value)


def _is_code(value: Any, codes: Sequence[Decimal]) -> bool:
    try:
        number = parse_decimal(value)
        return any(code.is_nan() for code in codes) if number.is_nan() else number in codes
    except ValueError, TypeError, ArithmeticError:
        return False


def _rewrite_dates(values: Sequence[Any], time_format: str) -> list[Any]:
    """Return values in which the dates in a format are in ISO 8601. All others stay, also those with a time of day."""
    if time_format != AUTO:  # day numbers, and dates without separators
        values = [str(value) if type(value) in (int, float, WrittenNumber) else value for value in values]
    written = list({value for value in values if isinstance(value, str | bytes)})
    texts = [value.decode(errors="replace") if isinstance(value, bytes) else value for value in written]
    if time_format == AUTO and all(map(_ISO_DATE.fullmatch, texts)):  # the usual case needs no search for a pattern
        return list(values)
    # JSON can have halves of surrogate pairs, which Arrow refuses.
    parsed = parse_formatted(
        pa.array([text.encode(errors="replace") for text in texts], pa.large_string()), time_format
    )
    times = parsed.micros.astype("datetime64[us]")
    days = times.astype("datetime64[D]")
    dates = {written[i]: str(days[i]) for i in np.flatnonzero(parsed.found & parsed.local & (times == days))}
    return [dates.get(value, value) if isinstance(value, str | bytes) else value for value in values]


def _copy_container(value: Any, sql_type: SqlType) -> list[Any] | dict[str, Any]:
    """Return a list, struct or map, which may be given as the text of its JSON."""
    if isinstance(value, str | bytes):
        items = parse_postgresql_array(as_text(value)) if sql_type.carrier == "array" else None
        value = json.loads(value, parse_float=parse_float) if items is None else items
    if sql_type.carrier == "array" and isinstance(value, list | tuple | np.ndarray):
        return list(value)
    if sql_type.carrier == "array" or not isinstance(value, Mapping):
        raise TypeError(type(value))
    if sql_type.carrier == "map":
        "".join(value).encode()  # keys are texts in Unicode
    return dict(value)
