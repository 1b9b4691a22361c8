"""Reads a text of ``CREATE TABLE`` and ``CREATE MATERIALIZED VIEW`` statements."""

import re

from fluvial.declare.sql.grammar import check_syntax
from fluvial.declare.sql.habits import STATEMENT_HABITS, refuse_habit
from fluvial.declare.sql.options import read_options
from fluvial.declare.sql.tables import read_table
from fluvial.declare.sql.tokens import Cursor, Token
from fluvial.declare.views import Location, SqlTable, View, check_name

_HINT = "write CREATE TABLE name (…) or CREATE MATERIALIZED VIEW name AS SELECT …"
_VIEW_OPTIONS = ("key",)


def read_statements(text: str, file: str) -> tuple[list[SqlTable], list[View]]:
    """Return the tables and views that a text declares. Errors call it ``file``.

    Raises:
        PipelineError: a statement is invalid, or there is none.
    """
    cursor = Cursor(re.sub(r"\r\n?", "\n", text.removeprefix("\ufeff")), Location(file))
    tables = []
    views = []
    while not cursor.is_at_end:
        if cursor.accept(";"):
            continue
        refuse_habit(cursor, STATEMENT_HABITS)
        cursor.expect("CREATE", _HINT)
        cursor.accept("OR REPLACE")
        if cursor.accept("TABLE"):
            tables.append(read_table(cursor, _read_name(cursor)))
        elif cursor.accept("MATERIALIZED VIEW"):
            views.append(_read_view(cursor, _read_name(cursor)))
        else:
            cursor.refuse_next("TABLE or MATERIALIZED VIEW", _HINT)
    if not tables and not views:
        Location(file).refuse("nothing is declared", _HINT)
    return tables, views


def _read_name(cursor: Cursor) -> Token:
    cursor.accept("IF NOT EXISTS")
    token = cursor.take_name(_HINT)
    check_name(token.name, token.location)
    if cursor.is_at("."):
        token.location.refuse("tables and views have no schema", f"write {token.name}_{cursor.peek(1).name}")
    return token


def _read_view(cursor: Cursor, name: Token) -> View:
    if cursor.is_at("("):
        cursor.refuse_next('"AS"', "name the columns in the query: SELECT count(*) AS events")
    options = read_options(cursor, _VIEW_OPTIONS)
    cursor.expect("AS", f"write CREATE MATERIALIZED VIEW {name.text} AS SELECT …")
    tokens = cursor.take_until("WITH (", "CREATE TABLE", "CREATE MATERIALIZED", "CREATE OR")
    if not tokens:
        cursor.refuse_next("a query", "write a SELECT after AS, and options before it")
    select = cursor.text_of(tokens)
    check_syntax(select, tokens[0].location, f"view {name.name}")
    options = options or read_options(cursor, _VIEW_OPTIONS)
    cursor.expect(";", "end the statement before this with a semicolon")
    if key := options.get("key"):
        return View(name.name, select, key.split_names(), location=tokens[0].location, key_location=key.location)
    return View(name.name, select, location=tokens[0].location)
