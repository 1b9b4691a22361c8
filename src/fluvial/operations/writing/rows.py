"""Computes the rows that an ``INSERT`` or ``DELETE`` of `fluvial sql` writes, in the types of its table.

DuckDB runs an ``INSERT`` on an empty table in memory, so matching of columns, defaults and casts are its own.
Whatever reads stored rows is a query of the `Database`, the engine that answers SQL over tables and views, within its limits.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import duckdb
import pyarrow as pa

from fluvial.base.formats.avro.sql_arrow import typed_array
from fluvial.base.formats.avro.sql_types import TOMBSTONE, SqlType, parse_sql_type
from fluvial.base.formats.duckdb_connections import connect_duckdb
from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.web.keys import raw_name
from fluvial.operations.writing.scripts import Delete, Insert
from fluvial.producers.convert.unknown_fields import describe_unknown_table_fields
from fluvial.producers.event_topics import EventField
from fluvial.producers.files.import_plan import default_column
from fluvial.serving.sql import Database, LimitError, Options, StatementError
from fluvial.serving.sql.views.tables import DeletableEventsSource
from fluvial.serving.sql.zones import duckdb_zone
from fluvial.stream_apps.plan.views.nodes import ID, POSITION
from fluvial.stream_apps.views.tables.sender_columns import RESETS_VERSION

# Subqueries must not take the empty table for the stored one, so it is outside of the default schema.
_TYPED_SCHEMA = "typed"
# The same table with JSON instead of structs.
_JSON_SCHEMA = "untyped"
_QUERY_RESULT = "query_result"
# A local time or date without a zone can be ahead by most of a day.
_FUTURE_MARGIN_MS = DAY_MS


def compute_inserted_rows(
    insert: Insert,
    fields: Mapping[str, EventField],
    open_database: Callable[[], Database],
    options: Options,
    memory_mb: int,
) -> pa.Table:
    """Return the rows with all columns of the table.

    Raises:
        StatementError: the source is invalid, or does not fit the table.
        LimitError, TooMuchToReadError: its query exceeds a limit.
    """
    try:
        # Only in an INSERT can a value be DEFAULT, and is each cast by itself. But there, no table or macro is known.
        if insert.has_values:
            with suppress(duckdb.CatalogException), closing(_connect(options.zone or "UTC", memory_mb)) as local:
                return _run_insert(local, insert, fields)
        rows, zone = _run_query(insert.source, open_database(), options)
        with closing(_connect(zone, memory_mb)) as local:
            local.register(_QUERY_RESULT, rows)
            return _run_insert(local, replace(insert, source=f"FROM {_QUERY_RESULT}"), fields)
    except duckdb.OutOfMemoryException:
        raise LimitError(
            f"the rows exceed the memory limit of {memory_mb:,} MB",
            hint="insert fewer at a time, use `fluvial import`, or raise sql.memory_mb",
        ) from None
    except duckdb.Error as error:
        columns = ", ".join(f"{column.name} {column.type}" for column in insert.table.columns)
        message = " ".join(str(error).partition("\n\nLINE ")[0].split())
        raise StatementError(message[:1_000], hint=f"the columns of {insert.table.name} are {columns}") from None


def find_deletions(delete: Delete, database: Database, options: Options, now_ms: int) -> pa.Table:
    """Return a record that deletes each selected row. It has the row's version, so it wins by being later in the log.

    A version in the future would go on blocking its key, and is almost surely a mistake. Such a record has `RESETS_VERSION`
    instead, and no version.

    Raises:
        StatementError, LimitError, TooMuchToReadError: its query is invalid, or exceeds a limit.
    """
    table = delete.table
    values = {
        # Queries return a HUGEINT as a BIGINT.
        column.name: f"{delete.alias}.{quote_name(column.name)}{'::DECIMAL(38, 0)' if column.type == 'HUGEINT' else ''}"
        for column in table.columns
        if column.name in (*table.primary_key, *table.version)
    }
    time_names = {column.name for column in table.columns if column.type.startswith(("TIMESTAMP", "DATE"))}
    limit_ms = now_ms + _FUTURE_MARGIN_MS
    conditions = [f"epoch_ms({values[name]}) > {limit_ms:d}" for name in table.version_beyond_key if name in time_names]
    is_in_future = f"({' OR '.join(conditions) or 'false'}) IS true"
    values |= {name: f"if({is_in_future}, NULL, {values[name]})" for name in table.version_beyond_key}
    values |= {TOMBSTONE: "true", RESETS_VERSION: is_in_future}
    columns = [f"{value} AS {quote_name(name)}" for name, value in values.items()]
    return _select_deleted(delete, columns, database, options)


def find_deleted_events(
    delete: Delete, source: DeletableEventsSource, database: Database, options: Options
) -> pa.Table:
    """Return the `ID` and `POSITION` of each selected event. It raises the errors of `find_deletions`."""
    options = replace(options, sources={raw_name(delete.table.name): source})
    return _select_deleted(delete, [f"{delete.alias}.{name}" for name in (ID, POSITION)], database, options)


def _select_deleted(delete: Delete, columns: list[str], database: Database, options: Options) -> pa.Table:
    source = f"{quote_name(raw_name(delete.table.name))} AS {delete.alias} {delete.selection}"
    selected = f"DISTINCT {', '.join(columns)}"
    query = f"{delete.common_tables} SELECT {selected} FROM {source}"  # noqa: S608 (the user's own statement)
    return _run_query(query, database, options)[0]


def _run_query(query: str, database: Database, options: Options) -> tuple[pa.Table, str]:
    try:
        return database.collect(query, replace(options, types="exact"))
    except StatementError as error:
        # The user has not written this text.
        raise type(error)(error.problem, hint=error.hint) from None


def _connect(zone: str, memory_mb: int) -> Any:
    set_zone = f"SET GLOBAL TimeZone = {quote_text(duckdb_zone(zone))}"
    return connect_duckdb(f"{memory_mb}MiB", setup=set_zone)


def _run_insert(local: Any, insert: Insert, fields: Mapping[str, EventField]) -> pa.Table:
    definitions = [
        f"{quote_name(column.name)} {column.type} DEFAULT {_format_default(local, fields[column.name])}"
        for column in insert.table.columns
    ]
    rows = _insert_into(local, _TYPED_SCHEMA, definitions, insert)
    if not insert.table.ignores_unknown_fields:
        _refuse_unknown_members(local, insert)
    return rows


def _insert_into(local: Any, schema: str, definitions: list[str], insert: Insert) -> pa.Table:
    table = f"{schema}.{quote_name(insert.table.name)}"
    local.execute(f"CREATE SCHEMA {schema}; CREATE TABLE {table} ({', '.join(definitions)})")
    local.execute(f"INSERT INTO {table} {insert.matching} {insert.source}")
    return local.sql(f"FROM {table}").to_arrow_table()


def _format_default(local: Any, field: EventField) -> str:
    """Return a literal for the value that an import gives a column without a source."""
    assert field.sql_type is not None
    value = typed_array(default_column(replace(field, nullable=True)), field.sql_type)
    if value.null_count:
        return "NULL"
    [(text,)] = (
        local.from_arrow(pa.table({"value": value})).project(f"value::{field.sql_type.name}::VARCHAR").fetchall()
    )
    return quote_text(text)


def _refuse_unknown_members(local: Any, insert: Insert) -> None:
    """Refuse struct values with undeclared members. A cast to the struct drops these, so it casts to JSON instead."""
    columns = insert.table.columns
    names = [column.name for column in columns if "STRUCT(" in column.type]
    if not names:
        return
    definitions = [f"{quote_name(one.name)} {'JSON' if one.name in names else one.type}" for one in columns]
    try:
        rows = _insert_into(local, _JSON_SCHEMA, definitions, insert)
    except duckdb.ConversionException:  # a struct in DuckDB's own notation for texts, whose cast refuses other members
        return
    for column in (column for column in columns if column.name in names):
        for number, text in enumerate(rows[column.name].to_pylist(), start=1):
            value = json.loads(text or "null")
            for reason in _find_unknown_members(value, parse_sql_type(column.type), column.name):
                raise StatementError(f"row {number}: {reason}", hint="correct the row")


def _find_unknown_members(value: Any, sql_type: SqlType, path: str) -> Iterator[str]:
    if sql_type.carrier == "record" and isinstance(value, dict):
        members = {name.lower(): member_type for name, member_type in sql_type.members}
        # The members of a tuple have no names.
        if unknown := [name for name in value if name and name.lower() not in members]:
            yield describe_unknown_table_fields(unknown, path)
        for name in (name for name in value if name.lower() in members):
            yield from _find_unknown_members(value[name], members[name.lower()], f"{path}.{name}")
    elif sql_type.carrier in ("array", "map") and isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _find_unknown_members(item, sql_type.item, f"{path}[]")
