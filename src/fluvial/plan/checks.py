"""Checks of single declarations against the schemas that they read. `fluvial.plan.graph` runs them."""

import re
from collections import Counter

from fluvial.aggregates import Count, Max, Mean, Min, StdDev, Sum
from fluvial.avro.schema import times_per_second
from fluvial.declare.external import METRIC, UNIT, VALUE, External
from fluvial.declare.topics import Topic
from fluvial.errors import PipelineError, SchemaError
from fluvial.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.plan.row_schemas import (
    FieldKind,
    RecordSchema,
    check_aggregates,
    field_kind,
    field_type,
    selected_schema,
)

# Valid as the name of a Cassandra table, of an Avro record and in that of a topic.
_TABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")
_OWN_TABLES = frozenset({"alerts", "replays", "schema_migrations", "series", "series_catalogue", "store_marks"})
_KEYS: tuple[FieldKind, ...] = ("text", "integer")
_NUMBERS: tuple[FieldKind, ...] = ("number", "integer", "boolean", "time")
_SCALARS: tuple[FieldKind, ...] = ("text", *_NUMBERS)
_ARTICLES = {
    "text": "a string",
    "integer": "an integer",
    "number": "a floating-point number",
    "boolean": "a boolean",
    "time": "a time",
    "list": "a list",
    "other": "of an unsupported type",
}


def check_topic(topic: Topic, schema: RecordSchema) -> None:
    """Check the fields that a topic names.

    Raises:
        SchemaError: one is missing or has the wrong type.
    """
    where = f"topic {topic.name}"
    _check_time(schema, topic.event_time, where)
    if topic.key is not None:
        _require(schema, topic.key, _KEYS, where, "a record key is a string or an integer")
    for name in (*topic.identity_scope, *topic.identity_choices):
        _require(schema, name, _SCALARS, where, "identity fields are single values")


def check_source(topic: str, source: External, schema: RecordSchema) -> None:
    """Check the fields that the external source of a topic sets; ``topic`` is its full name.

    Raises:
        PipelineError: the source is the topic itself.
        SchemaError: a field is missing or has the wrong type.
    """
    where = f"the source of topic {topic}"
    if source.topic == topic:
        raise PipelineError(
            f"topic {topic} is its own source", hint=f'name the Topic for the copy, such as "app.{topic}"'
        )
    for name in (*source.fields, *source.constants):
        field_type(schema, name, where)
    if source.values is not None:
        hint = f"values= needs an event with the string {METRIC} and the double {VALUE}, and units= the string {UNIT}"
        _require(schema, METRIC, ("text",), where, hint)
        _require(schema, VALUE, ("number",), where, hint)
        if source.units:
            _require(schema, UNIT, ("text",), where, hint)


def check_fields(pipeline: PlannedPipeline, event_schema: RecordSchema) -> None:
    """Check the fields that a pipeline reads.

    Raises:
        SchemaError: one is missing or has the wrong type.
    """
    where, schema = pipeline.name, selected_schema(pipeline, event_schema)
    _check_time(schema, pipeline.event_time, where)
    for name in pipeline.key:
        is_list = field_kind(field_type(schema, name, where)) == "list"
        remedy = f'add explode="{name}"' if is_list else "compute a string from it with Computed"
        _require(schema, name, _KEYS, where, f"key fields are strings or integers: {remedy}")
    if pipeline.value is not None:
        _require(schema, pipeline.value, _NUMBERS, where, "the value field is a number")
    for item in (pipeline.distinct, pipeline.top):
        if item is not None:
            _require(schema, item, ("text",), where, "distinct and top fields are strings")
    for name in pipeline.identity:
        _require(schema, name, _SCALARS, where, "identity fields are single values")
    check_aggregates(pipeline, event_schema)


def check_rekey(rekey: PlannedRekey, copy_schema: RecordSchema) -> None:
    """Check the key and the fields of copies.

    Raises:
        SchemaError: a key field is missing or has the wrong type, or two fields have the same name.
    """
    for name in rekey.key:
        _require(copy_schema, name, _KEYS, rekey.topic, "key fields are strings or integers")
    if repeated := _repeated([field["name"] for field in copy_schema["fields"]]):
        raise SchemaError(f"{rekey.topic}: its records would have two fields {repeated}", hint="rename the field")


