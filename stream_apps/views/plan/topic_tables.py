"""A topic that is declared in Python, as a table for views."""

import re

from fluvial.declare.topics import Topic
from fluvial.formats.avro.fields import RecordSchema
from fluvial.formats.avro.sql_types import TIMESTAMPTZ
from fluvial.stream_apps.views.declare.definitions import SqlColumn, SqlTable
from fluvial.stream_apps.views.plan.table_schemas import schema_columns


def sql_name(topic: str) -> str:
    """Return the name of a topic's table, which needs no quotes: ``iot.readings`` is ``iot_readings``."""
    return re.sub(r"[.-]", "_", topic)


def topic_table(name: str, topic: Topic, schema: RecordSchema) -> SqlTable:
    """Return the table of a topic. It has the fields that pipelines can read too: single values and lists of them."""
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
    )
