"""Fills the cache of compiled code for all services, by running their code on sample data.

`fluvial init` uses it, because numba would otherwise compile each kernel at its first call. Kernels do not depend on the names of
fields, so one sample of each type is enough for any deployment.
"""

import json
from uuid import UUID

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import parse_sql_type
from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.records import RecordColumns, Spans, StringLists
from fluvial.base.formats.record_batches import TICK_HEADER, null_value_longs
from fluvial.base.query.cells import load
from fluvial.base.transport.partitioner import partition_for
from fluvial.producers.convert.usual_values import warm_up_usual_values
from fluvial.producers.event_topics import sql_field
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.gateway.validation import EventValidator
from fluvial.services.warm_up import compile_all
from fluvial.sinks.bulk.row_format import TimeBase, convert_rows
from fluvial.sinks.bulk.schema import TableSchema
from fluvial.sinks.rows import InsertPlan, RowTimestamps, group_keys, row_batches, rows_as_bytes, string_list_cells
from fluvial.stream_apps.declare.external import External
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog

SCHEMA = {
    "type": "record",
    "name": "Sample",
    "fields": [
        {"name": "id", "type": "string"},
        {"name": "number", "type": "long"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "value", "type": ["null", "double"]},
        {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["on"]}},
        {"name": "tags", "type": {"type": "array", "items": "string"}},
        {"name": "values", "type": {"type": "array", "items": "double"}},
    ],
}
EVENT = {
    "id": "a",
    "number": 1,
    "event_time": 1_700_000_000_000,
    "value": 1.5,
    "state": "on",
    "tags": ["b"],
    "values": [1.5],
}
TOPIC = Topic("samples", event="Sample", key="id", identity=("number",), source=External("sample-source"))


def compile_services() -> None:
    """Compile for worker, sink, gateway, copier and API. No server is contacted. Blocking."""
    compile_all(Catalog([]))
    _read_marks()
    _run_gateway()
    _run_copier()
    _run_sink()
    load()


def _read_marks() -> None:
    """Compile the search for marks (records without a value) in a writable buffer, as a fetch returns it.

    The other samples have read-only buffers, for which numba compiles separately.
    """
    none = np.zeros(0, np.int64)
    empty = Spans(np.zeros(0, np.uint8), none, none)
    null_value_longs(RecordColumns(TOPIC.name, 0, none, none, empty, empty, none, 0), TICK_HEADER)


def _run_gateway() -> None:
    validator = EventValidator(
        TOPIC.name,
        SCHEMA,
        key="id",
        event_time="event_time",
        not_empty=frozenset({"id"}),
        encoder=Encoder(SCHEMA, 1),
        decoder=Decoder(SCHEMA, StaticSchemas({1: SCHEMA})),
        max_ahead_ms=0,
    )
    validator.warm_up()
    warm_up_usual_values([sql_field("", parse_sql_type(name)) for name in ("UUID", "DECIMAL(4,2)")])
    partition_for(repeat_text("a", 1), 2)


def _run_copier() -> None:
    values = repeat_text(json.dumps(EVENT), 1)
    zero = np.zeros(1, np.int64)
    Converter(TOPIC, SCHEMA, JsonFormat(), 1).convert(RecordColumns(TOPIC.name, 0, zero, zero, values, values, zero, 1))


def _run_sink() -> None:
    cells = string_list_cells(StringLists(np.array([0, 1], np.int64), repeat_text("a", 1)))
    group_keys(rows_as_bytes(b"", [cells], np.zeros(1, np.int64)))
    plan = InsertPlan("sample", "sample", b"", (("id", "text"),), ("id",), (), expires=False)
    zero = np.zeros(1, np.int64)
    batches = row_batches(
        plan, {"id": repeat_text("a", 1)}, zero, RowTimestamps(zero, None), now_ms=0, rows_per_batch=1
    )
    convert_rows(batches, TableSchema(plan, UUID(int=0), frozenset(), ()), TimeBase(0, 0))