def check_table(pipeline: PlannedPipeline, row_schema: RecordSchema) -> None:
    """Check that a table has exactly one row per key and window.

    Raises:
        PipelineError: it has not, or a name is invalid.
    """
    table, where = pipeline.table, f"pipeline {pipeline.name}"
    if not _TABLE_NAME.fullmatch(table.name):
        raise PipelineError(
            f"{table.name!r} is not a valid table name",
            hint="use up to 48 letters, digits and underscores, and no digit first",
        )
    if table.name in _OWN_TABLES:
        raise PipelineError(f"{where}: fluvial has a table of this name itself", hint="choose another name")
    if repeated := _repeated([*(field["name"] for field in row_schema["fields"]), *filter(None, [table.bucket])]):
        raise PipelineError(
            f"{where}: its table would have two columns {repeated}",
            hint="use another name; a Computed field can copy a key field",
        )
    primary_key = [*table.partition_key, *table.clustering]
    if missing := [name for name in pipeline.key if name not in primary_key]:
        raise PipelineError(
            f"{where}: the table's primary key lacks {', '.join(missing)}, so rows would overwrite each other",
            hint=f'add it to partition_key or clustering, or declare table="{table.name}"',
        )
    # The end of other windows moves, like an aggregate: each value would become a row of its own.
    constant = {*pipeline.key, *(("window_end",) if pipeline.window.is_aligned else ())}
    if extra := [name for name in primary_key if name not in constant] or _repeated(primary_key).split():
        raise PipelineError(
            f"{where}: {extra[0]} is in the table's primary key, which must have each field of the pipeline's key once",
            hint=f'remove it, or declare table="{table.name}"',
        )


def check_readable(source: PlannedPipeline, reader: str) -> None:
    """Check that a pipeline has final rows for another pipeline or an alert rule. ``reader`` names that one.

    Raises:
        PipelineError: it has none.
    """
    if not source.window.becomes_final:
        raise PipelineError(
            f"{reader} reads final rows, but those of {source.name} never are: its window is Latest()",
            hint="read a pipeline with another window, such as Tumbling(timedelta(minutes=1)); to aggregate the "
            f"current rows, use GROUP BY over {source.name} in `fluvial sql`",
        )


def describe_apparent_totals(pipeline: PlannedPipeline) -> list[str]:
    """Return a notice if columns of `Latest` look as if they covered all events of a key."""
    names = [
        name
        for name, aggregate in pipeline.named_aggregates.items()
        if isinstance(aggregate, Count | Max | Mean | Min | StdDev | Sum)
    ]
    if not pipeline.window.keeps_only_newest or not names:
        return []
    notice = (
        f"pipeline {pipeline.name}: with Latest(), only the newest event of a key counts in {', '.join(names)}. Use Last "
        "for its fields; for a total over all time, see docs/windows.md#totals"
    )
    return [notice]


def _check_time(schema: RecordSchema, name: str, where: str) -> None:
    avro_type = field_type(schema, name, where)
    _require(schema, name, ("time", "integer"), where, "the event time is a timestamp-millis")
    is_other_unit = field_kind(avro_type) == "time" and not avro_type["logicalType"].endswith("timestamp-millis")
    if is_other_unit or times_per_second(schema).get(name, ((), 1_000))[1] != 1_000:
        raise SchemaError(
            f"{where}: field {name} is not in milliseconds",
            hint="declare timestamp-millis; records that were written with another unit are converted",
        )


def _require(schema: RecordSchema, name: str, kinds: tuple[FieldKind, ...], where: str, hint: str) -> None:
    kind = field_kind(field_type(schema, name, where))
    if kind not in kinds:
        raise SchemaError(f"{where}: field {name} is {_ARTICLES[kind]}", hint=hint)


def _repeated(names: list[str]) -> str:
    """Return a name that occurs twice; "" if there is none."""
    return next((name for name, count in Counter(names).items() if count > 1), "")
