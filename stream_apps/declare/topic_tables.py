"""Derives the `SqlTable` of a `Topic`, which is declared in Python by an Avro schema, so that views can read it."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from fluvial.base.formats.avro.schema import ColumnSpec, column_layout, parse_type
from fluvial.base.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.declare.topics import Topic

_SQL_TYPES = {
    "boolean": "BOOLEAN",
    "int": "BIGINT",
    "long": "BIGINT",
    "float": "DOUBLE",
    "double": "DOUBLE",
    "string": "VARCHAR",
    "enum": "VARCHAR",
    "bytes": "BLOB",
    "fixed": "BLOB",
}
_TIME_TYPES = {"timestamp": TIMESTAMPTZ, "local-timestamp": "TIMESTAMP", "time": "TIME"}
_PER_SECOND = {"millis": 1_000, "micros": 1_000_000, "nanos": 1_000_000_000}


def sql_name(topic: str) -> str:
    """Return the name of a topic's table, which needs no quotes: ``iot.readings`` is ``iot_readings``."""
    return re.sub(r"[.-]", "_", topic)


def name_topic_table(topic: str, view_names: Iterable[str]) -> str:
    """Return the `sql_name` of a declared topic, with a suffix if a view has that name."""
    name = sql_name(topic)
    return f"{name}_events" if name.lower() in map(str.lower, view_names) else name


def topic_table(name: str, topic: Topic, schema: Mapping[str, Any]) -> SqlTable:
    """Return the table of a topic. It has the fields with single values and lists of them."""
    # The time may be declared as a plain number. An event without it is a dead letter.
    time_column = SqlColumn(topic.event_time, TIMESTAMPTZ, is_nullable=False, per_second=1_000)
    columns = [time_column if column.name == topic.event_time else column for column in schema_columns(schema)]
    time = (topic.event_time,) if topic.identity_has_time else ()
    identity = (*topic.identity_scope, *time, topic.identity[-1]) if topic.identity else ()
    return SqlTable(
        name,
        topic.name,
        tuple(columns),
        topic.key,
        topic.event_time,
        tuple(dict.fromkeys(identity)),
        source=topic.source,
        retention_ms=topic.retention,
    )


def schema_columns(schema: Mapping[str, Any]) -> tuple[SqlColumn, ...]:
    """Return the columns of a topic that is declared in Python. A decimal is a double."""
    return tuple(map(_as_column, column_layout(parse_type(schema)).columns))


def _as_column(spec: ColumnSpec) -> SqlColumn:
    is_nullable = spec.null_index >= 0
    meaning, _, unit = spec.item.annotation.rpartition("-")
    if spec.kind == "long" and meaning in _TIME_TYPES and unit in _PER_SECOND:
        return SqlColumn(spec.name, _TIME_TYPES[meaning], is_nullable, _PER_SECOND[unit])
    if spec.kind == "long" and spec.item.annotation == "date":
        return SqlColumn(spec.name, "DATE", is_nullable)
    brackets = "[]" if spec.kind in ("strings", "doubles") else ""
    return SqlColumn(spec.name, _SQL_TYPES[spec.item.kind] + brackets, is_nullable)
