"""Converts Arrow arrays of input cells to the columns that the Avro encoder takes: texts, numbers, times and lists.

A "cell" is an input value of a file, a request or an external record. A cell that cannot be converted raises no error. Its row is
marked in ``invalid``, with a reason that begins with ``where``, the name of the field. ``nulls`` are the texts that mean null.
Those that are numbers, such as −999 and NaN, are called "codes", and match however a file writes them.

A number in a text field keeps all its digits, while objects and lists are rejected there. Numbers with a decimal comma or with
separators between thousands first become plain texts such as "1234.5". The last functions examine samples, to tell measures from
ids, versions and words.
"""

import json
import re
import shlex
from collections.abc import Iterable, Sequence
from decimal import Decimal
from statistics import median
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import find_valid, mask_of, spans_from_arrow
from fluvial.base.formats.columnar.columns import concat_spans, spans_from_strings
from fluvial.base.formats.columnar.records import (
    I64,
    U8,
    Column,
    DoubleLists,
    Doubles,
    Longs,
    Mask,
    Spans,
    StringLists,
    is_null,
)
from fluvial.producers.convert.times import TimeRules, times_from_arrow, times_from_text
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.rejections import Cause, InvalidRows
from fluvial.producers.files.source_files import ENCODING_HINT, NOT_UTF8

DecimalSeparator = Literal[".", ","]
DECIMAL_HINT = (
    "for numbers such as 12,5 use --decimal ,; for 1,234.5 use --decimal .; for quality flags use --drop-flags"
)
# A number and its quality flags: "10132,1", "016093,1,N,5", "21.4;A". After a space, a letter would be a unit.
FLAGGED_NUMBER = r"^([+-]?\d+(?:\.\d+)?)[,;|] ?(\d|[A-Za-z]+)(?:,\w)*$"

# Also no-break and thin spaces, and the apostrophes of Swiss numbers.
_SPACES = " \u00a0\u202f\u2009'\u2019"
# A number that is only valid with a decimal comma or with separated thousands.
_SEPARATED_DIGITS = rf"\d+(?:[.,{_SPACES}]\d+)+"
# Without any separator, (1) is rather a footnote.
_ACCOUNTING_NEGATIVE = rf"^\(({_SEPARATED_DIGITS})\)$|^({_SEPARATED_DIGITS})-$"
SEPARATED = rf"^\s*[+−-]?(?:{_SEPARATED_DIGITS}|,\d+)(?:[eE][+-]?\d+)?$|{_ACCOUNTING_NEGATIVE}"


def plain_numbers(
    texts: pa.Array, decimal: DecimalSeparator, nulls: Sequence[str], invalid: InvalidRows, where: str
) -> pa.Array:
    """Return texts in which all numbers have a decimal point and no other separators.

    The other one of point and comma separates thousands. So a number such as 1.5 is marked as invalid if ``decimal`` is a
    comma. Texts without digits and those in ``nulls`` stay as they are.
    """
    thousands = "," if decimal == "." else "."
    whole = "|".join(rf"[1-9]\d{{0,2}}(?:[{s}]\d{{3}})+" for s in (thousands, _SPACES))
    if decimal == ".":  # India groups by hundreds above a thousand
        whole += r"|[1-9]\d?(?:,\d\d)+,\d{3}"
    pattern = rf"^[+-]?(?:{whole}|\d*)(?:[{decimal}]\d*)?(?:[eE][+-]?\d+)?$"
    texts = with_plain_minus(pc.utf8_trim_whitespace(texts))
    if pc.any(pc.or_(pc.ends_with(texts, ")"), pc.ends_with(texts, "-"))).as_py():
        texts = pc.replace_substring_regex(texts, _ACCOUNTING_NEGATIVE, r"-\1\2")
    numeric = pc.and_not(pc.match_substring_regex(texts, r"\d"), pc.is_in(texts, pa.array(list(nulls), texts.type)))
    right = pc.match_substring_regex(texts, pattern)
    wrong = np.asarray(pc.and_not(numeric, right).fill_null(False)).astype(np.bool_)
    invalid.mark(
        wrong, f"{where}: not a number with decimal {'comma' if decimal == ',' else 'point'}", "check --decimal"
    )
    plain = pc.replace_substring(pc.replace_substring_regex(texts, f"[{thousands}{_SPACES}]", ""), ",", ".")
    plain = pc.if_else(pa.array(wrong), pa.scalar(None, texts.type), plain)
    return pc.if_else(numeric.fill_null(False), plain, texts)


