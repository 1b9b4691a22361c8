"""Asks DuckDB what the parser of declarations must know: its functions, keywords, types, string literals and query syntax.

Mistakes raise a `PipelineError` with their location in the file. If the text matches a "habit", which is syntax of another SQL
system, the hint says what to write instead.
"""

import json
import re
import threading
from functools import cache, lru_cache
from typing import Any, NamedTuple

import duckdb

from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.duckdb_extensions import explain_missing_extension
from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.habits import QUERY_HABITS, TYPE_HABITS, find_habit
from fluvial.stream_apps.declare.sql.nesting import is_depth_error, refuse_nesting
from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.declare.sql.tokens import Token, tokenize

_DEEP_LIST = re.compile(r"(\[[\s\d]*\]\s*){100}")


_connect_once = cache(connect_duckdb)
_connecting = threading.Lock()


def open_parser_cursor() -> Any:
    """Return a cursor of a shared, empty database.

    It takes a lock, because commands open the database early in another thread.
    """
    with _connecting:
        return _connect_once().cursor()


class BuiltIn(NamedTuple):
    """One overload of a function of DuckDB. Only the ``kind`` "macro" has ``parameters`` and a ``definition``."""

    name: str
    kind: str
    is_volatile: bool
    parameters: list[str]
    definition: str


@cache
def list_built_ins() -> list[BuiltIn]:
    """Return DuckDB's functions. The list is cached, because DuckDB builds its whole catalogue for each query of it."""
    return load_or_compute(_query_built_ins, "built-in functions")


def _query_built_ins() -> list[BuiltIn]:
    with open_parser_cursor() as cursor:
        cursor.execute(
            "SELECT function_name, function_type, (stability = 'VOLATILE') IS true, "
            "if(function_type = 'macro', parameters, []), coalesce(macro_definition, '') FROM duckdb_functions()"
        )
        return [BuiltIn(*row) for row in cursor.fetchall()]


@cache
def list_keywords() -> frozenset[str]:
    """Return the words that need quotes as the name of a column, in lower case."""
    return load_or_compute(_query_keywords, "keywords")


def _query_keywords() -> frozenset[str]:
    with open_parser_cursor() as cursor:
        cursor.execute("SELECT keyword_name FROM duckdb_keywords() WHERE keyword_category <> 'unreserved'")
        return frozenset(name for (name,) in cursor.fetchall())


def read_text(token: Token) -> str:
    """Return the value of a string literal."""
    if token.text.startswith("'"):
        return token.text[1:-1].replace("''", "'")
    with open_parser_cursor() as cursor:
        try:
            return str(cursor.execute(f"SELECT {token.text}").fetchall()[0][0])
        except duckdb.Error:
            token.location.refuse(f"{token.text} is not a text", "write it in single quotes")


def read_type(text: str, location: Location) -> str:
    """Return a type as DuckDB prints it: ``int8`` is ``BIGINT``."""
    if _DEEP_LIST.search(text):
        location.refuse("the type is nested too deeply", "use fewer levels of lists, or JSON")
    try:
        return _print_type(text)
    except duckdb.Error as error:
        if extension := explain_missing_extension(str(error)):
            location.refuse(extension.problem, extension.hint)
        hint = str(error).partition(": ")[2].split("\n\n")[0].splitlines()[-1]
        if habit := find_habit(tokenize(text, location), TYPE_HABITS):
            hint = habit.hint
        elif isinstance(error, duckdb.CatalogException):
            hint = "use one such as VARCHAR, BOOLEAN, BIGINT, DOUBLE, DECIMAL(12, 2), DATE or TIMESTAMPTZ"
        elif hint.startswith("syntax error"):
            hint = "put a comma between columns"
        location.refuse(f"{' '.join(text.split())} is not a type", hint)


@lru_cache(1024)
def _print_type(text: str) -> str:
    with open_parser_cursor() as cursor:
        return str(cursor.sql(f"SELECT CAST(NULL AS {text})").types[0])


@lru_cache(256)
def serialize_syntax(query: str) -> str:
    """Return the syntax tree of a query as JSON, or its error."""
    with open_parser_cursor() as cursor:
        return str(cursor.execute(f"SELECT json_serialize_sql({quote_text(query)})").fetchall()[0][0])


def check_syntax(select: str, location: Location, subject: str) -> None:
    """Raise a `PipelineError` unless a text is one query. Its message begins with ``subject``."""
    serialized = serialize_syntax(select)
    try:
        parsed = json.loads(serialized)
    except RecursionError:
        refuse_nesting(select, location, subject)
    if is_depth_error(parsed.get("error_message", "")):
        refuse_nesting(select, location, subject)
    if not parsed["error"] and len(parsed["statements"]) == 1:
        return
    if habit := find_habit(tokenize(select, location), QUERY_HABITS):
        habit.location.refuse(f"{subject}: {habit.words} cannot be used like this", habit.hint)
    if parsed.get("error_type") != "parser":
        location.refuse(f"{subject} is not one query", "write one SELECT after AS")
    location.at_byte(select, int(parsed.get("position", 0))).refuse(
        f"{subject}: {parsed['error_message'].rstrip('.')}",
        "look for a missing comma or a misspelled keyword up to here; a name that is a keyword needs double quotes",
    )
