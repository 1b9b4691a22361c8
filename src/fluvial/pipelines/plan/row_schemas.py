"""The Avro schemas that follow from declarations: of result rows, of copies, and of the versions of lookups."""

from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.avro.fields import (
    FieldKind,
    RecordSchema,
    copy_field,
    field_kind,
    field_type,
    readable_fields,
    without_null,
)
from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.aggregates.base import FieldType
from fluvial.pipelines.aggregates.named import NamedAggregates, state_column
from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey

# In copies of rows: the hash of the row's key, and the write timestamp of a correction (null in the first copy).
UPSTREAM_ROW = "upstream_row"
UPSTREAM_VERSION = "upstream_version"
TIMESTAMP = {"type": "long", "logicalType": "timestamp-millis"}
_COMPUTED_AS: Mapping[FieldKind, type] = {"text": str, "integer": int, "boolean": int, "time": int, "number": float}


def result_schema(pipeline: PlannedPipeline, event_schema: RecordSchema) -> dict[str, Any]:
    """Return the schema of a pipeline's rows: key fields, window, aggregates as declared, and origin.

    Raises:
        SchemaError: a field is not in the event's schema or has the wrong type, or a computed field is in it.
    """
    events = selected_schema(pipeline, event_schema)
    fields = [copy_field(events, name, pipeline.name) for name in pipeline.key]
    if pipeline.is_repartitioned or pipeline.join:
        fields = [_field(f["name"], without_null(f["type"])) for f in fields]
    fields += [_field("window_start", TIMESTAMP), _field("window_end", TIMESTAMP)]
    fields += _aggregate_fields(pipeline, events)
    fields += [
        _field("duplicates", "long"),
        _field("final", "boolean"),
        _field("generation", "int"),
        _field("source_partition", "int"),
        _field("source_offset", "long"),
    ]
    return {"type": "record", "name": pipeline.name, "namespace": "fluvial.results", "fields": fields}


def _aggregate_fields(pipeline: PlannedPipeline, events: RecordSchema) -> list[dict[str, Any]]:
    types = {name: _input_type(field_type(events, name, pipeline.name)) for name in readable_fields(events)}
    fields = []
    for name, aggregate in pipeline.named_aggregates.items():
        try:
            columns = aggregate.column_types(name, types)
        except PipelineError as error:
            raise SchemaError(f"{pipeline.name}: aggregate {name}: {error.message}", hint=error.hint) from None
        for column, avro_type in columns.items():
            if not isinstance(pipeline.aggregates, NamedAggregates):  # every event has the value of the short form
                fields.append(_field(column, without_null(avro_type)))
            else:
                fields.append(_field(column, avro_type) | ({"default": None} if aggregate.is_nullable else {}))
    return fields


def _input_type(avro_type: Any) -> FieldType:
    """Return how aggregates read a field. Of the logical types, their results keep only that of window bounds."""
    plain = _plain_type(avro_type)
    if isinstance(plain, Mapping) and plain.get("logicalType") != TIMESTAMP["logicalType"]:
        plain = plain["type"]
    return FieldType(_COMPUTED_AS.get(field_kind(avro_type), list), plain)


def check_aggregates(pipeline: PlannedPipeline, event_schema: RecordSchema) -> None:
    """Check the fields that the aggregates of a pipeline read.

    Raises:
        SchemaError: one is missing or has the wrong type.
    """
    _aggregate_fields(pipeline, selected_schema(pipeline, event_schema))


