"""Reads ``CREATE TABLE``, and checks its options against its columns."""

import re
from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from fluvial.declare.external import External
from fluvial.errors import PipelineError
from fluvial.formats.avro.sql_types import TIMESTAMPS
from fluvial.stream_apps.views.declare.columns import read_columns
from fluvial.stream_apps.views.declare.definitions import SqlTable
from fluvial.stream_apps.views.declare.habits import CLAUSE_HABITS, refuse_habit
from fluvial.stream_apps.views.declare.options import Option, find_column, read_options
from fluvial.stream_apps.views.declare.tokens import Cursor, Token

_KEY_TYPES = r"VARCHAR|UUID|U?(TINYINT|SMALLINT|INTEGER)|BIGINT"
_TIME_TYPES = r"TIMESTAMP[\w ]*"
_SCALAR_TYPES = r"[\w ]+|(DECIMAL|ENUM)\(.*\)"
# For each option that names columns: a pattern for their types, and the same in words.
_COLUMN_OPTIONS = {
    "key": (_SCALAR_TYPES, "a single value, such as a text or an integer"),
    "time": (_TIME_TYPES, "a TIMESTAMPTZ"),
    "identity": (_SCALAR_TYPES, "a single value"),
    "version": (_SCALAR_TYPES, "a single value, such as a time or a number"),
    "deleted": ("BOOLEAN", "a BOOLEAN"),
}
_SOURCE_OPTIONS = tuple(field.name for field in fields(External) if field.name != "topic")


def read_table(cursor: Cursor, name: Token) -> SqlTable:
    """Read what follows the name of a table."""
    refuse_habit(cursor, CLAUSE_HABITS)
    columns, primary_key = read_columns(cursor)
    options = read_options(cursor, (*_COLUMN_OPTIONS, "retention", "unknown_fields", "external", *_SOURCE_OPTIONS))
    refuse_habit(cursor, CLAUSE_HABITS)
    cursor.expect(";", "options follow as WITH (…), and a semicolon ends the statement")
    table = SqlTable(name.name, name.name, columns, primary_key=primary_key, location=name.location)
    table = replace(
        table,
        key=_resolve_column(table, options.get("key")),
        time=_resolve_column(table, options.get("time")),
        identity=_resolve_columns(table, options.get("identity")),
        version=_resolve_columns(table, options.get("version")),
        deleted=_resolve_column(table, options.get("deleted")),
        source=_read_source(table, options),
        retention_ms=options["retention"].read_duration() if "retention" in options else 0,
        ignores_unknown_fields=_ignores_unknown_fields(options.get("unknown_fields")),
    )
    if primary_key:
        _check_changing_table(table, options)
    else:
        _check_event_table(table, options)
    if table.key is None:
        return replace(table, key=_choose_record_key(table))
    if table.identity and table.key not in table.identity:
        return replace(table, identity=(table.key, *table.identity))
    return table


def _resolve_columns(table: SqlTable, option: Option | None) -> tuple[str, ...]:
    if option is None:
        return ()
    types = {column.name: column.type for column in table.columns}
    names = tuple(find_column(name, list(types), option.location) for name in option.split_names())
    pattern, description = _COLUMN_OPTIONS[option.name]
    for name in names:
        if not re.fullmatch(pattern, types[name]):
            option.location.refuse(f"{option.name}: {name} has the type {types[name]}", f"it must be {description}")
    return names


def _resolve_column(table: SqlTable, option: Option | None) -> str | None:
    if option is None:
        return None
    names = _resolve_columns(table, option)
    if len(names) != 1:
        option.location.refuse(f"{option.name} names {len(names)} columns", "name one")
    return names[0]


def _ignores_unknown_fields(option: Option | None) -> bool:
    if option is None:
        return False
    choice = str(option.value).lower()
    if choice not in ("ignore", "reject"):
        option.location.refuse(f"unknown_fields is {option.value!r}", "use 'ignore', or the default 'reject'")
    return choice == "ignore"


