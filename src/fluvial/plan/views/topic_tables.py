"""A topic that is declared in Python, as a table for views."""

import re
from collections.abc import Mapping
from typing import Any

from fluvial.declare.topics import Topic
from fluvial.declare.views import SqlColumn, SqlTable
from fluvial.plan.row_schemas import RecordSchema, field_kind, field_type, without_null

_INSTANT = "TIMESTAMP WITH TIME ZONE"
_SQL_TYPES = {
    **dict.fromkeys(("string", "enum"), "VARCHAR"),
    **dict.fromkeys(("bytes", "fixed"), "BLOB"),
    **dict.fromkeys(("int", "long"), "BIGINT"),
    "boolean": "BOOLEAN",
    "date": "DATE",
    "timestamp-millis": _INSTANT,
}


def sql_name(topic: str) -> str:
    """Return the name of a topic's table, which needs no quotes: ``iot.readings`` is ``iot_readings``."""
    return re.sub(r"[.-]", "_", topic)


def topic_table(name: str, topic: Topic, schema: RecordSchema) -> SqlTable:
    """Return the table of a topic. It has the fields that pipelines can read too: single values and lists of them."""
    columns = []
    for field in schema["fields"]:
        is_time = field["name"] == topic.event_time
        if sql_type := _INSTANT if is_time else _sql_type(field_type(schema, field["name"], name)):
            columns.append(SqlColumn(field["name"], sql_type, without_null(field["type"]) != field["type"]))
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
    )


def _sql_type(avro_type: Any) -> str | None:
    kind = field_kind(avro_type)
    if kind == "other":
        return None
    if kind == "number":
        return "DOUBLE"
    if kind == "list":
        item = _sql_type(without_null(avro_type["items"]))
        return f"{item}[]" if item in ("VARCHAR", "DOUBLE") else None
    if isinstance(avro_type, Mapping):
        return _SQL_TYPES.get(avro_type.get("logicalType", "")) or _sql_type(avro_type["type"])
    return _SQL_TYPES[avro_type]
