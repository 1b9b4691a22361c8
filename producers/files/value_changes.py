"""Finds valid cells whose value in a SQL column may not mean what the file means: 007 as a number, or NULL as a text.

An import warns about these, and `fluvial infer` uses the same tests to choose types. Here, a "change" is such a difference
between a cell and its stored value.

Each search begins with a cheap test of the whole column, so that ordinary data cost next to nothing.
"""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import mask_of, spans_to_arrow
from fluvial.base.formats.columnar.records import Column, Doubles, Longs, Mask, Spans, is_null
from fluvial.base.formats.durations import DAY_US
from fluvial.producers.convert.values import bytes_of, cell_texts, decoded_array, is_text
from fluvial.producers.convert.written_values import EXACT_DIGITS
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.column_formats import find_matches, read_characters
from fluvial.producers.files.column_names import is_code_name, is_measure_name

# How databases export null. Unlike NA, these are hardly ever meant as texts.
NULL_MARKERS = ("\\N", "NULL")
# Leading zeros, or the plus of a telephone number.
PADDED = r"^(0\d+|\+\d{9,})$"
_TRAILING_ZEROS = r"^\d+\.\d*[1-9]0+$"
# Bytes as MySQL and SQL Server write them, or with the escapes of DuckDB, Python and old PostgreSQL.
_ESCAPED_BYTES = r"^0x[0-9a-fA-F]+$|^[ -~]*\\(x[0-9a-fA-F]{2}|[0-3][0-7]{2})[ -~]*$"
_FLOAT_DIGITS = 6
_COMPARED_NUMBERS = 50
# From then on, a year of two digits is more likely one of the last century.
_FAR_FUTURE_DAY = int(np.datetime64("2040-01-01").astype(np.int64))


@dataclass(frozen=True, slots=True)
class ValueChange:
    """What happens to the cell in a row, and how to prevent it."""

    row: int
    effect: str
    hint: str


def find_change(field: EventField, cells: pa.Array, column: Column) -> ValueChange | None:
    """Return the first kind of change that is found between some cells and the column that they have become, or None."""
    is_stored = ~is_null(column)
    for is_changed, effect, hint in _list_changes(field, cells, column):
        if len(rows := np.flatnonzero(is_changed & is_stored)):
            return ValueChange(int(rows[0]), effect, hint)
    if field.kind == "text" and is_text(cells.type) and not is_stored.all():
        is_marker = mask_of(pc.is_in(cells, pa.array(["", *NULL_MARKERS], cells.type)))
        if len(rows := np.flatnonzero(mask_of(cells.is_valid()) & ~is_stored & ~is_marker)):
            return ValueChange(int(rows[0]), "is null because of --null", "A column with NOT NULL keeps such texts")
    return None


def _list_changes(field: EventField, cells: pa.Array, column: Column) -> Iterator[tuple[Mask, str, str]]:
    """Yield for each possible change which rows have it, its effect, and a hint."""
    assert field.sql_type is not None
    if field.is_number:
        yield from _list_number_changes(field, decoded_array(cells), column)
    elif field.kind == "text" and pa.types.is_floating(cells.type) and is_code_name(field.name):
        assert isinstance(column, Spans)
        is_whole = find_matches(spans_to_arrow(column, pa.large_binary()), r"^\d+\.0$")
        yield is_whole, "is stored with .0, as it is written", "If pandas has added that to an id, add --repair-text"
    elif field.kind == "text" and is_text(cells.type):
        for marker in NULL_MARKERS:
            is_marker = mask_of(pc.equal(cells, pa.scalar(marker, cells.type)).fill_null(False))
            yield is_marker, "is stored as a text", f"If it is a missing value, add --null {shlex.quote(marker)}"
    elif field.sql_type.name == "BLOB" and isinstance(column, Spans):
        is_escaped = find_matches(spans_to_arrow(column, pa.large_binary()), _ESCAPED_BYTES)
        yield is_escaped, "is stored as these characters", "In CSV, write bytes as \\x01ff7a"
    elif isinstance(column, Longs) and field.sql_type.logical:
        yield from _list_time_changes(field.sql_type.name, decoded_array(cells), column)


def _list_number_changes(field: EventField, cells: pa.Array, column: Column) -> Iterator[tuple[Mask, str, str]]:
    assert field.sql_type is not None
    if is_text(cells.type):
        as_text = "If it is a code, declare the column as VARCHAR"
        first = read_characters(cells, 0)
        if ((first == ord("+")) | ((first == ord("0")) & (read_characters(cells, 1) >= ord("0")))).any():
            yield find_matches(cells, PADDED), "loses its leading characters as a number", as_text
        yield find_merged_versions(field.name, cells), "loses its last zero as a number", as_text
    if isinstance(column, Doubles):
        digits = _FLOAT_DIGITS if field.sql_type.name == "FLOAT" else EXACT_DIGITS
        effect = f"is rounded to fit a {field.sql_type.name}"
        yield find_rounded(cells, column, digits), effect, "A DECIMAL or a VARCHAR keeps all digits"
        yield np.isnan(column.values), "makes every sum NaN", "If it is a missing value, add --null NaN"