def _check_event_table(table: SqlTable, options: Mapping[str, Option]) -> None:
    hint = "add a PRIMARY KEY, which says what row a record replaces"
    for name in ("version", "deleted"):
        if name in options:
            options[name].location.refuse(f"{name} is an option of changing tables", hint)
    if table.has_change_data:
        options["format"].location.refuse("change data needs a changing table", hint)
    time_type = next((column.type for column in table.columns if column.name == table.time), None)
    if table.retention_ms and time_type and time_type not in TIMESTAMPS:
        options["retention"].location.refuse(
            f"events cannot expire by a {time_type}", f"make {table.time} a TIMESTAMPTZ"
        )
    if table.time is None:
        times = (column.name for column in table.columns if re.fullmatch(_TIME_TYPES, column.type))
        table.location.refuse(
            f"table {table.name} has neither a time nor a primary key",
            f"add WITH (time = '{next(times, '…')}') for events, or a PRIMARY KEY for rows that change",
        )


def _check_changing_table(table: SqlTable, options: Mapping[str, Option]) -> None:
    if "retention" in options:
        options["retention"].location.refuse(
            "a table with a primary key has no retention, because its rows stay until they are deleted",
            "remove retention; if rows never change, replace the PRIMARY KEY with time and identity",
        )
    if "identity" in options:
        options["identity"].location.refuse(
            "a table with a primary key has no identity", "remove identity, or the PRIMARY KEY if rows never change"
        )
    if table.has_change_data and "version" in options:
        options["version"].location.refuse("the database's log is the version of change data", "remove version")
    if table.key and table.key not in table.primary_key:
        options["key"].location.refuse(
            f"{table.key} is not in the primary key, so the versions of a row would be in several partitions",
            "remove key, or name a column of the primary key",
        )
    for name, columns in (("version", table.version), ("deleted", (table.deleted,))):
        if name in options and set(columns) <= set(table.primary_key):
            options[name].location.refuse(f"{name} cannot change within a primary key", "name a column outside of it")
    for column in table.columns:
        if column.name in table.primary_key and not re.fullmatch(_SCALAR_TYPES, column.type):
            column.location.refuse(f"a primary key cannot have the type {column.type}", "use single values")


def _choose_record_key(table: SqlTable) -> str | None:
    """Return a column that brings all versions of a row, or all repetitions of an event, into one partition."""
    if len(table.primary_key) > 1:  # the record key then has all its columns, which a tombstone needs
        return None
    types = {column.name: column.type for column in table.columns}
    names = table.primary_key or table.identity_columns
    candidates = [*(name for name in names if re.fullmatch(_KEY_TYPES, types[name])), *table.primary_key]
    return candidates[0] if candidates else None


def _read_source(table: SqlTable, options: Mapping[str, Option]) -> External | None:
    source_options = [options[name] for name in _SOURCE_OPTIONS if name in options]
    if "external" not in options:
        if source_options:
            first = source_options[0]
            first.location.refuse(f"{first.name} describes another system's topic", "add external = 'its name'")
        return None
    names = [column.name for column in table.columns]
    values = {option.name: _convert_source_option(option, names) for option in source_options}
    # The options are added one by one, so that an error has the location of the one that causes it.
    option = options["external"]
    try:
        source = External(option.value)
        for option in source_options:
            source = replace(source, **{option.name: values[option.name]})
    except PipelineError as error:
        option.location.refuse(error.message, error.hint.replace('"', "'").replace("a tuple", "a list"))
    return source


def _convert_source_option(option: Option, columns: list[str]) -> Any:
    value = option.value
    if option.name in ("fields", "constants") and isinstance(value, dict):
        return {find_column(name, columns, option.location): item for name, item in value.items()}
    if option.name in ("format", "start", "time_unit") and isinstance(value, str):
        return value.lower()
    return value
