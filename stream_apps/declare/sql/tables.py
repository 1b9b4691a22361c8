"""Reads ``CREATE TABLE``, and checks its options against its columns.

`read_table` fills a draft, in which types and expressions are still tokens. At the end of the file, `finish_table` turns the
draft into a `SqlTable`.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields, replace
from typing import Any

from fluvial.base.formats.avro.sql_types import TIMESTAMPS, TIMESTAMPTZ
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.external import TIMESTAMP, External
from fluvial.stream_apps.declare.sql import mysql
from fluvial.stream_apps.declare.sql.arrival_times import ARRIVAL_TIME, check_arrival_time, mark_arrival_time
from fluvial.stream_apps.declare.sql.column_types import NamedTypes
from fluvial.stream_apps.declare.sql.columns import read_columns
from fluvial.stream_apps.declare.sql.constraints import TableResolver
from fluvial.stream_apps.declare.sql.definitions import Location, SqlTable
from fluvial.stream_apps.declare.sql.habits import CLAUSE_HABITS, refuse_habit
from fluvial.stream_apps.declare.sql.options import Option, find_column, read_options
from fluvial.stream_apps.declare.sql.problems import Problems
from fluvial.stream_apps.declare.sql.renames import RENAMED_FROM, read_renames, resolve_renames
from fluvial.stream_apps.declare.sql.table_drafts import TableDraft
from fluvial.stream_apps.declare.sql.tokens import Cursor

_KEY_TYPES = r"VARCHAR|UUID|U?(TINYINT|SMALLINT|INTEGER)|BIGINT"
_TIME_TYPES = r"TIMESTAMP[\w ]*|DATE"
# Equal intervals can have different parts, and an enum is stored as a text, which has another order.
_ORDERED_TYPES = r"(?!INTERVAL)[\w ]+|DECIMAL\(.*\)"
_SCALAR_TYPES = rf"{_ORDERED_TYPES}|ENUM\((?s:.*)\)"
_SINGLE_VALUE = "a single value other than an interval, such as a text or an integer"
# For each option that names columns: a pattern for their types, and the same in words.
_COLUMN_OPTIONS = {
    "key": (_SCALAR_TYPES, _SINGLE_VALUE),
    "time": (_TIME_TYPES, "a TIMESTAMPTZ, TIMESTAMP or DATE"),
    "identity": (_SCALAR_TYPES, _SINGLE_VALUE),
    "version": (_ORDERED_TYPES, "a single value, such as a time or a number"),
    "deleted": ("BOOLEAN", "a BOOLEAN"),
    ARRIVAL_TIME: (TIMESTAMPTZ, "a TIMESTAMPTZ"),
}
_PLAIN_OPTIONS = ("retention", "unknown_fields", "missing_time", "on_conflict")
_SOURCE_OPTIONS = tuple(field.name for field in fields(External) if field.name != "topic")

# Where a mistake is, what it is, and the fix.
_Conflict = tuple[Location, str, str]


def read_table(cursor: Cursor, draft: TableDraft) -> None:
    """Read what follows the name of a table."""
    refuse_habit(cursor, CLAUSE_HABITS)
    read_columns(cursor, draft)
    mysql.skip_table_options(cursor, draft)
    if any(cursor.accept(f"PARTITION BY {method}") for method in ("RANGE", "LIST", "HASH")):
        cursor.take_parenthesized("remove PARTITION BY")  # how PostgreSQL stores the rows
    earlier_problems = len(cursor.problems)
    draft.options = read_options(
        cursor,
        (*_COLUMN_OPTIONS, *_PLAIN_OPTIONS, RENAMED_FROM, "external", *_SOURCE_OPTIONS),
    )
    draft.is_partial |= len(cursor.problems) > earlier_problems
    mysql.skip_table_options(cursor, draft)
    refuse_habit(cursor, CLAUSE_HABITS)
    cursor.expect(";", "options follow as WITH (…), and a semicolon ends the statement")


def finish_table(cursor: Cursor, draft: TableDraft, named_types: NamedTypes) -> SqlTable:
    """Return a table after all statements have been read, and add its mistakes to the cursor's ``problems``."""
    resolver = TableResolver(cursor, draft, named_types)
    table = resolver.resolve()
    for option in draft.options.values():
        with cursor.problems.collect():
            table = _apply_option(table, option, draft)
    table = replace(table, source=_read_source(table, draft, cursor.problems))
    if not draft.is_partial:
        find_conflicts = _find_conflicts_of_changing_table if table.primary_key else _find_conflicts_of_event_table
        conflicts = (*find_conflicts(table, draft.options), *_find_conflicts_of_missing_time(table, draft.options))
        for location, problem, hint in conflicts:
            with cursor.problems.collect():
                location.refuse(problem, hint)
        with cursor.problems.collect():
            check_arrival_time(table, draft.options)
    if cursor.problems:
        return table
    if table.key is None:
        table = replace(table, key=_choose_record_key(table))
    elif table.identity and table.key not in table.identity:
        table = replace(table, identity=(table.key, *table.identity))
    # With a default version, a deletion without one would be older than the row.
    columns = tuple(replace(one, default=None) if one.name in table.version else one for one in table.columns)
    return replace(table, columns=columns, warnings=tuple(resolver.list_warnings(table)))