def has_thousands_with_points(texts: Sequence[str]) -> str | None:
    """Return a number such as 1.234 that probably means 1234, because the same column has numbers such as 987.

    All other numbers must be whole and below 1,000, and closer to 1234 than to 1.234.
    """
    given = [t.lstrip("-+−") for t in texts if any(c.isdigit() for c in t)]
    separated = [t for t in given if re.fullmatch(r"[1-9]\d{0,2}(\.\d{3})+", t)]
    whole = [int(t) for t in given if re.fullmatch(r"\d{1,3}", t)]
    if not separated or len(separated) + len(whole) < len(given) or not any(whole):
        return None
    small = median(int(t.partition(".")[0]) for t in separated)
    return separated[0] if median(filter(None, whole)) > small * 1000**0.5 else None


def with_plain_minus(texts: pa.Array) -> pa.Array:
    """Replace the typographic minus sign at the start of texts."""
    return pc.replace_substring_regex(texts, r"^\x{2212}", "-") if (bytes_of(texts) >= 128).any() else texts


# The texts that mean null by default, including those of MySQL and PostgreSQL, German spreadsheets and Home Assistant.
DEFAULT_NULLS = (
    "", "NA", "N/A", "n/a", "#N/A", "null", "NULL", "None", "-", "--", "---", "\\N", "#NV", "k.A.", "k. A.",
    "unavailable", "unknown",
)  # fmt: skip
MAX_QUOTED = 20
EXPLODE_HINT = "to import each item of a list as a row, use --explode with the path of the list"
UNIT_HINT = "numbers may only have a unit in columns of --melt, the same one in every line"

# The truth words of databases, and of spreadsheets in some languages: false and true in turn.
SQL_TRUTH_WORDS = (
    "false", "true", "f", "t", "no", "yes", "n", "y", "off", "on", "falsch", "wahr", "nein", "ja", "faux", "vrai",
    "falso", "verdadero",
)  # fmt: skip

NUMBER = r"^[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?$"
NUMBER_OR_NAN = rf"{NUMBER}|^[+-]?[nN][aA][nN]$"
NOT_A_NUMBER = "?"
NAN = "NaN"
NAN_HINT = "if NaN stands for a missing value, use --null NaN"

# The type of an array whose values have different JSON types. Each cell is the JSON text of its value.
MIXED = pa.json_(pa.large_string())
# Floating-point types represent every integer up to these limits exactly.
_EXACT = {pa.float16(): 1 << 11, pa.float32(): 1 << 24, pa.float64(): 1 << 53}

# At most 12 digits before the point: longer ones are ids, such as an IMEI. "12E4" is hexadecimal, "1.2E4" a number.
_NUMBER = re.compile(r"[+-]?(0|[1-9]\d{0,11}|(?=\.))(\.\d+([eE][+-]?\d+)?|[eE][+-]\d+)?")
_PADDED = re.compile(r"[+-]?0\d+")
# Texts that look like numbers: "0012", "27,5", "37 %", "1.2.3".
_SIMILAR = re.compile(r"[+-]?\d+([.,]\d+)*\s?\D{0,3}")