def _list_time_changes(type_name: str, cells: pa.Array, column: Longs) -> Iterator[tuple[Mask, str, str]]:
    loses_nanoseconds = "is cut to microseconds", "A VARCHAR keeps all digits"
    if getattr(cells.type, "unit", None) == "ns":
        yield np.asarray(cells.cast(pa.int64()).fill_null(0)) % 1_000 != 0, *loses_nanoseconds
    if not is_text(cells.type):
        return
    if type_name == "TIMESTAMP":
        has_offset = find_matches(cells, r":\d\d(\.\d+)? ?[+-](0[1-9]|1\d)(:?\d\d)?$")
        yield has_offset, "is converted to UTC", "For times with a zone, declare the column as TIMESTAMPTZ"
    if type_name != "DATE" and (column.values % 1_000).any():
        yield find_matches(cells, r"(:\d\d\.\d{6}|^\d{16})\d*[1-9]"), *loses_nanoseconds
    is_far = column.values >= _FAR_FUTURE_DAY * (1 if type_name == "DATE" else DAY_US)
    if is_far.any():
        has_short_year = ~find_matches(cells, r"\d{4}")
        yield is_far & has_short_year, "is taken for a year after 2000", "For an earlier one, write all four digits"


def find_merged_versions(name: str, texts: pa.Array) -> Mask:
    """Return which texts are like 2.10, in a column whose name or other values show that 2.1 is something else."""
    is_merged = np.zeros(len(texts), np.bool_)
    if not (bytes_of(texts) == ord(".")).any():
        return is_merged
    if is_code_name(name):
        return find_matches(texts, _TRAILING_ZEROS)
    if is_measure_name(name):
        return is_merged
    is_suspect = find_respelled_numbers(texts)
    if pc.any(pc.ends_with(texts, ".1")).as_py():
        is_suspect = is_suspect | mask_of(pc.ends_with(texts, ".10").fill_null(False))
    # No version has a sign, or a zero before its second number.
    return is_suspect if is_suspect.any() and not find_matches(texts, r"^-\d|\.0\d").any() else is_merged


def find_respelled_numbers(texts: pa.Array) -> Mask:
    """Return which texts are like 3.20, where another one is the same number with fewer zeros."""
    padded = pc.unique(texts.filter(pc.ends_with(texts, "0")))
    padded = padded.filter(find_matches(padded, _TRAILING_ZEROS))
    if not len(padded):
        return np.zeros(len(texts), np.bool_)
    has_twin = np.zeros(len(padded), np.bool_)
    for zeros in ("0$", "0+$"):
        shortened = pc.replace_substring_regex(padded, zeros, "", max_replacements=1)
        has_twin |= mask_of(pc.is_in(shortened, texts.filter(pc.is_in(texts, shortened))))
    return mask_of(pc.is_in(texts, padded.filter(has_twin)))


def find_rounded(cells: pa.Array, numbers: Doubles, exact_digits: int) -> Mask:
    """Return some of the cells whose number differs in a written digit. The longest and the largest are compared."""
    is_rounded = np.zeros(len(cells), np.bool_)
    if is_text(cells.type) or pa.types.is_decimal(cells.type) or exact_digits < EXACT_DIGITS:
        if not numbers.valid.any():
            return is_rounded
        texts = cells if is_text(cells.type) else cells.cast(pa.string())
        lengths = np.asarray(pc.binary_length(texts).fill_null(0))
        long_rows = np.flatnonzero(lengths > exact_digits)
        rows = long_rows[np.argsort(-lengths[long_rows].astype(np.int16), kind="stable")[:_COMPARED_NUMBERS]]
    else:
        rows = np.zeros(0, np.int64)
    rows = np.union1d(rows, np.flatnonzero(np.abs(numbers.values) >= 10**exact_digits)[:_COMPARED_NUMBERS])
    for row, text in zip(rows.tolist(), cell_texts(cells.take(rows)), strict=True):
        if written := re.fullmatch(r"[+-]?\d+(?:\.(\d*[1-9])?0*)?", text):
            last_place = Decimal(1).scaleb(-len(written[1] or ""))
            error = abs(Decimal(text) - Decimal(numbers.values[row]))
            # A greater difference is no rounding: the point has separated thousands.
            is_rounded[row] = last_place <= error < abs(Decimal(text)) / 1_000
    return is_rounded