def _apply_option(table: SqlTable, option: Option, draft: TableDraft) -> SqlTable:
    if option.name == "retention":
        return replace(table, retention_ms=option.read_duration())
    if option.name == "unknown_fields":
        return replace(table, ignores_unknown_fields=_is_chosen(option, "ignore"))
    if option.name == "missing_time":
        return replace(table, takes_time_of_receipt=_is_chosen(option, "received"))
    if option.name == "on_conflict":
        return replace(table, ignores_conflicts=_is_chosen(option, "ignore"))
    if option.name == RENAMED_FROM and not draft.unclear_names:
        return _add_old_names(table, option)
    if option.name not in _COLUMN_OPTIONS or not table.columns:
        return table
    if not draft.unclear_names.isdisjoint(name.lower() for name in option.split_names()):
        return table
    names = _resolve_columns(table, option)
    if option.name not in ("identity", "version") and len(names) != 1:
        option.location.refuse(f"{option.name} names {len(names)} columns", "name one")
    if option.name == ARRIVAL_TIME:
        return mark_arrival_time(table, names[0])
    value: Any = names if option.name in ("identity", "version") else names[0]
    return replace(table, **{option.name: value})


def _add_old_names(table: SqlTable, option: Option) -> SqlTable:
    columns = {column.name: column for column in table.columns}
    for old_name, name in resolve_renames(read_renames(option), list(columns)).items():
        if not (old_name.isascii() and old_name.isidentifier()):
            option.location.refuse(f"no column can have had the name {old_name!r}", "correct the old name")
        columns[name] = replace(columns[name], old_names=(*columns[name].old_names, old_name))
    return replace(table, columns=tuple(columns.values()))


def _resolve_columns(table: SqlTable, option: Option) -> tuple[str, ...]:
    types = {column.name: column.type for column in table.columns}
    names = tuple(find_column(name, list(types), option.location) for name in option.split_names())
    pattern, description = _COLUMN_OPTIONS[option.name]
    for name in names:
        if not re.fullmatch(pattern, types[name]):
            option.location.refuse(f"{option.name}: {name} has the type {types[name]}", f"it must be {description}")
    return names


def _is_chosen(option: Option, alternative: str) -> bool:
    """Return whether an option has its one alternative to 'reject'."""
    choice = str(option.value).lower()
    if choice not in (alternative, "reject"):
        option.location.refuse(f"{option.name} is {option.value!r}", f"use '{alternative}', or the default 'reject'")
    return choice == alternative


def _find_conflicts_of_missing_time(table: SqlTable, options: Mapping[str, Option]) -> Iterator[_Conflict]:
    if not table.takes_time_of_receipt:
        return
    location = options["missing_time"].location
    time = next((column for column in table.columns if column.name == table.time), None)
    if table.primary_key or time is None or time.type not in TIMESTAMPS:
        hint = "remove it, or give a table without a primary key a timestamp as its time"
        yield location, "missing_time needs a table of events with a time", hint
    elif table.source is not None:
        hint = f"remove it, and use the time of each record: fields = {{'{time.name}': '{TIMESTAMP}'}}"
        yield location, "an external table does not receive its events from the gateway", hint
    elif time.default is not None:
        yield location, f"{time.name} has a DEFAULT, so it is never missing", "remove one of them"


def _find_conflicts_of_event_table(table: SqlTable, options: Mapping[str, Option]) -> Iterator[_Conflict]:
    hint = "add a PRIMARY KEY, which says what row a record replaces"
    for name in ("version", "deleted"):
        if name in options:
            yield options[name].location, f"{name} is an option of changing tables", hint
    if "on_conflict" in options and "identity" not in options:
        yield options["on_conflict"].location, "events without an identity have no conflicts", "add an identity"
    if table.has_change_data:
        yield options["format"].location, "change data needs a changing table", hint
    yield from _find_conflicts_of_retention(table, options)


