"""Chooses the SQL type of a file's column, so that the import accepts all of its values and changes none.

`fluvial infer` tries types with the import's own conversion, on all different texts of the column. The column's name, its
``path``, is further evidence: a code, such as an id or a version, stays a text if a number would change it.
"""

import shlex
from collections.abc import Iterator, Sequence, Set
from dataclasses import replace
from datetime import UTC

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ, parse_sql_type
from fluvial.base.formats.columnar.columns import doubles
from fluvial.producers.convert.sql_columns import NOT_FINITE, convert_field
from fluvial.producers.convert.time_formats import AMBIGUOUS_DATE
from fluvial.producers.convert.times import DATE_HINT, UNCLEAR_DATE, TimeRules
from fluvial.producers.convert.values import (
    MIXED,
    NUMBER,
    SEPARATED,
    DecimalSeparator,
    is_list,
    plain_numbers,
    suggest_null_option,
    with_plain_minus,
)
from fluvial.producers.convert.written_values import EXACT_DIGITS
from fluvial.producers.event_topics import sql_field
from fluvial.producers.files.column_formats import find_epoch_units, find_matches
from fluvial.producers.files.column_names import (
    DURATION_WORDS,
    MONEY_WORDS,
    VERSION_WORDS,
    has_word,
    is_code_name,
    is_measure_name,
)
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows, quoted
from fluvial.producers.files.value_changes import PADDED, find_merged_versions, find_respelled_numbers, find_rounded
from fluvial.producers.inference.event_times import may_be_epochs
from fluvial.producers.inference.files.file_columns import FileColumn

# Most types that do not fit fail on these, so the other values need not be converted.
FIRST_VALUES = 100
# With more decimals, amounts have been computed as doubles.
_MAX_MONEY_SCALE = 6
_MAX_STRAY_TEXTS = 3
_IP_ADDRESS = r"^[12]?\d?\d(\.[12]\d\d){3}$"
_ANY_NUMBER = f"{NUMBER}|{NOT_FINITE}"


def choose_type(column: FileColumn, texts: pa.Array, request: ImportRequest) -> str:
    """Return the type of a column. ``texts`` are its different values, without nulls and symbols."""
    if declared := _find_declared_type(column.arrow_types):
        return declared
    if not len(texts):
        return _choose_item_type(column.arrow_types) or "VARCHAR"
    in_utc = replace(request.times, zone=UTC)
    numbers = read_numbers(texts, request.decimal if pa.string() in column.arrow_types else None)
    if numbers is None:
        return next((name for name in _list_text_types(column.path, texts) if fits(texts, name, in_utc)), "VARCHAR")
    if may_be_epochs(column.path, numbers) and len(find_epoch_units(numbers)) < 2 and fits(texts, TIMESTAMPTZ, in_utc):
        return TIMESTAMPTZ
    if find_merged_versions(column.path, texts).any():
        return "VARCHAR"
    return _choose_number_type(column, numbers)


def fits(texts: pa.Array, sql_type: str, rules: TimeRules) -> bool:
    """Return whether the import accepts all texts for a type."""
    field = sql_field("", parse_sql_type(sql_type))
    for part in filter(len, (texts[:FIRST_VALUES], texts[FIRST_VALUES:])):
        invalid = InvalidRows(len(part))
        convert_field(part, field, rules, (), invalid, "")
        if not invalid.good.all():
            return False
    return True


def read_numbers(texts: pa.Array, decimal: DecimalSeparator | None) -> pa.Array | None:
    """Return texts as numbers with at most a decimal point; None unless all are numbers."""
    if len(texts) > FIRST_VALUES and read_numbers(texts[:FIRST_VALUES], decimal) is None:
        return None
    if decimal == "," and find_matches(texts, _IP_ADDRESS).all():
        return None
    numbers = plain_numbers(texts, decimal, (), InvalidRows(len(texts)), "") if decimal else with_plain_minus(texts)
    return numbers if find_matches(numbers, _ANY_NUMBER).all() else None


def explain_type(path: str, texts: pa.Array, sql_type: str, used_nulls: Sequence[str]) -> str:
    """Return a note on texts that look like numbers or dates, or on a number that looks like a missing value; else "".

    ``used_nulls`` are the texts for null in the file, which --null must repeat.
    """
    if not len(texts) or is_code_name(path):
        return ""
    if sql_type != "VARCHAR":
        codes = texts.filter(find_matches(texts, r"^-999+([.,][09]+)?$")).to_pylist()
        if codes:
            return f"{path} has the number {codes[0]}. {_suggest_nulls([*used_nulls, codes[0]])}"
        return _explain_zeros(path, texts, "These become one number: if they are codes, declare it as VARCHAR.")
    is_date = find_matches(texts, AMBIGUOUS_DATE)
    if is_date.all():
        return f"{path} stays a text, because {UNCLEAR_DATE} in {quoted(texts[0].as_py())}: {DATE_HINT}."
    is_value = is_date | find_matches(texts, rf"{SEPARATED}|^[12]\d{{3}}-\d\d-\d\d|{_ANY_NUMBER}")
    if is_value.all():
        note = _explain_zeros(path, texts, "So it stays a text: if these are one number, declare it as DOUBLE.")
        return note or f"{path} stays a text, because no other type keeps all its values."
    if (~is_value).sum() > min(_MAX_STRAY_TEXTS, int(is_value.sum())):
        return ""
    strays = texts.filter(~is_value).to_pylist()
    reason = f"{path} stays a text, because of {', '.join(map(quoted, strays))}."
    if not all(map(suggest_null_option, strays)):
        return reason
    return f"{reason} {_suggest_nulls([*used_nulls, *strays])}"