def convert_column(
    array: pa.Array, field: EventField, rules: TimeRules, nulls: Sequence[str], invalid: InvalidRows, name: str
) -> Column:
    """Return an array as the column of a field. Nulls are marked if the field does not allow them.

    ``nulls`` are the texts that mean null in columns of numbers and times; ``name`` is the column's name in the file.
    """
    where = field.name if name == field.name else f"{field.name} (column {name})"
    path = f"{field.name}={name}"
    match field.kind:
        case "text":
            return fill_nulls(_texts(array, field, nulls, invalid, where, path), field, invalid, where)
        case "number":
            return fill_nulls(to_doubles(array, nulls, invalid, where), field, invalid, where)
        case "integer":
            return fill_nulls(to_longs(array, field, nulls, invalid, where), field, invalid, where)
        case "time":
            return fill_nulls(_times(array, field, rules, nulls, invalid, where), field, invalid, where)
        case "texts":
            return _text_lists(array, nulls, invalid, where, path)
        case _:
            return _number_lists(array, nulls, invalid, where)


def _texts(
    array: pa.Array, field: EventField, nulls: Sequence[str], invalid: InvalidRows, where: str, path: str
) -> Spans:
    texts = to_texts(array, nulls, invalid, where, path)
    if field.symbols:
        unknown = pc.and_not(pc.is_valid(texts), pc.is_in(texts, pa.array(field.symbols, pa.large_string())))
        invalid.mark(mask_of(unknown), f"{where}: not one of {', '.join(field.symbols)}")
    return spans_from_arrow(texts)


def _times(
    array: pa.Array, field: EventField, rules: TimeRules, nulls: Sequence[str], invalid: InvalidRows, where: str
) -> Longs:
    array = decoded_array(array)
    if pa.types.is_null(array.type):
        return Longs(np.zeros(len(array), np.int64), np.zeros(len(array), np.bool_))
    if is_text(array.type):
        texts = to_utf8(array, invalid, where)
        # Most times are longer than any text for null, and lengths are much quicker to compare.
        shortest = pc.min(pc.binary_length(texts)).as_py()
        possible = [text for text in nulls if shortest is not None and len(text.encode()) >= max(shortest, 1)]
        if possible:
            means_null = pc.is_in(texts, pa.array(possible, pa.large_string()))
            texts = pc.if_else(means_null, pa.scalar(None, pa.large_string()), texts)
        return times_from_text(spans_from_arrow(texts), field.per_second, rules, invalid, where)
    if pa.types.is_integer(array.type) or pa.types.is_floating(array.type):
        array = pc.if_else(pa.array(coded_null(array, nulls)), pa.scalar(None, array.type), array)
        if rules.only_format is not None or (rules.time_format is not None and _are_compact_times(array)):
            texts = to_texts(array, nulls, invalid, where, "")
            return times_from_text(spans_from_arrow(texts), field.per_second, rules, invalid, where)
    try:
        return times_from_arrow(array, field.per_second, rules, invalid, where)
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:
        valid = find_valid(array)
        invalid.mark(valid, f"{where}: {array.type} is not a time", EXPLODE_HINT if is_list(array.type) else "")
        return Longs(np.zeros(len(array), np.int64), valid)


def _are_compact_times(numbers: pa.Array) -> bool:
    """Whether numbers look like 202401021005 or 20240102100500. As epoch milliseconds, they are implausible."""
    low, high = (limit.as_py() for limit in pc.min_max(numbers).values())
    return low is not None and any(1970 * scale <= low and high < 2100 * scale for scale in (10**8, 10**10))


def _text_lists(array: pa.Array, nulls: Sequence[str], invalid: InvalidRows, where: str, path: str) -> StringLists:
    """Lists are kept, other values become a list of one item, and null becomes the empty list."""
    if not _has_lists(array):
        one = spans_from_arrow(to_texts(array, nulls, invalid, where, path))
        kept = one.length >= 0
        return StringLists(np.concatenate(([0], np.cumsum(kept))).astype(np.int64), one.take(kept))
    offsets, items = _list_parts(array)
    item_faults = InvalidRows(len(items))
    texts = spans_from_arrow(to_texts(items, nulls, item_faults, where, path))
    item_faults.mark(texts.length < 0, f"{where}: null in a list")
    mark_lists(offsets, item_faults, invalid)
    return StringLists(offsets, texts)


