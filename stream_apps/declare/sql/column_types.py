"""Reads the type of a column, also in the spellings of PostgreSQL and MySQL that DuckDB lacks.

The result is the type as DuckDB prints it, with what DuckDB would ignore, such as a length. Named types are those of ``CREATE
TYPE``. The module also replaces their names by their definitions in queries and expressions.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from fluvial.base.formats.avro.sql_types import MAX_COLLECTION_NESTING, MAX_NESTING, TIMESTAMPS, parse_sql_type
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.sql import mysql
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.grammar import read_type
from fluvial.stream_apps.declare.sql.tokens import Token, tokenize

# The types of ``CREATE TYPE`` by their names in lower case, as DuckDB prints them. None: that statement was refused.
NamedTypes = Mapping[str, str | None]

_SERIALS = {
    **dict.fromkeys(("smallserial", "serial2"), "SMALLINT"),
    **dict.fromkeys(("serial", "serial4"), "INTEGER"),
    **dict.fromkeys(("bigserial", "serial8"), "BIGINT"),
}
_SYNONYMS = {"jsonb": "JSON", **_SERIALS}
_TIME = re.compile(r"(TIMESTAMP|TIMESTAMPTZ|TIME) \( ([0-6]) \)( WITH(?:OUT)? TIME ZONE)?((?: \[ \])*)")
_DUCKDB_TIMES = {"TIMESTAMP_S": "TIMESTAMP ( 0 )", "TIMESTAMP_MS": "TIMESTAMP ( 3 )"}
_LIMITED_TEXT = re.compile(r"\b(?:N?VARCHAR|N?CHAR|CHARACTER|VARYING|BPCHAR|TEXT|STRING) \( (\d+) \)")
_BARE_DECIMAL = re.compile(r"(^|\w )(NUMERIC|DECIMAL|DEC)($| [\[,)])")
_BARE_FLOAT = re.compile(r"\bFLOAT($| [\[,)]| ARRAY)")
_MAX_DIGITS = 6
# Tables with 4 or 5 digits are deployed, and keep all six, as in DuckDB.
_MAX_ROUNDED_DIGITS = 3


class Replacement(NamedTuple):
    """A new text for the characters from ``start`` up to ``end``."""

    start: int
    end: int
    text: str


@dataclass(frozen=True, slots=True)
class ColumnType:
    """The type of a column.

    Attributes:
        name: as DuckDB prints it.
        time_digits: times are rounded to so many digits after the second.
        is_serial: PostgreSQL would number the rows.
        max_length: the length in a type such as ``VARCHAR(20)``, which DuckDB ignores.
        warning: how else it differs from the type in PostgreSQL, and what to write.
    """

    name: str
    time_digits: int | None = None
    is_serial: bool = False
    max_length: int | None = None
    warning: str = ""


def read_column_type(tokens: Sequence[Token], text: str, named_types: NamedTypes) -> ColumnType | None:
    """Return the type that some tokens with this text spell; None if it is a named type that was refused.

    Raises:
        PipelineError: a table cannot have it.
    """
    location = tokens[0].location
    if len(tokens) > 2 and tokens[1].text == ".":  # types of all schemas share their names
        text = text[tokens[2].start - tokens[0].start :]
        tokens = tokens[2:]
    head = tokens[0].name.lower()
    words = " ".join(token.word for token in tokens)
    if (replacement := {**_SYNONYMS, **named_types}.get(head, tokens[0].text)) is None:
        return None
    if re.match(r"INTERVAL [^\[]", words):
        location.refuse(f"a table cannot limit the parts of an interval, as in {text}", "write INTERVAL")
    text = replacement + text[len(tokens[0].text) :]
    if head not in named_types and (translated := mysql.translate_type(words)):
        text = words = translated
    if time := _TIME.fullmatch(_DUCKDB_TIMES.get(words, words)):
        text = time[1] + (time[3] or "") + time[4]
    name = read_type(text, location)
    try:
        sql_type = parse_sql_type(name)
    except SchemaError as error:
        location.refuse(error.message, error.hint)
    if sql_type.nesting > MAX_NESTING or sql_type.collection_nesting > MAX_COLLECTION_NESTING:
        location.refuse(
            "this type is nested too deeply",
            f"use at most {MAX_NESTING} levels, and {MAX_COLLECTION_NESTING} of lists and maps, or write JSON",
        )
    if time and (digits := int(time[2])) < _MAX_DIGITS:
        if digits <= _MAX_ROUNDED_DIGITS and name in (*TIMESTAMPS, "TIME"):
            return ColumnType(name, time_digits=digits)
        return ColumnType(name, warning=f"keeps microseconds instead of {digits} digits; remove ({digits})")
    if _BARE_DECIMAL.search(words) and "DECIMAL(18,3)" in name:
        warning = (
            "is a DECIMAL(18, 3), which rejects further digits; give the digits that it needs, as in DECIMAL(38, 10)"
        )
        return ColumnType(name, warning=warning)
    if length := _LIMITED_TEXT.search(words):
        return ColumnType(name, max_length=int(length[1]))
    return ColumnType(name, is_serial=head in _SERIALS, max_length=1 if words in ("CHAR", "CHARACTER") else None)


def has_bare_float(tokens: Sequence[Token]) -> bool:
    """Return whether a type has FLOAT without a precision, which is a DOUBLE in PostgreSQL but not in DuckDB."""
    words = " ".join(token.word for token in tokens if token.kind != "string_const")
    return _BARE_FLOAT.search(words) is not None


def expand_named_types(text: str, named_types: NamedTypes) -> str:
    """Return SQL whose casts have the definitions of named types, because no database knows these names."""
    if not named_types:
        return text
    tokens = tokenize(text, Location())
    replacements = []
    # The word before each open parenthesis.
    callers = [""]
    for index, token in enumerate(tokens[:-1]):
        if token.text == "(":
            callers.append(tokens[index - 1].word)
        elif token.text == ")" and len(callers) > 1:
            callers.pop()
        elif token.text == "::" or (token.word == "AS" and callers[-1] in ("CAST", "TRY_CAST")):
            replacements += find_named_types(tokens[index + 1 :], named_types)
    return replace_spans(text, replacements)


def find_named_types(tokens: Sequence[Token], named_types: NamedTypes) -> list[Replacement]:
    """Return the definitions for the names in the type with which some tokens begin, also inside a struct or a map."""
    first, *others = tokens[:3]
    name = others[1] if len(others) == 2 and others[0].text == "." else first
    if definition := named_types.get(name.name.lower()):
        return [Replacement(first.start, name.start + len(name.text), definition)]
    if first.word not in ("STRUCT", "ROW", "UNION", "MAP") or not others or others[0].text != "(":
        return []
    # In a map, a type follows the parenthesis or comma at once. Elsewhere, the name of the member comes first.
    distance = 1 if first.word == "MAP" else 2
    replacements = []
    depth = 0
    for index, token in enumerate(tokens[1:-distance], 1):
        depth += (token.text == "(") - (token.text == ")")
        if depth == 0:
            break
        if depth == 1 and token.text in ("(", ","):
            replacements += find_named_types(tokens[index + distance :], named_types)
    return replacements


def replace_spans(text: str, replacements: Sequence[Replacement], offset: int = 0) -> str:
    """Return a text with some replacements, which must be in ascending order.

    Their indexes refer to a larger text, in which this one begins at ``offset``.
    """
    for start, end, new_text in reversed(replacements):
        text = text[: start - offset] + new_text + text[end - offset :]
    return text