def _explain_zeros(path: str, texts: pa.Array, consequence: str) -> str:
    respelled = [] if is_measure_name(path) else texts.filter(find_respelled_numbers(texts))
    return f"{path} has {respelled[0]}, and the same with fewer zeros. {consequence}" if len(respelled) else ""


def _suggest_nulls(texts: Sequence[str]) -> str:
    options = " ".join(f"--null {shlex.quote(text)}" for text in texts)
    return f"For missing values, run this again with {options}."


def _list_text_types(path: str, texts: pa.Array) -> Iterator[str]:
    if find_matches(texts, "(?i)^(true|false)$").all():
        yield "BOOLEAN"
    # The version 1.12.10 and the week 2026-W10 are no dates, and a lap of 1:30 is no time of day.
    means_other = is_code_name(path) or has_word(path, DURATION_WORDS) or find_matches(texts, r"W\d\d$").any()
    if not means_other and len(find_epoch_units(texts)) < 2:
        yield from ("DATE", "TIME", TIMESTAMPTZ)
    if "-" in texts[0].as_py():
        yield "UUID"


def _choose_number_type(column: FileColumn, numbers: pa.Array) -> str:
    path = column.path
    is_floating = any(map(pa.types.is_floating, column.arrow_types))
    if pa.string() in column.arrow_types and _are_codes(path, numbers):
        return "VARCHAR"
    if is_code_name(path) and fits(numbers, "BIGINT", TimeRules()):  # pandas stores ids as doubles
        return "BIGINT"
    if find_matches(numbers, "[a-zA-Z]").any():
        return "DOUBLE" if fits(numbers, "DOUBLE", TimeRules()) else "VARCHAR"
    parts = pc.extract_regex(numbers, r"(?P<whole>\d*)\.?(?P<fraction>\d*)$")
    whole_digits, scale = (pc.max(pc.binary_length(part)).as_py() for part in parts.flatten())
    is_money = has_word(path, MONEY_WORDS) and not is_code_name(path) and scale <= _MAX_MONEY_SCALE
    if is_money and (not is_floating or whole_digits + scale <= EXACT_DIGITS):
        return _name_decimal(whole_digits, max(scale, 2))
    if not scale and not is_floating:  # doubles can be whole by chance
        if fits(numbers, "BIGINT", TimeRules()):
            return "BIGINT"
        return "VARCHAR" if is_code_name(path) else _name_decimal(whole_digits, 0)
    values = doubles(np.asarray(numbers.cast(pa.float64())))
    return _name_decimal(whole_digits, scale) if find_rounded(numbers, values, EXACT_DIGITS).any() else "DOUBLE"


def _are_codes(path: str, numbers: pa.Array) -> bool:
    """Whether the way in which numbers are written is part of their meaning."""
    if find_matches(numbers, PADDED).any():
        return True
    if is_code_name(path):
        whole = r"^-?\d+$" if has_word(path, VERSION_WORDS) else r"^-?\d+(\.0)?$"
        return not find_matches(numbers, whole).all()
    # Among 1234 and 5678, 12E4 is hexadecimal.
    has_one_length = len(pc.unique(pc.binary_length(numbers))) == 1
    return has_one_length and bool(find_matches(numbers, r"^(\d\d+[eE]\d+|\d[eE]\d\d+)$").any())


def _name_decimal(whole_digits: int, scale: int) -> str:
    """Return a DECIMAL type with room for these digits, or VARCHAR if there is none."""
    precision = next((digits for digits in (18, 38) if whole_digits + scale <= digits), None)
    return f"DECIMAL({precision},{scale})" if precision else "VARCHAR"


def _find_declared_type(arrow_types: Set[pa.DataType]) -> str | None:
    """Return the type that the file's format gives, where the texts of the values would not show it."""
    if arrow_types and all(map(is_list, arrow_types)):
        item_type = _choose_item_type({kind.value_type for kind in arrow_types} - {pa.null()})
        return f"{item_type}[]" if item_type else "JSON"
    if any(pa.types.is_nested(kind) or kind == MIXED for kind in arrow_types):
        return "JSON"
    if pa.binary() in arrow_types:
        return "BLOB"
    if len(arrow_types) != 1:
        return None
    [kind] = arrow_types
    if pa.types.is_decimal(kind) and 0 <= kind.scale <= kind.precision <= 38:
        return f"DECIMAL({kind.precision},{kind.scale})"
    if pa.types.is_timestamp(kind):
        return TIMESTAMPTZ
    if pa.types.is_duration(kind):
        return "VARCHAR"
    return {pa.uuid(): "UUID", pa.uint64(): "UBIGINT", pa.date32(): "DATE", pa.json_(): "JSON"}.get(kind)


def _choose_item_type(arrow_types: Set[pa.DataType]) -> str | None:
    """Return the type of values whose texts are not known; None if only JSON holds them all."""
    if declared := _find_declared_type(arrow_types):
        return None if declared == "JSON" else declared
    if arrow_types <= {pa.string(), pa.large_string()}:
        return "VARCHAR"
    if all(map(pa.types.is_integer, arrow_types)):
        return "BIGINT"
    if all(pa.types.is_integer(kind) or pa.types.is_floating(kind) for kind in arrow_types):
        return "DOUBLE"
    return "BOOLEAN" if arrow_types == {pa.bool_()} else None