def _number_lists(array: pa.Array, nulls: Sequence[str], invalid: InvalidRows, where: str) -> DoubleLists:
    if not _has_lists(array):
        one = to_doubles(array, nulls, invalid, where)
        return DoubleLists(np.concatenate(([0], np.cumsum(one.valid))).astype(np.int64), one.values[one.valid])
    offsets, items = _list_parts(array)
    item_faults = InvalidRows(len(items))
    numbers = to_doubles(items, nulls, item_faults, where)
    item_faults.mark(~numbers.valid, f"{where}: null in a list")
    mark_lists(offsets, item_faults, invalid)
    return DoubleLists(offsets, numbers.values)


def mark_lists(offsets: I64, items: InvalidRows, invalid: InvalidRows) -> None:
    """Mark the lists that have an invalid item."""
    bad = items.bad_rows()
    rows = np.searchsorted(offsets, bad, side="right") - 1
    for row, item in zip(rows.tolist(), bad.tolist(), strict=True):
        invalid.mark_as(row, items.row(item))


def fill_nulls(column: Column, field: EventField, invalid: InvalidRows, where: str) -> Column:
    """Replace nulls by the default of a field that is not nullable. Mark them if it has no default."""
    if field.nullable or not np.count_nonzero(null := is_null(column)):
        return column
    if not field.has_default:
        invalid.mark(null, f"{where}: missing", cause=Cause.MISSING)
        return column
    if isinstance(column, Spans):
        both = concat_spans([column, spans_from_strings([str(field.default)])])
        return both.take(np.where(null, len(column), np.arange(len(column))))
    assert isinstance(column, Doubles | Longs)  # lists are never null
    return type(column)(np.where(null, field.default, column.values), np.ones(len(null), np.bool_))


def _has_lists(array: pa.Array) -> bool:
    return is_list(array.type) or bool(array.type == MIXED)


def _list_parts(array: pa.Array) -> tuple[I64, pa.Array]:
    """Return the offsets and items of lists; in mixed JSON a single value is a list of one."""
    if array.type == MIXED:
        lists = [[] if v is None else v if isinstance(v, list) else [v] for v in mixed_values(array)]
        lengths = np.fromiter(map(len, lists), np.int64, len(lists))
        items = mixed_array([item for items in lists for item in items])
    else:
        lengths = np.asarray(pc.list_value_length(array).fill_null(0)).astype(np.int64)
        items = array.flatten()
    return np.concatenate(([0], np.cumsum(lengths))).astype(np.int64), items


def to_doubles(array: pa.Array, nulls: Sequence[str], invalid: InvalidRows, where: str) -> Doubles:
    """Return an array as doubles. Cells that are not finite numbers are marked; null cells are not valid."""
    array = decoded_array(array)
    if pa.types.is_null(array.type):
        return Doubles(np.zeros(len(array)), np.zeros(len(array), np.bool_))
    if pa.types.is_boolean(array.type):
        array = array.cast(pa.int8())
    given = find_valid(array)
    texts = to_utf8(array, invalid, where) if is_text(array.type) else None
    if texts is not None:
        array, given = _numeric_texts(texts, nulls, pa.float64())
    elif not (pa.types.is_integer(array.type) or pa.types.is_floating(array.type) or pa.types.is_decimal(array.type)):
        invalid.mark(given, f"{where}: {array.type} is not a number")
        return Doubles(np.zeros(len(array)), np.zeros(len(array), np.bool_))
    missing = coded_null(array, nulls)
    valid = find_valid(array) & ~missing
    if array.type == pa.float32():  # through its shortest text, so that 21.3 does not become 21.299999237060547
        array = array.cast(pa.string())
    values = np.asarray(array.cast(pa.float64(), safe=False).fill_null(0.0))
    finite = np.isfinite(values)
    if not finite.all():
        invalid.mark(valid & np.isnan(values), f"{where}: not a finite number", NAN_HINT)
    wrong = given & ~missing & ~(valid & finite)
    if texts is not None and wrong.any():
        separated = mask_of(pc.match_substring_regex(texts, SEPARATED).fill_null(False))
        invalid.mark(wrong & separated, f"{where}: not a finite number", DECIMAL_HINT)
        _mark_texts(wrong & ~separated, texts, invalid, f"{where}: not a finite number")
    invalid.mark(wrong, f"{where}: not a finite number")
    return Doubles(np.where(finite & valid, values, 0.0), valid)


