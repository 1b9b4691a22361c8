"""Reads the expressions of ``CHECK`` and ``DEFAULT``, also as PostgreSQL prints them.

A check becomes a condition in DuckDB's dialect, and a default is evaluated once, to a constant. "Outside state" is whatever an
expression could read besides its row: the clock, chance or the database. "Named types" are those of ``CREATE TYPE``.
"""

import base64
import json
import re
from collections.abc import Collection, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from typing import Any, NoReturn

import duckdb

from fluvial.base.formats.avro.intervals import format_interval, parse_interval
from fluvial.base.formats.avro.sql_types import SqlType, TableCheck, parse_sql_type
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.base.formats.parsing.timestamps import parse_time_of_day
from fluvial.base.formats.quoting import quote_name
from fluvial.stream_apps.declare.sql.column_types import NamedTypes, expand_named_types
from fluvial.stream_apps.declare.sql.definitions import ColumnDefault, Location, SqlColumn
from fluvial.stream_apps.declare.sql.options import suggest_name
from fluvial.stream_apps.declare.sql.outside_state import find_cause
from fluvial.stream_apps.declare.sql.tokens import Token

# Stands for a text while the rest of an expression is rewritten. SQL has no null characters.
_TEXT = "\0\\d+\0"
_REWRITES = (
    (r"\b(public|pg_catalog)\.(?=[\w\"])", ""),
    (rf"({_TEXT})::(text|character varying|bpchar)\b(?![\[(])", r"\1"),
    (r"::jsonb\b", "::JSON"),
    # DuckDB would round to three digits.
    (r"::(numeric|decimal)\b(?! ?\()", "::DECIMAL(38, 10)"),
    (r"\bbtrim\(", "trim("),
    # These are subqueries for DuckDB.
    (r"\((ARRAY ?\[[^\[\]]*\])\)::text\[\]", r"\1"),
    (r" ?= ?ANY ?\(ARRAY ?\[([^\[\]]*)\]\)", r" IN (\1)"),
    (r" ?(?:<>|!=) ?ALL ?\(ARRAY ?\[([^\[\]]*)\]\)", r" NOT IN (\1)"),
)
_STATE_WORDS = r"current_(date|time|timestamp|user|role|schema|catalog)|localtime|localtimestamp|(session_)?user"
# The functions of PostgreSQL that DuckDB lacks.
_STATE_FUNCTIONS = r"timeofday|(clock|statement)_timestamp|uuid_generate_v[147]\w*|gen_random_bytes"
_EPOCH = datetime(1970, 1, 1)
_MICROSECOND = timedelta(microseconds=1)
_NOT_FINITE = ("infinity", "-infinity", "inf", "-inf", "nan", "-nan")

_database = cache(connect_duckdb)


def find_outside_state(tokens: Sequence[Token], columns: Collection[str] = ()) -> Token | None:
    """Return the first word that depends on the clock, on chance or on the database. ``columns`` are in lower case."""
    for token, following in zip(tokens, [*tokens[1:], tokens[-1]], strict=True):
        word = token.text.lower()
        if re.fullmatch(_STATE_WORDS, word) and word not in columns:
            return token
        if following.text == "(" and token.kind in ("identifier", "keyword") and _has_outside_state(word):
            return token
    return None


def read_check(tokens: Sequence[Token], columns: Sequence[SqlColumn], named_types: NamedTypes) -> TableCheck:
    """Return the ``CHECK`` constraint whose condition is ``tokens``.

    Raises:
        PipelineError: the condition is invalid, or does not depend on its row alone.
    """
    location = tokens[0].location
    if word := find_outside_state(tokens, [column.name.lower() for column in columns]):
        word.location.refuse(
            f"a CHECK cannot use {word.text}, because it must give the same answer whenever a record is read",
            "remove the CHECK, and filter with WHERE in a view",
        )
    condition = translate_expression(tokens, named_types)
    if _is_beyond_row(condition):
        location.refuse(
            "a CHECK cannot have a subquery, ANY, ALL, unnest or COLUMNS",
            "write IN (…) or list_contains(list, value); compare with other rows in a view",
        )
    nulls = ", ".join(f"NULL::{column.type} AS {quote_name(column.name)}" for column in columns)
    with _database().cursor() as cursor:
        try:
            # In WHERE, DuckDB refuses aggregates, windows and unnest. Running it finds invalid constants.
            rows = cursor.sql(f"FROM (SELECT {nulls}) SELECT ({condition}) AS result WHERE TRY({condition})")
            [result_type] = rows.types
            cursor.sql(f"FROM (SELECT {nulls}) SELECT {condition}").fetchall()
        except duckdb.Error as error:
            _refuse_expression("CHECK", error, location, [column.name for column in columns])
    if str(result_type) != "BOOLEAN":
        location.refuse(f"the CHECK gives a {result_type}", "write a condition, as in CHECK (power >= 0)")
    words = {token.name.lower() for token in tokens}
    names = [column.name for column in columns if column.name.lower() in words]
    return TableCheck(condition, tuple(names or [columns[0].name]))


