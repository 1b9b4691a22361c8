"""Fill the cache with the kernels that any deployment may need, by running the services' code on sample data.

Kernels do not depend on the names of fields or on sizes of windows, so one sample of each kind is enough. Only the aggregate
classes of users remain to be compiled.
"""

import json
from datetime import timedelta
from uuid import UUID

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.avro.sql_types import parse_sql_type
from fluvial.base.formats.columnar.columns import repeat_text
from fluvial.base.formats.columnar.records import RecordColumns, Spans, StringLists
from fluvial.base.formats.record_batches import null_value_longs
from fluvial.base.query.cells import load
from fluvial.base.transport.partitioner import partition_for
from fluvial.pipelines.aggregates import Count, Max
from fluvial.pipelines.declare.alert_rules import AlertRule, Silence, Threshold, ZScore
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.declare.windows import Calendar, Hopping, Latest, Session, Tumbling
from fluvial.pipelines.engine.regions import Regions
from fluvial.producers.convert.usual_values import warm_up_usual_values
from fluvial.producers.event_topics import sql_field
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.gateway.validation import EventValidator
from fluvial.services.warm_up import compile_all
from fluvial.sinks.bulk.row_format import TimeBase, convert_rows
from fluvial.sinks.bulk.schema import TableSchema
from fluvial.sinks.rows import InsertPlan, RowTimestamps, group_keys, row_batches, rows_as_bytes, string_list_cells
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.external import External
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.graph import Catalog

HOUR = timedelta(hours=1)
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
    catalog = Catalog([_sample_declaration()])
    compile_all(catalog)
    Regions.of_entries(*np.zeros((3, 1), np.int64))  # `Top` needs it only after many items
    _read_ticks()
    _run_gateway()
    _run_copier(catalog)
    _run_sink()
    load()


def _sample_declaration() -> Declaration:
    """Return each kind of window and alert rule, a rollup, a key that extends another, and a repartition by a number."""
    aggregates = {"count": Count(), "peak": Max("value")}
    windows = Tumbling(HOUR), Hopping(2 * HOUR, HOUR), Calendar("day", "UTC"), Session(HOUR), Latest()
    pipelines = [
        Pipeline(source=TOPIC, key="id", window=window, aggregates=aggregates, table=f"sample_{i}")
        for i, window in enumerate(windows)
    ]
    by_state = Pipeline(source=TOPIC, key=("id", "state"), window=windows[0], aggregates=aggregates, table="by_state")
    by_number = Pipeline(source=TOPIC, key="number", window=windows[0], aggregates=aggregates, table="by_number")
    rollup = Pipeline(source=pipelines[0], key=(), window=windows[2], aggregates={"peak": Max("peak")}, table="rollup")
    rules = (
        AlertRule("high", "sample_0", Threshold(above=-1.0), column="peak"),
        AlertRule("unusual", "sample_0", ZScore(), column="peak"),
        AlertRule("silent", "sample_0", Silence(after_ms=10_000_000)),
    )
    return Declaration((*pipelines, by_state, by_number, rollup), alerts=rules, schemas=SCHEMA)


def _read_ticks() -> None:
    """Read from a writable buffer, as after a fetch. numba compiles separately for the read-only ones of the other samples."""
    none = np.zeros(0, np.int64)
    empty = Spans(np.zeros(0, np.uint8), none, none)
    null_value_longs(RecordColumns(TOPIC.name, 0, none, none, empty, empty, none, 0), "tick")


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


def _run_copier(catalog: Catalog) -> None:
    [topic] = catalog.external_topics("")
    values = repeat_text(json.dumps(EVENT), 1)
    zero = np.zeros(1, np.int64)
    Converter(topic, SCHEMA, JsonFormat(), 1).convert(RecordColumns(topic.name, 0, zero, zero, values, values, zero, 1))


def _run_sink() -> None:
    cells = string_list_cells(StringLists(np.array([0, 1], np.int64), repeat_text("a", 1)))
    group_keys(rows_as_bytes(b"", [cells], np.zeros(1, np.int64)))
    plan = InsertPlan("sample", "sample", b"", (("id", "text"),), ("id",), (), bucket=None, expires=False)
    zero = np.zeros(1, np.int64)
    batches = row_batches(
        plan, {"id": repeat_text("a", 1)}, zero, RowTimestamps(zero, None), now_ms=0, rows_per_batch=1
    )
    convert_rows(batches, TableSchema(plan, UUID(int=0), frozenset(), ()), TimeBase(0, 0))
