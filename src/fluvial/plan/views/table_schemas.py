"""The topic and the Avro schema of a table that is declared in SQL."""

from typing import Any

from fluvial.declare.topics import Topic
from fluvial.declare.views import SqlTable

_AVRO_TYPES: dict[str, Any] = {
    "BOOLEAN": "boolean",
    "INTEGER": "int",
    "BIGINT": "long",
    "DOUBLE": "double",
    "VARCHAR": "string",
    "TIMESTAMP WITH TIME ZONE": {"type": "long", "logicalType": "timestamp-millis"},
}


def table_schema(table: SqlTable) -> dict[str, Any]:
    """Return the Avro schema of a table's records."""
    fields = [
        {"name": column.name, "type": ["null", _AVRO_TYPES[column.type]], "default": None}
        if column.is_nullable
        else {"name": column.name, "type": _AVRO_TYPES[column.type]}
        for column in table.columns
    ]
    return {"type": "record", "name": table.name, "namespace": "fluvial.tables", "fields": fields}


def table_topic(table: SqlTable) -> Topic:
    """Return a table as producers and pipelines see it."""
    time = table.time or table.version[0]
    identity = tuple(part for part in table.identity if part != time)
    return Topic(
        table.topic, f"fluvial.tables.{table.name}", table.key, time, identity, time in table.identity, table.source
    )