def _mark_texts(wrong: Mask, texts: pa.Array, invalid: InvalidRows, reason: str) -> None:
    """Mark texts that are not numbers, and quote them. A text without digits probably stands for a missing value."""
    for text in pc.unique(texts.filter(pa.array(wrong)))[:MAX_QUOTED].to_pylist():
        rows = wrong & mask_of(pc.equal(texts, text).fill_null(False))
        short = text if len(text) <= MAX_QUOTED else text[:MAX_QUOTED] + "…"
        hint = suggest_number_option(text)
        if any(c.isdigit() for c in text) or short != text:
            invalid.mark(rows, f'{reason}: "{short}"', hint, reason)
        elif text.strip().lower().lstrip("+-") != "nan":
            invalid.mark(rows, f'{reason}: "{short}"', hint)


def suggest_number_option(text: str) -> str:
    """Return the hint for a text that a numeric column of any type has rejected, or ""."""
    if re.match(NUMBER, text.replace("−", "-")):
        return ""
    if re.match(SEPARATED, text):
        return DECIMAL_HINT
    return UNIT_HINT if _SIMILAR.fullmatch(text.strip()) else suggest_null_option(text)


def suggest_null_option(text: str) -> str:
    """Return the hint for a rejected text that may stand for a missing value, such as ERR or 0000-00-00, or ""."""
    may_be_missing = len(text) <= MAX_QUOTED and text.isprintable() and not re.search(r"(?!0)\d", text)
    return f"if this is a missing value, use --null {shlex.quote(text)}" if may_be_missing else ""


def to_longs(array: pa.Array, field: EventField, nulls: Sequence[str], invalid: InvalidRows, where: str) -> Longs:
    """Return an array as the integers or booleans of a field. Other cells are marked; null cells are not valid."""
    array = decoded_array(array)
    if pa.types.is_boolean(array.type):
        array = array.cast(pa.int8())
    if field.sql_type is not None and not pa.types.is_integer(array.type):
        nulls = (*nulls, NAN)  # an integer has none, and one failed probe must not cost a whole row
    if pa.types.is_integer(array.type) and array.type != pa.uint64():
        valid = find_valid(array) & ~coded_null(array, nulls)
        values = np.asarray(array.cast(pa.int64()).fill_null(0))
    elif is_text(array.type):
        whole = _whole_texts(to_utf8(array, invalid, where), field, nulls, invalid, where)
        valid, values = whole.valid, whole.values
    else:
        numbers = to_doubles(array, nulls, invalid, where)
        fitting = (np.abs(numbers.values) < 2.0**63) & (numbers.values == np.floor(numbers.values))
        invalid.mark(numbers.valid & ~fitting, f"{where}: not a 64-bit integer")
        valid, values = numbers.valid, np.where(fitting, numbers.values, 0.0).astype(np.int64)
    beyond = valid & ((values < field.low) | (values > field.high))
    invalid.mark(beyond, f"{where}: not between {field.low} and {field.high}")
    return Longs(np.where(valid, values, 0), valid)


def _whole_texts(texts: pa.Array, field: EventField, nulls: Sequence[str], invalid: InvalidRows, where: str) -> Longs:
    if field.is_boolean:
        texts = _as_bits(texts, SQL_TRUTH_WORDS if field.sql_type else ("false", "true"), nulls)
    whole, given = _numeric_texts(texts, nulls, pa.int64())
    missing = coded_null(whole, nulls)
    valid = mask_of(whole.is_valid()) & ~missing
    bad = np.flatnonzero(given & ~missing & ~valid)
    if len(bad) and null_codes(nulls):  # −99.9 and NaN are not integers, but may be a null code
        numbers, _ = _numeric_texts(texts.take(pa.array(bad)), nulls, pa.float64())
        bad = bad[~coded_null(numbers, nulls)]
    not_integer = np.zeros(len(texts), np.bool_)
    not_integer[bad] = True
    expected = "true or false" if field.is_boolean and field.sql_type else "a 64-bit integer"
    invalid.mark(not_integer, f"{where}: not {expected}")
    return Longs(np.asarray(whole.fill_null(0)), valid)


