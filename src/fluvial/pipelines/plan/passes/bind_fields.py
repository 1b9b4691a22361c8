"""Check the fields that a pipeline and its lookups read against the schema of its source, and note the types of keys.

Input:  key=("site", "floor"), join=FLOORS.on("floor"), where the event's floor is an int
Output: integer_keys=("floor",), and the lookup has key_type="long"
"""

from dataclasses import replace

from fluvial.base.formats.avro.fields import RecordSchema, field_kind, field_type, readable_fields
from fluvial.errors import SchemaError
from fluvial.pipelines.declare.lookups import Lookup
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.passes.check_series import find_inputs
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.row_schemas import check_aggregates, selected_schema
from fluvial.stream_apps.plan.checks import KEYS, NUMBERS, SCALARS, check_kind, check_time


def bind_fields(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Set the types of keys. A field that is missing or has the wrong type is refused."""
    event_schema = graph.schemas[draft.pipeline.source]
    pipeline = replace(draft.pipeline, join=_bind_lookups(draft.pipeline, event_schema))
    _check_fields(pipeline, event_schema)
    events = selected_schema(pipeline, event_schema)
    integers = tuple(name for name in pipeline.key if field_kind(field_type(events, name, pipeline.name)) == "integer")
    draft.pipeline = replace(pipeline, integer_keys=integers)


def _bind_lookups(pipeline: PlannedPipeline, event_schema: RecordSchema) -> tuple[Lookup, ...]:
    """Return the lookups of a pipeline with the types of their keys."""
    lookups = []
    for number, lookup in enumerate(pipeline.join):
        where = f"{pipeline.name}: lookup {lookup.name}"
        events = selected_schema(pipeline, event_schema)
        later_fields = {name for other in pipeline.join[number:] for name in other.fields}
        later_fields |= {computed.name for computed in pipeline.computed}
        names = [
            field["name"]
            for field in events["fields"]
            if field["name"] not in later_fields and "__" not in field["name"]
        ]
        if lookup.event_field not in names:
            raise SchemaError(
                f"{where}: {events['name']} has no field {lookup.event_field} when it is joined",
                hint=f'name the field that has its key, with .on("…"): one of {", ".join(names)}',
            )
        kind = field_kind(field_type(events, lookup.event_field, where))
        if kind not in ("text", "integer"):
            raise SchemaError(
                f"{where}: field {lookup.event_field} cannot be its key", hint="a key is a string or an integer"
            )
        lookups.append(replace(lookup, key_type="long" if kind == "integer" else "string"))
    return tuple(lookups)


def _check_fields(pipeline: PlannedPipeline, event_schema: RecordSchema) -> None:
    """Check the fields that a pipeline reads."""
    where = pipeline.name
    schema = selected_schema(pipeline, event_schema)
    check_time(schema, pipeline.event_time, where)
    for name in pipeline.key:
        is_list = field_kind(field_type(schema, name, where)) == "list"
        remedy = f'add explode="{name}"' if is_list else "compute a string from it with Computed"
        check_kind(schema, name, KEYS, where, f"key fields are strings or integers: {remedy}")
    if pipeline.value is not None:
        check_kind(schema, pipeline.value, NUMBERS, where, "the value field is a number")
    for item in (pipeline.distinct, pipeline.top):
        if item is not None:
            check_kind(schema, item, ("text",), where, "distinct and top fields are strings")
    for name in pipeline.identity:
        check_kind(schema, name, SCALARS, where, "identity fields are single values")
    check_aggregates(pipeline, event_schema)
    if len(readable_fields(schema)) < len(schema["fields"]):  # a function would get the bytes of the others as text
        for function in (pipeline.where, *(field.function for field in pipeline.computed), *pipeline.filters.values()):
            for name in find_inputs(function, schema):
                field_type(schema, name, where)
