"""What the planner derives from lookups: the schema of their versions, and the copies for a pipeline that joins one.

A pipeline joins in the partition that has its windows. So its copies are placed by fields that no version can change, and a
backdated version is repaired in that one partition.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from fluvial.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.declare.pipelines import Declaration
from fluvial.errors import PipelineError, SchemaError
from fluvial.plan.planned import PlannedPipeline
from fluvial.plan.row_schemas import TIMESTAMP, RecordSchema, field_kind, field_type, selected_schema


def version_schema(lookup: Lookup) -> dict[str, Any]:
    """Return the Avro schema of a lookup's versions. Its fields are optional, so that they can be added and removed."""
    fields: list[dict[str, Any]] = [{"name": lookup.key, "type": lookup.key_type}]
    fields += [{"name": name, "type": ["null", kind], "default": None} for name, kind in lookup.fields.items()]
    fields += [{"name": VALID_FROM, "type": TIMESTAMP}, {"name": DELETED, "type": "boolean", "default": False}]
    return {"type": "record", "name": lookup.name, "namespace": "fluvial.lookups", "fields": fields}


def bind_lookups(pipeline: PlannedPipeline, event_schema: RecordSchema) -> tuple[Lookup, ...]:
    """Return the lookups of a pipeline with the types of their keys.

    Raises:
        SchemaError: the events lack the field for a key, or it has the wrong type.
    """
    bound = []
    for number, lookup in enumerate(pipeline.join):
        where = f"{pipeline.name}: lookup {lookup.name}"
        events = selected_schema(pipeline, event_schema)
        later = {name for other in pipeline.join[number:] for name in other.fields}
        later |= {computed.name for computed in pipeline.computed}
        names = [
            field["name"] for field in events["fields"] if field["name"] not in later and "__" not in field["name"]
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
        bound.append(replace(lookup, key_type="long" if kind == "integer" else "string"))
    return tuple(bound)


def collect_lookups(declarations: Iterable[Declaration], planned: Iterable[PlannedPipeline]) -> Mapping[str, Lookup]:
    """Return the lookups that pipelines join or declarations list, by name.

    Raises:
        PipelineError: two with the same name differ, or one has the name of a pipeline.
    """
    pipelines = tuple(planned)
    lookups: dict[str, Lookup] = {}
    for lookup in (lookup for pipeline in pipelines for lookup in pipeline.join):
        if _register(lookups, lookup).key_type != lookup.key_type:
            raise PipelineError(
                f"lookup {lookup.name} is joined on a string and on an integer", hint="declare a lookup for each"
            )
    for lookup in (lookup for declaration in declarations for lookup in declaration.lookups):
        _register(lookups, lookup)
    if shared := sorted(lookups.keys() & {pipeline.name for pipeline in pipelines}):
        raise PipelineError(f"a lookup and a pipeline are named {shared[0]}", hint="rename one: both are tables in SQL")
    return lookups


def _register(lookups: dict[str, Lookup], lookup: Lookup) -> Lookup:
    first = lookups.setdefault(lookup.name, lookup.on(lookup.key))
    if (first.key, first.fields) != (lookup.key, lookup.fields):
        raise PipelineError(
            f"two different lookups are named {lookup.name}", hint="declare one Lookup, and use it in all pipelines"
        )
    return first


def copied_fields(pipeline: PlannedPipeline, event_schema: RecordSchema) -> tuple[str, ...]:
    """Return the fields of its source from which a pipeline computes all others."""
    names = [*pipeline.fields, *(lookup.event_field for lookup in pipeline.join)]
    if pipeline.where is not None or pipeline.computed or pipeline.filters:  # a function may read any single value
        events = selected_schema(pipeline, event_schema)
        kinds = {f["name"]: field_kind(field_type(events, f["name"], pipeline.name)) for f in events["fields"]}
        names += [name for name, kind in kinds.items() if kind not in ("list", "other")]
    added = {*pipeline.fields_after_join, *pipeline.filters}
    return tuple(name for name in dict.fromkeys(names) if name not in added)