def _numeric_texts(texts: pa.Array, nulls: Sequence[str], kind: pa.DataType) -> tuple[pa.Array, Mask]:
    """Return texts as numbers (null if they are not numbers), and a mask of the texts that do not mean null.

    Numbers that mean null may remain: see `coded_null`. The common case is a single cast of clean texts.
    """
    null = pa.scalar(None, texts.type)
    hexadecimal = pa.types.is_integer(kind) and (bytes_of(texts) | 32 == ord("x")).any()
    if not hexadecimal:
        try:
            return texts.cast(kind), mask_of(texts.is_valid())
        except pa.ArrowInvalid:
            pass
    texts = with_plain_minus(pc.utf8_trim_whitespace(texts))
    texts = pc.if_else(pc.is_in(texts, pa.array(["", *nulls], texts.type)), null, texts)
    given = mask_of(texts.is_valid())
    if pa.types.is_integer(kind):
        return _parse_integers(_as_bits(texts, ("false", "true"), ())), given
    texts = _as_bits(texts, ("false", "true", "off", "on"), ())
    return pc.if_else(pc.match_substring_regex(texts, NUMBER_OR_NAN), texts, null).cast(kind), given


def _as_bits(texts: pa.Array, words: Sequence[str], nulls: Sequence[str]) -> pa.Array:
    """Replace words by 0 and 1, unless they mean null. ``words`` are those for false and true in turn."""
    positions = pc.index_in(pc.utf8_lower(pc.utf8_trim_whitespace(texts)), pa.array(words, texts.type))
    bits = pc.coalesce(pc.bit_wise_and(positions, 1).cast(texts.type), texts)
    return pc.if_else(pc.is_in(texts, pa.array(nulls, texts.type)), texts, bits)


def _parse_integers(texts: pa.Array) -> pa.Array:
    """Return the numbers that are exactly a 64-bit integer, such as +7, 7.0 and 7e+05, and null for other texts."""
    texts = pc.replace_substring_regex(texts, r"^([+-]?\d+)\.0*$", r"\1")
    is_plain = pc.match_substring_regex(texts, r"^-?\d{1,18}$").fill_null(True)
    integers = pc.if_else(is_plain, texts, None).cast(pa.int64())
    others = [_parse_integer(text) for text in texts.filter(pc.invert(is_plain)).to_pylist()]
    return pc.replace_with_mask(integers, pc.invert(is_plain), pa.array(others, pa.int64()))


def _parse_integer(text: str) -> int | None:
    if not re.fullmatch(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,3})?", text):
        return None
    if re.fullmatch(r"[0-9]+[eE][0-9]+", text):  # "12E4" may be a hexadecimal id
        return None
    number = Decimal(text)
    # A number with an exponent has been a double, which may have rounded it.
    limit = _EXACT[pa.float64()] if "e" in text.lower() else 1 << 63
    return int(number) if -limit <= number < limit and number == int(number) else None


def is_text(kind: pa.DataType) -> bool:
    """Whether an array of this type holds texts, or bytes to be decoded as texts."""
    t = pa.types
    return any(f(kind) for f in (t.is_string, t.is_large_string, t.is_binary, t.is_large_binary))


def bytes_of(cells: pa.Array) -> U8:
    """Return the bytes of all texts in an array; none if it has no texts."""
    return np.frombuffer((cells.buffers()[2] if is_text(cells.type) else None) or b"", np.uint8)


def is_list(kind: pa.DataType) -> bool:
    """Whether an array of this type holds lists of variable length."""
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind))


