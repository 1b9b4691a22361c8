"""The ways into a SQL table, without servers."""

from dataclasses import replace

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.operations.imports.importing import import_plan
from fluvial.producers.convert.sql_columns import convert_field
from fluvial.producers.convert.times import TimeRules
from fluvial.producers.event_topics import EventTopic
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.input_files import input_files
from fluvial.producers.gateway.validation import EventValidator
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from support.table_rows import decode, rows_of

NOW_MS = 1_800_000_000_000


def validator_of(table):
    schema = table_schema(table)
    return EventValidator(
        "t",
        schema,
        key=table.columns[0].name,
        event_time=table_topic(table).event_time,
        not_empty=frozenset(),
        encoder=Encoder(schema, 1),
        decoder=Decoder(schema, StaticSchemas({1: schema})),
        max_ahead_ms=0,
    )


def convert_values(values, field, invalid):
    return convert_field(values, field, TimeRules(), (), invalid, field.name)


def converter_of(table, source, record_format=None):
    return Converter(table_topic(replace(table, source=source)), table_schema(table), record_format or JsonFormat(), 1)


def read_back(table, batch):
    return rows_of(table, decode(table, batch.values.tolist()))


def import_file(table, path, explode=()):
    schema = table_schema(table)
    [source] = open_sources(input_files([path], None), FileOptions(explode=explode))
    into = EventTopic("t", schema, table.columns[0].name, table_topic(table).event_time, frozenset(), declared=True)
    plan = import_plan(into, ImportRequest(), [source])
    return EventEncoder(plan, Encoder(schema, 1)).encode(next(source.chunks(plan.source_columns, ())))
