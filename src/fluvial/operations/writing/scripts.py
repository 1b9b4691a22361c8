"""Divides the text of `fluvial sql` into queries, inserts and deletes, and finds mistakes in its form before any of them runs.

"Common tables" are the ``WITH`` clause of a statement.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NoReturn

from fluvial.base.formats.quoting import quote_name
from fluvial.serving.sql import StatementError
from fluvial.serving.sql.statements import located_error
from fluvial.stream_apps.declare.sql.definitions import Location, SqlTable
from fluvial.stream_apps.declare.sql.grammar import serialize_syntax
from fluvial.stream_apps.declare.sql.options import suggest_name
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token
from fluvial.stream_apps.plan.graph import Catalog

_DECLARATION_HINT = "edit the SQL file that declares the tables and views, such as views.sql, and run `fluvial apply`"
_DECLARATION_WORDS = ("CREATE", "ALTER", "DROP")
_TRANSACTION_HINT = "remove it: there are no transactions, and each statement takes effect by itself"
# What to do instead of a statement, by its first word.
_UNSUPPORTED = {
    "UPDATE": "insert the changed rows, which replace those of their primary key: "
    "INSERT INTO t SELECT * REPLACE (new_value AS column_name) FROM t WHERE …. To change events, DELETE them first",
    "MERGE": "use INSERT, which replaces the row of a primary key, and DELETE",
    "TRUNCATE": "use DELETE FROM and the table",
    "COPY": "read files with `fluvial import`, and write them with --output",
    **dict.fromkeys(("BEGIN", "START", "COMMIT", "END", "ROLLBACK", "ABORT"), _TRANSACTION_HINT),
}
_CONFLICT_HINT = "remove it: a row replaces that of its primary key, and an event with a known identity counts once"
_NAME_HINT = "name a table"
_DEFAULT_SCHEMAS = ("main", "public")
_QUERY_IN_BRACKETS = ("( SELECT", "( FROM", "( WITH", "( VALUES (", "( (")


@dataclass(frozen=True, slots=True)
class ScriptQuery:
    """A statement that does not write. `fluvial.serving.sql` checks it."""

    text: str
    location: Location


@dataclass(frozen=True, slots=True)
class Insert:
    """``INSERT INTO table matching source``.

    Attributes:
        matching: the list of columns, ``BY NAME`` or both; or "".
        source: a query, or ``DEFAULT VALUES``. It includes a ``WITH`` that precedes the statement.
        has_values: whether the source begins with ``VALUES`` or ``DEFAULT VALUES``.
    """

    table: SqlTable
    matching: str
    source: str
    has_values: bool
    location: Location


@dataclass(frozen=True, slots=True)
class Delete:
    """``common_tables DELETE FROM table AS alias …``. ``selection`` is what would follow the alias in a ``SELECT``."""

    table: SqlTable
    common_tables: str
    alias: str
    selection: str
    location: Location


Statement = ScriptQuery | Insert | Delete


def read_script(text: str, catalog: Catalog) -> list[Statement]:
    """Return the statements of a text.

    Raises:
        StatementError: its syntax is wrong.
        PipelineError: it has a statement that is not supported, or one that writes to something that cannot be written.
    """
    if text.encode(errors="ignore").decode() != text:
        raise StatementError("the SQL is not valid UTF-8", hint="convert it to UTF-8")
    cursor = Cursor(text, Location())
    _refuse_declarations(Cursor(text, Location()))
    _check_syntax(text)
    statements: list[Statement] = []
    while not cursor.is_at_end:
        if not cursor.accept(";"):
            statements.append(_read_statement(cursor, catalog))
    return statements


def _refuse_declarations(cursor: Cursor) -> None:
    """DuckDB would report a syntax error for those that only fluvial has, such as ``CREATE MATERIALIZED VIEW``."""
    is_first_word = True
    while not cursor.is_at_end:
        token = cursor.take()
        if is_first_word and token.word in _DECLARATION_WORDS:
            token.location.refuse(f"{token.word} is not supported here", _DECLARATION_HINT)
        is_first_word = token.text == ";"


def _check_syntax(text: str) -> None:
    serialized = serialize_syntax(text)
    # Only errors are parsed, because the tree of a query may be too deep for Python.
    if serialized.startswith('{"error":true') and (error := json.loads(serialized))["error_type"] == "parser":
        raise located_error(text, error)


def _read_statement(cursor: Cursor, catalog: Catalog) -> Statement:
    location = cursor.peek().location
    common_tables = _take_common_tables(cursor)
    first = cursor.peek()
    if first.word in _UNSUPPORTED:
        first.location.refuse(f"{first.word} is not supported here", _UNSUPPORTED[first.word])
    if cursor.accept("INSERT"):
        return _read_insert(cursor, catalog, _text_of(cursor, common_tables), location)
    if cursor.accept("DELETE FROM"):
        return _read_delete(cursor, catalog, _text_of(cursor, common_tables), location)
    return ScriptQuery(cursor.text_of([*common_tables, *cursor.take_until()]), location)


def _take_common_tables(cursor: Cursor) -> list[Token]:
    """Read a ``WITH`` clause. If a query follows it, read that too."""
    if not cursor.is_at("WITH"):
        return []
    tokens = cursor.take_until("INSERT", "DELETE", "UPDATE", "MERGE")
    # These words are not reserved, so they can also be names.
    while not cursor.is_at(";") and not (tokens[-1].text == ")" and _begins_write(cursor)):
        tokens += [cursor.take(), *cursor.take_until("INSERT", "DELETE", "UPDATE", "MERGE")]
    return tokens


def _begins_write(cursor: Cursor) -> bool:
    is_update = cursor.is_at("UPDATE") and cursor.peek(1).kind == "identifier"
    return is_update or cursor.is_at("INSERT INTO", "INSERT OR", "DELETE FROM", "MERGE INTO")


def _read_insert(cursor: Cursor, catalog: Catalog, common_tables: str, location: Location) -> Insert:
    if cursor.is_at("OR IGNORE"):
        cursor.peek().location.refuse("INSERT OR IGNORE is not supported", _CONFLICT_HINT)
    cursor.accept("OR REPLACE")
    cursor.expect("INTO", "write INSERT INTO and a table")
    table, _ = _read_table(cursor, catalog)
    if cursor.accept("AS"):
        cursor.take()
    matching = _take_matching(cursor)
    has_values = cursor.is_at("VALUES", "DEFAULT VALUES", "( VALUES") and not common_tables
    source = _text_of(cursor, cursor.take_until("ON CONFLICT", "RETURNING"))
    _refuse_last_clauses(cursor)
    source = f"{common_tables} FROM ({source})" if common_tables else source
    return Insert(table, _text_of(cursor, matching), source, has_values, location)


def _take_matching(cursor: Cursor) -> list[Token]:
    tokens = [cursor.take(), cursor.take()] if cursor.is_at("BY NAME", "BY POSITION") else []
    if cursor.is_at("(") and not cursor.is_at(*_QUERY_IN_BRACKETS):
        tokens += [cursor.take(), *cursor.take_until(")"), cursor.take()]
    if cursor.is_at("OVERRIDING"):
        cursor.peek().location.refuse("OVERRIDING is not supported", "remove it: no column is generated")
    return tokens


def _read_delete(cursor: Cursor, catalog: Catalog, common_tables: str, location: Location) -> Delete:
    table, name = _read_table(cursor, catalog)
    has_alias = cursor.accept("AS") or not cursor.is_at("USING", "WHERE", "RETURNING", ";")
    alias = cursor.take() if has_alias else name
    separator = ", " if cursor.accept("USING") else ""
    selection = separator + _text_of(cursor, cursor.take_until("RETURNING"))
    _refuse_last_clauses(cursor)
    return Delete(table, common_tables, quote_name(alias.name), selection, location)


def _refuse_last_clauses(cursor: Cursor) -> None:
    if cursor.is_at("ON CONFLICT"):
        cursor.peek().location.refuse("ON CONFLICT is not supported", _CONFLICT_HINT)
    if cursor.is_at("RETURNING"):
        cursor.peek().location.refuse("RETURNING is not supported", "remove it, and read the rows with a SELECT")


def _read_table(cursor: Cursor, catalog: Catalog) -> tuple[SqlTable, Token]:
    """Return the table that comes next, and the last part of its name."""
    parts = [cursor.take_name(_NAME_HINT)]
    while cursor.accept("."):
        parts.append(cursor.take_name(_NAME_HINT))
    if len(parts) == 2 and parts[0].name.lower() in _DEFAULT_SCHEMAS:
        parts = parts[1:]
    return _find_table(".".join(part.name for part in parts), catalog, parts[0].location), parts[-1]


def _find_table(name: str, catalog: Catalog, location: Location) -> SqlTable:
    """Return a table that can be written."""
    tables = {table.name.lower(): table for declaration in catalog.declarations for table in declaration.tables}
    if name.lower() not in tables:
        _refuse_other_name(name, [table.name for table in tables.values()], catalog, location)
    table = tables[name.lower()]
    if table.source:
        location.refuse(
            f"{table.name} is a copy of the external topic {table.source.topic}",
            "write to that topic, or to the database behind it",
        )
    return catalog.tables[table.name]


def _refuse_other_name(name: str, table_names: Sequence[str], catalog: Catalog, location: Location) -> NoReturn:
    if name.lower() in catalog.saved_views:
        location.refuse(f"{name} is a view, whose rows are computed", "write to the tables that it reads")
    for view in catalog.views:
        if view.name.lower() == name.lower():
            sources = " or ".join(view.tables)
            location.refuse(f"{view.name} is a view, whose rows are computed", f"write to what it reads: {sources}")
    if catalog.kafka.topic(name) in catalog.event_topics or name.lower() in map(str.lower, catalog.tables):
        location.refuse(f"{name} is not declared by CREATE TABLE", "use `fluvial push` or `fluvial import`")
    hint = suggest_name(name, table_names) if table_names else _DECLARATION_HINT
    location.refuse(f"there is no table {name[:100]} that can be written", hint)


def _text_of(cursor: Cursor, tokens: Sequence[Token]) -> str:
    return cursor.text_of(tokens) if tokens else ""
