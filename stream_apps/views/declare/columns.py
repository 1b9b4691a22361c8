"""Reads the columns and the primary key of ``CREATE TABLE``."""

from dataclasses import replace

from fluvial.stream_apps.views.declare.definitions import SqlColumn, check_name
from fluvial.stream_apps.views.declare.grammar import read_type
from fluvial.stream_apps.views.declare.habits import COLUMN_HABITS, CONSTRAINT_HABITS, refuse_habit
from fluvial.stream_apps.views.declare.options import find_column
from fluvial.stream_apps.views.declare.tokens import Cursor, Token

_HINT = "write columns as (meter VARCHAR NOT NULL, power DOUBLE)"
_KEY_HINT = "write one PRIMARY KEY (a, b) after the columns"
_AFTER_TYPE = (",", ")", "WITH (", "NOT", "NULL", "PRIMARY", "CONSTRAINT", *"|".join(CONSTRAINT_HABITS).split("|"))


def read_columns(cursor: Cursor) -> tuple[tuple[SqlColumn, ...], tuple[str, ...]]:
    """Read the list in parentheses, and return the columns and the primary key, whose columns are never null."""
    columns: list[SqlColumn] = []
    keys: list[list[Token]] = []
    cursor.expect("(", _HINT)
    while not columns or not cursor.accept(")"):
        if cursor.accept("CONSTRAINT"):
            cursor.take_name(_KEY_HINT)
        refuse_habit(cursor, COLUMN_HABITS)
        if cursor.accept("PRIMARY KEY"):
            keys.append(_read_key(cursor))
        else:
            column = _read_column(cursor, keys)
            if any(other.name.lower() == column.name.lower() for other in columns):
                column.location.refuse(f"two columns are named {column.name}", "rename one")
            columns.append(column)
        if not cursor.is_at(")") and not cursor.accept(","):
            cursor.refuse_next('"," or ")"', _HINT)
    if len(keys) > 1:
        keys[1][0].location.refuse("a second primary key", _KEY_HINT)
    names = [column.name for column in columns]
    primary_key = tuple(find_column(token.name, names, token.location) for key in keys for token in key)
    if len(set(primary_key)) < len(primary_key):
        keys[0][0].location.refuse("the primary key has a column twice", "remove one")
    columns = [replace(column, is_nullable=False) if column.name in primary_key else column for column in columns]
    return tuple(columns), primary_key


def _read_key(cursor: Cursor) -> list[Token]:
    cursor.expect("(", _KEY_HINT)
    names = [cursor.take_name(_KEY_HINT)]
    while cursor.accept(","):
        names.append(cursor.take_name(_KEY_HINT))
    cursor.expect(")", _KEY_HINT)
    cursor.accept("NOT ENFORCED")
    return names


def _read_column(cursor: Cursor, keys: list[list[Token]]) -> SqlColumn:
    """Read a column. If it is the primary key, add that to ``keys``."""
    token = cursor.take_name(_HINT)
    check_name(token.name, token.location)
    refuse_habit(cursor, CONSTRAINT_HABITS)
    type_tokens = cursor.take_until(*_AFTER_TYPE)
    if not type_tokens:
        cursor.refuse_next(f"the type of {token.name}", _HINT)
    sql_type = read_type(cursor.text_of(type_tokens), type_tokens[0].location)
    is_nullable = True
    while True:
        refuse_habit(cursor, CONSTRAINT_HABITS)
        if cursor.accept("NOT NULL"):
            is_nullable = False
        elif cursor.accept("PRIMARY KEY"):
            cursor.accept("NOT ENFORCED")
            keys.append([token])
        elif not cursor.accept("NULL"):
            return SqlColumn(token.name, sql_type, is_nullable, location=token.location)