def selected_schema(pipeline: PlannedPipeline, event_schema: RecordSchema) -> dict[str, Any]:
    """Return the fields of events as a pipeline reads them: with an item in place of its list, and with further fields.

    These are the joined and the computed ones, the results of the aggregates' filters, and the states that a rollup merges.

    Raises:
        SchemaError: the list does not exist, or a further field does.
    """
    fields = list(event_schema["fields"])
    if pipeline.explode is not None:
        item = _field(pipeline.explode, _item_type(event_schema, pipeline.explode, pipeline.name))
        fields = [item if f["name"] == pipeline.explode else f for f in fields]
    for lookup in pipeline.join:
        if shared := [f["name"] for f in fields if f["name"] in lookup.fields]:
            raise SchemaError(
                f"{pipeline.name}: the events have a field {shared[0]} before lookup {lookup.name} is joined",
                hint="give the lookup's field another name",
            )
        fields += [_field(name, ["null", kind]) for name, kind in lookup.fields.items()]
    for computed in pipeline.computed:
        if any(f["name"] == computed.name for f in fields):
            raise SchemaError(
                f"{pipeline.name}: {event_schema['name']} has a field {computed.name} already",
                hint="give the computed field another name",
            )
        fields.append(_field(computed.name, computed.type))
    fields += [_field(name, "boolean") for name in pipeline.filters]
    if not pipeline.is_repartitioned:
        fields += [_field(state_column(name), "bytes") for name in pipeline.named_aggregates.merged_columns()]
    return {**event_schema, "fields": fields}


def rekeyed_schema(rekey: PlannedRekey, source_schema: RecordSchema) -> dict[str, Any]:
    """Return the schema of rekeyed records: the copied fields, the exploded item, and their origin.

    Raises:
        SchemaError: a copied field is not in the source's schema, or the exploded one is not an array.
    """
    origin = origin_fields()
    if rekey.selection is None:
        fields = [copy_field(source_schema, name, rekey.topic) for name in rekey.fields]
        if rekey.explode is not None:
            fields.append(
                _field(rekey.explode_as or rekey.explode, _item_type(source_schema, rekey.explode, rekey.topic))
            )
    else:
        events = selected_schema(rekey.selection, source_schema)
        # All fields are optional, so that the schema stays compatible when the pipeline reads other ones.
        fields = [optional_field(name, field_type(events, name, rekey.topic)) for name in rekey.fields]
        origin.append(_field("upstream_generation", "int"))
    if rekey.row_key is not None:
        origin += [optional_field(name, "long") for name in (UPSTREAM_ROW, UPSTREAM_VERSION)]
    namespace, _, name = rekey.event.rpartition(".")
    return {"type": "record", "name": name, "namespace": namespace, "fields": [*fields, *origin]}


def version_schema(lookup: Lookup) -> dict[str, Any]:
    """Return the Avro schema of a lookup's versions. Its fields are optional, so that they can be added and removed."""
    fields: list[dict[str, Any]] = [{"name": lookup.key, "type": lookup.key_type}]
    fields += [{"name": name, "type": ["null", kind], "default": None} for name, kind in lookup.fields.items()]
    fields += [{"name": VALID_FROM, "type": TIMESTAMP}, {"name": DELETED, "type": "boolean", "default": False}]
    return {"type": "record", "name": lookup.name, "namespace": "fluvial.lookups", "fields": fields}


def origin_fields() -> list[dict[str, Any]]:
    """Return the fields of a copy that name its original."""
    return [_field("upstream_partition", "int"), _field("upstream_offset", "long"), _field("upstream_index", "int")]


def optional_field(name: str, avro_type: Any) -> dict[str, Any]:
    """Return a field for the decoded values of a type. By default it is null; a list is empty instead."""
    if field_kind(avro_type) == "list":
        return {"name": name, "type": without_null(avro_type), "default": []}
    return {"name": name, "type": ["null", _plain_type(avro_type)], "default": None}


def _plain_type(avro_type: Any) -> Any:
    """Return a type without names or unions that holds the decoded values of a field."""
    if field_kind(avro_type) == "number":
        return "double"
    base = avro_type["type"] if isinstance(avro_type, Mapping) else avro_type
    return {"enum": "string", "fixed": "bytes"}.get(base, avro_type)


def _item_type(schema: RecordSchema, name: str, where: str) -> Any:
    listed = field_type(schema, name, where)
    if field_kind(listed) != "list":
        raise SchemaError(f"{where}: field {name} is not an array", hint="explode a list field")
    return listed["items"]


def _field(name: str, avro_type: Any) -> dict[str, Any]:
    return {"name": name, "type": avro_type}
