"""Finds the Avro schema of a `Topic` that is declared in Python, and checks the fields that the declaration names against it."""

import copy
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fluvial.base.formats.avro.fields import FieldKind, RecordSchema, field_kind, field_type
from fluvial.base.formats.avro.schema import SCHEMA_DIR, has_schema, load_schema, parse_type, times_per_second
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.external import METRIC, UNIT, VALUE, External
from fluvial.stream_apps.declare.topics import Topic

_SCALARS: tuple[FieldKind, ...] = ("text", "number", "integer", "boolean", "time")
_ARTICLES = {
    "text": "a string",
    "integer": "an integer",
    "number": "a floating-point number",
    "boolean": "a boolean",
    "time": "a time",
    "list": "a list",
    "other": "of an unsupported type",
}


def find_schema(event: str, declarations: Sequence[Declaration], directory: Path | None = None) -> dict[str, Any]:
    """Return the Avro schema with the full name ``event``.

    It is looked for in the ``schemas`` of the declarations, in ``directory``, in their directories, and among the shipped ones.

    Raises:
        SchemaError: there is none, or one is invalid.
    """
    if inline := _index_schemas(declarations).get(event):
        return inline
    directories = [directory or SCHEMA_DIR, *(declaration.schema_dir for declaration in declarations), SCHEMA_DIR]
    return load_schema(event, next((one for one in directories if has_schema(event, one)), directories[0]))


def _index_schemas(declarations: Sequence[Declaration]) -> dict[str, dict[str, Any]]:
    schemas: dict[str, dict[str, Any]] = {}
    for schema in (dict(schema) for declaration in declarations for schema in declaration.schemas):
        if schema.get("type") != "record" or not isinstance(schema.get("fields"), list):
            raise SchemaError(
                f"Declaration: the schema {schema.get('name', 'without a name')} is no Avro record",
                hint='use {"type": "record", "name": "shop.Order", "fields": […]}',
            )
        name = parse_type(schema).name
        if schemas.setdefault(name, copy.deepcopy(schema)) != schema:
            raise SchemaError(f"two different schemas are named {name}", hint="rename or remove one")
    return schemas


def check_topic(topic: Topic, schema: RecordSchema) -> None:
    """Check the fields that a topic and its external source name.

    Raises:
        PipelineError, SchemaError: one is missing, or has the wrong type.
    """
    where = f"topic {topic.name}"
    _check_time(schema, topic.event_time, where)
    if topic.key is not None:
        _check_kind(schema, topic.key, ("text", "integer"), where, "a record key is a string or an integer")
    for name in (*topic.identity_scope, *topic.identity_choices):
        _check_kind(schema, name, _SCALARS, where, "identity fields are single values")
    if topic.source:
        _check_source(f"the source of {where}", topic.source, schema)


def _check_source(where: str, source: External, schema: RecordSchema) -> None:
    for name in (*source.fields, *source.constants):
        field_type(schema, name, where)
    if source.values is not None:
        hint = f"values= needs an event with the string {METRIC} and the double {VALUE}, and units= the string {UNIT}"
        _check_kind(schema, METRIC, ("text",), where, hint)
        _check_kind(schema, VALUE, ("number",), where, hint)
        if source.units:
            _check_kind(schema, UNIT, ("text",), where, hint)


def _check_time(schema: RecordSchema, name: str, where: str) -> None:
    avro_type = field_type(schema, name, where)
    _check_kind(schema, name, ("time", "integer"), where, "the event time is a timestamp-millis")
    is_other_unit = field_kind(avro_type) == "time" and not avro_type["logicalType"].endswith("timestamp-millis")
    if is_other_unit or times_per_second(schema).get(name, ((), 1_000))[1] != 1_000:
        raise SchemaError(
            f"{where}: field {name} is not in milliseconds",
            hint="declare timestamp-millis; records that were written with another unit are converted",
        )


def _check_kind(schema: RecordSchema, name: str, kinds: tuple[FieldKind, ...], where: str, hint: str) -> None:
    kind = field_kind(field_type(schema, name, where))
    if kind not in kinds:
        raise SchemaError(f"{where}: field {name} is {_ARTICLES[kind]}", hint=hint)