def decoded_array(array: pa.Array) -> pa.Array:
    """Return an array without its encoding: dictionaries as their values, mixed JSON as texts."""
    if pa.types.is_dictionary(array.type):
        return array.dictionary_decode()
    if array.type == MIXED:
        return pa.array([None if v is None else scalar_text(v) for v in mixed_values(array)], pa.large_string())
    return array


def to_texts(array: pa.Array, nulls: Sequence[str], invalid: InvalidRows, where: str, path: str) -> pa.Array:
    """Return an array as large strings. Values that are not texts are marked and become null.

    ``path`` is the mapping as in --map: "site=gateways" for a field ``site``.
    """
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    kind = array.type
    if kind == MIXED:
        return _from_mixed(array, invalid, where, path)
    if pa.types.is_nested(kind):
        given = find_valid(array)
        if is_list(kind):
            invalid.mark(given, f"{where}: a list, not a text", f"in NDJSON, --map {path}.0 takes its first item")
        else:
            key = kind.field(0).name if pa.types.is_struct(kind) and kind.num_fields else "KEY"
            invalid.mark(given, f"{where}: an object, not a text", f"use one of its keys: --map {path}.{key}")
        return pa.nulls(len(array), pa.large_string())
    if kind in _EXACT:
        return _from_floats(array, nulls, invalid, where)
    return to_utf8(array, invalid, where)


def to_utf8(array: pa.Array, invalid: InvalidRows, where: str) -> pa.Array:
    """Return texts, bytes or plain values as large strings. Bytes that are not UTF-8 are marked and become null."""
    if pa.types.is_large_string(array.type):
        return array
    try:
        return array.cast(pa.large_string())
    except pa.ArrowInvalid:
        pass
    out: list[str | None] = []
    bad = np.zeros(len(array), np.bool_)
    for row, value in enumerate(array.to_pylist()):
        try:
            out.append(value.decode() if isinstance(value, bytes) else value)
        except UnicodeDecodeError:
            bad[row] = True
            out.append(None)
    invalid.mark(bad, f"{where}: {NOT_UTF8}", ENCODING_HINT, cause=Cause.NOT_UTF8)
    return pa.array(out, pa.large_string())


def mixed_array(values: list[Any]) -> pa.Array:
    """Return JSON values of different types as one array: each cell is the JSON of its value."""
    return pa.array([None if v is None else json.dumps(v) for v in values], MIXED)


def mixed_values(array: pa.Array) -> list[Any]:
    """Return the JSON values of an array created by `mixed_array`."""
    return [None if text is None else json.loads(text) for text in array.to_pylist()]


def scalar_text(value: Any) -> str:
    """Return a JSON value as the same text as in a column of one type. Objects and lists become JSON."""
    if isinstance(value, float) and value.is_integer() and abs(value) < _EXACT[pa.float64()]:
        value = int(value)
    return value if isinstance(value, str) else json.dumps(value)


def _from_mixed(array: pa.Array, invalid: InvalidRows, where: str, path: str) -> pa.Array:
    values = mixed_values(array)
    for kind, name, advice in (
        (dict, "an object", f"use one of its keys: --map {path}.KEY"),
        (list, "a list", f"in NDJSON, --map {path}.0 takes its first item"),
    ):
        bad = np.fromiter((isinstance(v, kind) for v in values), np.bool_, len(values))
        invalid.mark(bad, f"{where}: {name}, not a text", advice)
    return decoded_array(array)


def _from_floats(array: pa.Array, nulls: Sequence[str], invalid: InvalidRows, where: str) -> pa.Array:
    """Return 41.0 as "41". Mark long integers, of which a floating-point column has lost some digits."""
    given = find_valid(array) & ~coded_null(array, nulls)
    numbers = np.where(given, np.asarray(array.cast(pa.float64()).fill_null(0.0)), 0.0)
    whole = numbers == np.floor(numbers)
    exact = np.abs(numbers) < _EXACT[array.type]
    invalid.mark(~np.isfinite(numbers), f"{where}: not a finite number")
    invalid.mark(whole & ~exact, f"{where}: too many digits for a floating-point column", "store ids as texts")
    texts = pa.array(np.where(whole & exact, numbers, 0).astype(np.int64)).cast(pa.large_string())
    chosen = pc.if_else(pa.array(whole), texts, array.cast(pa.large_string()))
    return pc.if_else(pa.array(given), chosen, pa.scalar(None, pa.large_string()))