def evaluate_default(tokens: Sequence[Token], column: SqlColumn, named_types: NamedTypes) -> ColumnDefault | None:
    """Return the value of a ``DEFAULT`` without outside state; None if it is null.

    Raises:
        PipelineError: it is no value that the column can have.
    """
    location = tokens[0].location
    sql_type = parse_sql_type(column.type)
    expression = translate_expression(tokens, named_types)
    if sql_type.carrier == "array":
        expression = _translate_array(expression)
    if hexadecimal := re.fullmatch(r"'\\x([0-9a-f]*)'(::bytea)?", expression, re.IGNORECASE):
        expression = f"from_hex('{hexadecimal[1]}')" if sql_type.name == "BLOB" else expression
    if _is_beyond_row(expression):
        location.refuse(f"the DEFAULT of {column.name} cannot have a subquery or unnest", "write one value")
    query = f"FROM (SELECT CAST(({expression}) AS {column.type}) AS value) SELECT value, value::VARCHAR AS text"
    with _database().cursor() as cursor:
        try:
            values, texts = cursor.sql(query).to_arrow_table().columns
        except duckdb.Error as error:
            _refuse_expression(f"the DEFAULT of {column.name}", error, location, ())
    if (text := texts[0].as_py()) is None:
        return None
    try:
        written, stored = _convert_default(values[0].as_py(maps_as_pydicts="strict"), text, sql_type)
    except ValueError, OverflowError:
        location.refuse(
            f"the DEFAULT of {column.name} cannot be {text}",
            "use a finite value in the range of its type, a time of the years 1 to 9999, or a list of texts or numbers",
        )
    return ColumnDefault(json.dumps(written, ensure_ascii=False), stored)


def translate_expression(tokens: Sequence[Token], named_types: NamedTypes) -> str:
    """Return an expression in DuckDB's dialect, in one line and without comments."""
    while tokens[0].text == "(" and _is_enclosed(tokens):
        tokens = tokens[1:-1]
    pieces = []
    end = tokens[0].start
    for index, token in enumerate(tokens):
        pieces.append(" " * (token.start > end) + (f"\0{index}\0" if token.kind == "string_const" else token.text))
        end = token.start + len(token.text)
    text = "".join(pieces)
    for pattern, replacement in _REWRITES:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE)

    text = re.sub(_TEXT, lambda place: tokens[int(place[0].strip("\0"))].text, text)
    text = expand_named_types(text, named_types)
    return re.sub(r"'\{[^']*\}'(?=::[\w ]+\[\])", lambda array: _translate_array(array[0]), text)


def _translate_array(expression: str) -> str:
    """Return '[a,b]' for PostgreSQL's '{a,b}'."""
    return re.sub(r"^'\{(.*)\}'(?=$|::)", r"'[\1]'", expression)


def _is_beyond_row(expression: str) -> bool:
    """Return whether an expression makes further rows, or reads columns without naming them."""
    unquoted = re.sub(r"'[^']*'|\"[^\"]*\"", "", expression)
    return bool(re.search(r"\b(SELECT|ANY|ALL|SOME)\b|\b(COLUMNS|UNNEST) ?\(|\( ?(FROM|VALUES)\b|#", unquoted, re.I))


def _is_enclosed(tokens: Sequence[Token]) -> bool:
    depth = 0
    for token in tokens[:-1]:
        depth += (token.text == "(") - (token.text == ")")
        if not depth:
            return False
    return len(tokens) > 2


def _has_outside_state(function: str) -> bool:
    return bool(re.fullmatch(_STATE_FUNCTIONS, function) or find_cause(function))


def _refuse_expression(subject: str, error: Exception, location: Location, columns: Sequence[str]) -> NoReturn:
    problem = re.split(r"[.!]?\n|\. (?=You might)", str(error).partition(": ")[2])[0]
    hint = "write it in DuckDB's dialect, or remove it"
    if extension := explain_missing_extension(str(error)):
        problem = extension.problem
        hint = "write it with built-in functions, or remove it"
    elif missing := re.search(r'Referenced column "([^"]+)"', problem):
        problem = f"there is no column {missing[1]}" if columns else f"it cannot read the column {missing[1]}"
        hint = (
            suggest_name(missing[1], columns) if columns else "put a text in single quotes, or use coalesce() in a view"
        )
    location.refuse(f"{subject}: {problem}", hint)


def _convert_default(value: Any, text: str, sql_type: SqlType) -> tuple[Any, Any]:
    """Return a value as JSON has it, and as Avro's default. ``text`` is what DuckDB prints for it."""
    if text in _NOT_FINITE and sql_type.carrier != "string" and sql_type.name != "BLOB":
        raise ValueError(text)
    if sql_type.members:
        if value and not _has_plain_members(sql_type):
            raise ValueError(text)
        json.dumps(value, allow_nan=False)
        # Avro wants the first type of a union, which for items is null.
        return value, None if value else value
    if sql_type.is_decimal:
        digits = int(f"{Decimal(text):.{sql_type.scale}f}".replace(".", ""))
        if len(str(abs(digits))) > sql_type.precision:
            raise ValueError(text)
        return text, digits.to_bytes(digits.bit_length() // 8 + 1, "big", signed=True).decode("latin-1")
    if sql_type.name == "INTERVAL":
        text = format_interval(parse_interval(text))
    if sql_type.carrier == "string":
        return text, text
    if isinstance(value, bytes):
        return base64.b64encode(value).decode(), value.decode("latin-1")
    if isinstance(value, datetime):
        return value.isoformat(), (value - _EPOCH.replace(tzinfo=value.tzinfo and UTC)) // _MICROSECOND
    if isinstance(value, date):
        return text, (value - _EPOCH.date()).days
    if isinstance(value, time):
        # Arrow has made 00:00 of 24:00.
        return text, (datetime.combine(_EPOCH, parse_time_of_day(text)) - _EPOCH) // _MICROSECOND
    return value, value


def _has_plain_members(sql_type: SqlType) -> bool:
    """Return whether the values of a type are stored as JSON has them."""
    if sql_type.members:
        return all(_has_plain_members(member) for _, member in sql_type.members)
    return not sql_type.logical and sql_type.name not in ("BLOB", "JSON")
