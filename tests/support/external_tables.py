"""Records of another system, through the converter into one partition of a changing table."""

import json
from functools import cache
from typing import NamedTuple

import numpy as np

from fluvial import Declaration
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.messages import PlainRecord
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from fluvial.stream_apps.views.runtime.table_updates import open_table
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from fluvial.testing import ExternalRecord
from support.dataflows import reference_database, shared_workspace
from support.external import source_records

UNAVAILABLE = "__debezium_unavailable_value"


class Outcome(NamedTuple):
    rows: list[dict]
    errors: list[str]
    doubts: dict[str, int]


@cache
def declare_external(columns, options):
    return Declaration.from_sql(f"CREATE TABLE t ({columns}) WITH (external = 'db.t', {options});").tables[0]


def as_records(given):
    def encode(part):
        return json.dumps(part).encode() if isinstance(part, dict) else part

    records = [item if isinstance(item, ExternalRecord) else ExternalRecord(item) for item in given]
    return source_records([PlainRecord(n, 1, encode(one.key), encode(one.value)) for n, one in enumerate(records)])


def convert_and_decode(table, given, record_format=None):
    schema = table_schema(table)
    conversion = Converter(table_topic(table), schema, record_format or JsonFormat(), 1).convert(as_records(given))
    events = Decoder(schema, StaticSchemas({1: schema})).decode(source_records(conversion.events.values.tolist()))
    assert not events.errors
    return conversion, events


def follow(table, given, record_format=None, batch_size=4):
    """Return the rows, on which a worker and the reference must agree, the messages of dead letters, and the doubts."""
    conversion, events = convert_and_decode(table, given, record_format)
    offsets = np.arange(len(conversion.events))
    names = [column.name for column in table.columns]
    stored = open_table(table, shared_workspace(), 0)
    rows = []
    for first in range(0, len(offsets), batch_size):
        batch = offsets[first : first + batch_size]
        for row in (
            stored.apply(events_to_arrow(table, events, batch, stored.schema), batch).select([*names, SIGN]).to_pylist()
        ):
            (rows.append if row.pop(SIGN) > 0 else rows.remove)(row)
    assert stored.count_rows() == len(rows)
    rows.sort(key=lambda row: [row[name] for name in table.primary_key])
    with reference_database().cursor() as connection:
        reference = ViewReference(connection, [table])
        reference.add_records(table.name, events_to_arrow(table, events, offsets, reference.schema_of(table.name)))
        assert (
            reference.compute(table.name).sort_by([(name, "ascending") for name in table.primary_key]).to_pylist()
            == rows
        )
    return Outcome(rows, [error.message for error in conversion.errors], stored.doubts)