def _find_conflicts_of_retention(table: SqlTable, options: Mapping[str, Option]) -> Iterator[_Conflict]:
    if "retention" not in options:
        return
    location = options["retention"].location
    subject = "rows" if table.primary_key else "events"
    time = next((column for column in table.columns if column.name == table.time), None)
    if time and time.type not in TIMESTAMPS:
        yield location, f"{subject} cannot expire by a {time.type}", f"make {table.time} a TIMESTAMPTZ"
    if "time" not in options:
        times = (column.name for column in table.columns if column.type in TIMESTAMPS)
        yield location, f"{subject} without a time cannot expire", f"add time = '{next(times, '…')}'"
    if table.primary_key and time and time.is_nullable:
        yield time.location, f"a row without {time.name} would never expire", "add NOT NULL; deletions need no time"
    if table.primary_key and table.source is not None:
        hint = "remove retention, and delete old rows in the source"
        yield location, "an external table with a primary key has no retention, because it mirrors its source", hint


def _find_conflicts_of_changing_table(table: SqlTable, options: Mapping[str, Option]) -> Iterator[_Conflict]:
    yield from _find_conflicts_of_retention(table, options)
    if "identity" in options:
        hint = "remove identity, or the PRIMARY KEY if rows never change"
        yield options["identity"].location, "a table with a primary key has no identity", hint
    if "on_conflict" in options:
        yield options["on_conflict"].location, "a record of a changing table replaces its row", "remove on_conflict"
    if table.has_change_data and "version" in options:
        yield options["version"].location, "the database's log is the version of change data", "remove version"
    if table.key and table.key not in table.primary_key:
        yield (
            options["key"].location,
            f"{table.key} is not in the primary key, so the versions of a row would be in several partitions",
            "remove key, or name a column of the primary key",
        )
    for name, columns in (("version", table.version), ("deleted", (table.deleted,))):
        if columns and set(columns) <= set(table.primary_key):
            yield options[name].location, f"{name} cannot change within a primary key", "name a column outside of it"
    for column in table.columns:
        if column.name in table.primary_key and not re.fullmatch(_SCALAR_TYPES, column.type):
            yield column.location, f"a primary key cannot have the type {column.type}", f"it must be {_SINGLE_VALUE}"


def _choose_record_key(table: SqlTable) -> str | None:
    """Return a column that brings all versions of a row, or all repetitions of an event, into one partition."""
    if len(table.primary_key) > 1:  # the record key then has all its columns, which a tombstone needs
        return None
    types = {column.name: column.type for column in table.columns}
    names = table.primary_key or table.identity_columns
    candidates = [*(name for name in names if re.fullmatch(_KEY_TYPES, types[name])), *table.primary_key]
    return candidates[0] if candidates else None


def _read_source(table: SqlTable, draft: TableDraft, problems: Problems) -> External | None:
    options = draft.options
    source_options = [options[name] for name in _SOURCE_OPTIONS if name in options]
    source = None
    with problems.collect():
        if "external" in options:
            with _locating_errors(options["external"]):
                source = External(options["external"].value)
        elif source_options and not draft.is_partial:
            first = source_options[0]
            first.location.refuse(f"{first.name} describes another system's topic", "add external = 'its name'")
    if source is None:
        return None
    names = [*draft.unclear_names, *(column.name for column in table.columns)]
    # The options are added one by one, so that an error has the location of the one that causes it.
    for option in source_options:
        with problems.collect():
            value = _convert_source_option(option, names)
            with _locating_errors(option):
                source = replace(source, **{option.name: value})
    return _add_old_paths(source, table)


def _add_old_paths(source: External, table: SqlTable) -> External:
    """Return a source that also looks for renamed columns under their old names, unless the options say where they are.

    When the topic is copied again, its old records still have the old names.
    """
    mapped_names = {*source.fields, *source.constants}
    aliases = {one.name: one.old_names for one in table.columns if one.old_names and one.name not in mapped_names}
    return replace(source, aliases={**aliases, **source.aliases}) if aliases else source


@contextmanager
def _locating_errors(option: Option) -> Iterator[None]:
    try:
        yield
    except PipelineError as error:
        option.location.refuse(error.message, error.hint.replace('"', "'").replace("a tuple", "a list"))


def _convert_source_option(option: Option, columns: list[str]) -> Any:
    value = option.value
    if option.name in ("fields", "constants") and isinstance(value, dict):
        return {find_column(name, columns, option.location): item for name, item in value.items()}
    # A time in ``start`` keeps its T and Z.
    if option.name in ("format", "start", "time_unit") and isinstance(value, str) and value.isalpha():
        return value.lower()
    return value
