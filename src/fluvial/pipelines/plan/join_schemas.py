"""The schemas of a join: that of joined events, and that of the copies of both sides."""

from typing import Any

from fluvial.base.formats.avro.fields import RecordSchema, field_kind, field_type, readable_fields
from fluvial.errors import SchemaError
from fluvial.pipelines.declare.joins import MATCHED, MATCHES, UPSTREAM_IDENTITY_HASH, Join
from fluvial.pipelines.plan.planned import PlannedJoin
from fluvial.pipelines.plan.row_schemas import optional_field, origin_fields
from fluvial.stream_apps.declare.topics import RIGHT_PREFIX


def joined_schema(join: Join, left: RecordSchema, right: RecordSchema) -> dict[str, Any]:
    """Return the fields of joined events, as a pipeline reads them.

    Raises:
        SchemaError: the ``on`` fields are missing or cannot be compared, or two fields would have the same name.
    """
    for left_name, right_name in join.on:
        kinds = [field_kind(field_type(*side, join.name)) for side in ((left, left_name), (right, right_name))]
        if kinds not in (["text", "text"], ["integer", "integer"]):
            raise SchemaError(
                f"{join.name}: cannot compare {left_name} of {left['name']} with {right_name} of {right['name']}",
                hint="both must be strings, or both integers",
            )
    added = [{"name": MATCHED, "type": "boolean"}, {"name": MATCHES, "type": "long"}]
    added += [
        optional_field(RIGHT_PREFIX + name, field_type(right, name, join.name)) for name in copyable_fields(right)
    ]
    left_fields = copyable_fields(left)
    if clashes := [field["name"] for field in added if field["name"] in left_fields]:
        raise SchemaError(
            f"{join.name}: {left['name']} has a field {clashes[0]}, which the join adds itself",
            hint="rename the field in the schema, with the old name as its alias",
        )
    fields = [optional_field(name, field_type(left, name, join.name)) for name in left_fields]
    return {"type": "record", "name": f"{left['name']} joined with {right['name']}", "fields": [*fields, *added]}


def copies_schema(join: PlannedJoin, joined: RecordSchema, pipeline: str) -> dict[str, Any]:
    """Return the schema of the topic to which both sides are copied. ``joined`` is the `joined_schema`."""
    names = dict.fromkeys((*join.left_names, *join.right_names.values()))
    fields = [optional_field(name, field_type(joined, name, pipeline)) for name in names]
    fields += [*origin_fields(), {"name": "upstream_generation", "type": "int"}]
    fields.append(optional_field(UPSTREAM_IDENTITY_HASH, "long"))
    return {"type": "record", "name": pipeline, "namespace": "fluvial.join", "fields": fields}


def copyable_fields(schema: RecordSchema) -> list[str]:
    """Return the fields that pipelines can read: no maps and no nested records."""
    names = readable_fields(schema)
    return [name for name in names if field_kind(field_type(schema, name, schema["name"])) != "other"]
