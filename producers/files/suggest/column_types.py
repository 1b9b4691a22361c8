"""The SQL type for a column of a file: the first one that the import accepts for all sampled cells."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC

import pyarrow as pa

from fluvial.formats.avro.sql_types import TIMESTAMPTZ, parse_sql_type
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.convert.values import MIXED, is_list, is_measure, is_text, plain_number_texts
from fluvial.producers.event_topics import sql_field
from fluvial.producers.external.inference import ID_WORDS, TIME_WORDS
from fluvial.producers.files.column_names import split_words
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.rejections import InvalidRows

_MONEY_WORDS = frozenset({"amount", "price", "total", "cost", "fee", "balance"})


def choose_type(path: str, texts: Sequence[str], arrow_type: pa.DataType, request: ImportRequest) -> str:
    """Return the type of a column. ``texts`` are its sampled cells without nulls; lists and objects have none."""
    if pa.types.is_decimal128(arrow_type) and 0 <= arrow_type.scale <= arrow_type.precision:
        return f"DECIMAL({arrow_type.precision},{arrow_type.scale})"
    if not texts:
        return _choose_type_without_texts(arrow_type)
    decimal = request.decimal if is_text(arrow_type) else None
    default = "DOUBLE" if is_measure(texts, request.nulls, decimal) else "VARCHAR"
    if decimal and default == "DOUBLE":
        texts = plain_number_texts(texts, request.nulls, decimal)
    in_utc = replace(request.times, zone=UTC)
    candidates = _list_candidates(path, texts, arrow_type)
    return next((sql_type for sql_type in candidates if count_valid(texts, sql_type, in_utc) == len(texts)), default)


def count_valid(texts: Sequence[str], sql_type: str, rules: TimeRules) -> int:
    """Return how many texts the import accepts for a type."""
    invalid = InvalidRows(len(texts))
    convert_field(list(texts), sql_field("", parse_sql_type(sql_type)), rules, (), invalid, "")
    return int(invalid.good.sum())


def is_code_name(path: str) -> bool:
    """Whether a name says that its values are no times, even if they look like the version 1.12.10."""
    words = set(split_words(path))
    return bool(words & ID_WORDS) and not words & TIME_WORDS


def _list_candidates(path: str, texts: Sequence[str], arrow_type: pa.DataType) -> Iterator[str]:
    words = set(split_words(path))
    if {text.lower() for text in texts} <= {"true", "false"}:
        yield "BOOLEAN"
    if not all(re.fullmatch(r"[+−-]?\d+(\.\d+)?", text) for text in texts):
        yield from () if is_code_name(path) else ("DATE", "TIME", TIMESTAMPTZ)
        yield from ["UUID"] if "-" in texts[0] else []
        return
    if words & TIME_WORDS:
        yield TIMESTAMPTZ
    # A number would lose leading zeros, and the plus of a telephone number.
    if any(re.match(r"0\d|\+\d{9,}$", text) for text in texts):
        yield "VARCHAR"
    if words & _MONEY_WORDS:
        yield "DECIMAL(18,2)"
    # Sampled doubles can be whole by chance, but pandas also stores ids as doubles.
    if not any("." in text for text in texts) and (words & ID_WORDS or not pa.types.is_floating(arrow_type)):
        yield "BIGINT"


def _choose_type_without_texts(arrow_type: pa.DataType) -> str:
    if is_list(arrow_type) and not pa.types.is_nested(item := arrow_type.value_type):
        return "BIGINT[]" if pa.types.is_integer(item) else "DOUBLE[]" if pa.types.is_floating(item) else "VARCHAR[]"
    return "JSON" if pa.types.is_nested(arrow_type) or arrow_type == MIXED else "VARCHAR"