def null_codes(nulls: Sequence[str]) -> tuple[Decimal, ...]:
    """Return the texts for null that are numbers or NaN."""
    return tuple(Decimal(s.strip()) for s in nulls if re.match(NUMBER, s.strip()) or s.strip().lower() == "nan")


def coded_null(numbers: pa.Array, nulls: Sequence[str]) -> Mask:
    """Return which numbers of an Arrow array are codes for null. They are compared in the array's own type."""
    codes = null_codes(nulls)
    found: Mask = np.zeros(len(numbers), np.bool_)
    if not codes:
        return found
    if pa.types.is_integer(numbers.type):
        whole = [int(c) for c in codes if c.is_finite() and c == c.to_integral_value()]
        fitting = [c for c in whole if _fits(c, numbers.type)]
        return mask_of(pc.is_in(numbers, pa.array(fitting, numbers.type)))
    if pa.types.is_decimal(numbers.type):
        numbers = numbers.cast(pa.float64())
    values = np.asarray(numbers.fill_null(0))
    given = mask_of(numbers.is_valid())
    for code in codes:
        found |= np.isnan(values) if code.is_nan() else values == values.dtype.type(float(code))
    return found & given


def _fits(code: int, kind: pa.DataType) -> bool:
    limits = np.iinfo(kind.to_pandas_dtype())
    return bool(limits.min <= code <= limits.max)


def is_quoted_number(text: str) -> bool:
    """Whether a text is a number."""
    return _NUMBER.fullmatch(text.strip()) is not None


def hold_numbers(texts: Iterable[str], nulls: Sequence[str]) -> bool:
    """Whether the texts of a column are measures: most are numbers, and none has leading zeros, as ids do."""
    given = [t.strip() for t in texts if t.strip() and t.strip() not in nulls and t.strip().lower() != "nan"]
    return 2 * sum(map(is_quoted_number, given)) > len(given) and not any(map(_PADDED.fullmatch, given))


def is_measure(texts: Sequence[str], nulls: Sequence[str], decimal: DecimalSeparator | None) -> bool:
    """Whether most texts of a column are numbers with this decimal separator, and none has leading zeros, as ids do."""
    if decimal is None and has_thousands_with_points(texts) is not None:
        return False
    return hold_numbers(plain_number_texts(texts, nulls, decimal), nulls)


def plain_number_texts(texts: Sequence[str], nulls: Sequence[str], decimal: DecimalSeparator | None) -> Sequence[str]:
    """Return the numbers of a column with a decimal point, and `NOT_A_NUMBER` for those with other separators."""
    if not decimal or not texts:
        return [text.replace("−", "-") for text in texts]
    array = pa.array(texts, pa.large_string())
    plain = plain_numbers(array, decimal, nulls, InvalidRows(len(texts)), "").to_pylist()
    return [NOT_A_NUMBER if text is None else text for text in plain]


def cell_texts(array: pa.Array) -> list[str]:
    """Return cells of any type as texts, for samples and messages; "" for null, lists and objects."""
    values = mixed_values(array) if array.type == MIXED else None
    if values is None:
        array = decoded_array(array)
        values = (array.cast(pa.large_string()) if pa.types.is_temporal(array.type) else array).to_pylist()

    def text(value: Any) -> str:
        if value is None or isinstance(value, list | dict):
            return ""
        if isinstance(value, bytes):
            return value.decode(errors="backslashreplace").strip()
        return scalar_text(value).strip() if isinstance(value, str | int | float) else str(value)

    return list(map(text, values))


def similar_to_number(texts: Iterable[str]) -> str | None:
    """Return the first text that looks like a number, or None."""
    return next((t for t in texts if _SIMILAR.fullmatch(t.strip())), None)
