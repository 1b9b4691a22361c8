"""Derives the Kafka topic, the record key and the Avro schema of a table that is declared in SQL."""

import json
from typing import Any

from fluvial.base.formats.avro.change_fields import CHANGE_TYPES
from fluvial.base.formats.avro.sql_types import (
    IGNORES_CONFLICTS,
    IGNORES_UNKNOWN_FIELDS,
    MICROS,
    ORIGIN_TYPES,
    RECORD_TIME,
    SQL_DEFAULT,
    SQL_TABLE,
    SQL_TYPE,
    TAKES_TIME_OF_RECEIPT,
    TIMESTAMPS,
    TOMBSTONE,
    SqlType,
    parse_sql_type,
)
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.declare.topics import Topic

NAMESPACE = "fluvial.tables"
NARROW_INTEGERS = ("TINYINT", "SMALLINT", "INTEGER", "UTINYINT", "USMALLINT", "UINTEGER")


def table_schema(table: SqlTable) -> dict[str, Any]:
    """Return the Avro schema of a table's records. It also has the table's rules, such as its keys and checks.

    Raises:
        PipelineError: a table cannot have the type of a column.
    """
    time = find_event_time(table)
    fields = [_as_field(table, column) for column in (*table.columns, *hidden_columns(table))]
    if time is not None:
        fields.append({"name": MICROS, "type": "int", "default": 0, "doc": f"The microseconds after {time}: 0 to 999."})
    if table.primary_key:
        fields.append({"name": TOMBSTONE, "type": "boolean", "default": False, "doc": "Whether the key has no row."})
    rules: dict[str, Any] = {
        "record_key": list_record_key_columns(table),
        "time": time,
        "not_null": [c.name for c in table.columns if not c.is_nullable or c.name in (time, *table.primary_key)],
        "primary_key": list(table.primary_key),
        "version": list(table.version),
        "deleted": table.deleted,
    }
    if table.checks:
        rules["checks"] = [{"condition": check.condition, "columns": list(check.columns)} for check in table.checks]
    if digits := {column.name: column.time_digits for column in table.columns if column.time_digits is not None}:
        rules["time_digits"] = digits
    if table.arrival_time:
        rules["arrival_time"] = table.arrival_time
    schema = {"type": "record", "name": table.name, "namespace": NAMESPACE, "fields": fields, SQL_TABLE: rules}
    options = {
        IGNORES_UNKNOWN_FIELDS: table.ignores_unknown_fields,
        TAKES_TIME_OF_RECEIPT: table.takes_time_of_receipt,
        IGNORES_CONFLICTS: table.ignores_conflicts,
    }
    return schema | {name: True for name, is_set in options.items() if is_set}


def origin_columns(table: SqlTable) -> tuple[SqlColumn, ...]:
    """Return the fields that order the versions of a row in change data. They are part of the digests of plans."""
    return tuple(map(SqlColumn, ORIGIN_TYPES, ORIGIN_TYPES.values(), strict=True)) if table.has_change_data else ()


def hidden_columns(table: SqlTable) -> tuple[SqlColumn, ...]:
    """Return the further fields that a copier gives the records of a changing table. Views don't see them."""
    if not table.has_external_changes:
        return ()
    return (*origin_columns(table), *map(SqlColumn, CHANGE_TYPES, CHANGE_TYPES.values(), strict=True))


def table_topic(table: SqlTable) -> Topic:
    """Return a table as producers see it. It has a key if the record key is one text or integer."""
    time = find_event_time(table)
    identity = tuple(part for part in table.identity if part != time)
    has_time = time in table.identity
    keys = [
        c
        for c in table.columns
        if [c.name] == list_record_key_columns(table) and c.name in (table.key, *table.primary_key)
    ]
    key = next((c.name for c in keys if _parse_type(c).carrier in ("string", "int", "long")), None)
    identity = (MICROS, *identity) if has_time else identity
    return Topic(table.topic, f"{NAMESPACE}.{table.name}", key, time or RECORD_TIME, identity, has_time, table.source)


def find_event_time(table: SqlTable) -> str | None:
    """Return the column that is the event time of the table's topic.

    The times of a changing table are plain values: a deletion has none, and they may be in the future.
    """
    times = (column.name for column in table.columns if column.name == table.time and column.type in TIMESTAMPS)
    return None if table.primary_key else next(times, None)


def describe_routing(table: SqlTable) -> dict[str, str]:
    """Return what decides the task of a record: the columns of its record key, and their types. Integers hash alike."""
    types = {column.name: _describe_hashed_type(column) for column in table.columns}
    return {name: types[name] for name in list_record_key_columns(table)}


def _describe_hashed_type(column: SqlColumn) -> str:
    if column.type in NARROW_INTEGERS:
        return "BIGINT"
    return column.type if column.time_digits is None else f"{column.type}({column.time_digits})"


def list_record_key_columns(table: SqlTable) -> list[str]:
    """Return the columns that form the Kafka record key.

    They are chosen so that all versions of a row, and all repetitions of an event, get to the same partition.
    """
    if table.key is not None:
        return [table.key]
    if table.primary_key or table.identity:
        return [part for part in table.primary_key or table.identity if isinstance(part, str)]
    if table.time:
        return [table.time]
    # Any column is right for these rows. Texts may be too long for a key, and flags would leave partitions empty.
    types = {column.name: _parse_type(column) for column in table.sent_columns}
    short_names = (name for name, one in types.items() if one.logical or one.bounds)
    return [next(short_names, table.sent_columns[0].name)]


def _parse_type(column: SqlColumn) -> SqlType:
    try:
        return parse_sql_type(column.type)
    except SchemaError as error:
        column.location.refuse(error.message, error.hint)


def _as_field(table: SqlTable, column: SqlColumn) -> dict[str, Any]:
    """Return the Avro field of a column, with its SQL type, its default, and its previous names as aliases."""
    avro_type = _parse_type(column).as_avro(*(f"{NAMESPACE}.{table.name}.{name}_type" for name in column.names))
    if column.name == find_event_time(table):
        avro_type["logicalType"] = avro_type["logicalType"].replace("micros", "millis")
    # A deletion has only the primary key, and a truncation not even that.
    is_optional = column.name not in table.primary_key if table.primary_key else column.is_nullable
    is_optional |= table.has_change_data
    # Of the event time, Avro's default could only have the milliseconds.
    stored = None if column.default is None or column.name == find_event_time(table) else column.default.avro_value
    if stored is not None:  # it must have the first type of a union
        field = {"name": column.name, "type": [avro_type, "null"] if is_optional else avro_type, "default": stored}
    elif is_optional:
        field = {"name": column.name, "type": ["null", avro_type], "default": None}
    else:
        field = {"name": column.name, "type": avro_type}
    field[SQL_TYPE] = column.type
    if column.old_names:
        field["aliases"] = list(column.old_names)
    return field if column.default is None else field | {SQL_DEFAULT: json.loads(column.default.text)}
