"""Avro schemas that declarations contain, instead of files."""

import copy
from collections.abc import Sequence
from typing import Any

from fluvial.base.formats.avro.schema import parse_type
from fluvial.errors import SchemaError
from fluvial.stream_apps.declare.declaration import Declaration


def declared_schemas(declarations: Sequence[Declaration]) -> dict[str, dict[str, Any]]:
    """Return copies of the ``schemas`` of all declarations by their full names.

    Raises:
        SchemaError: one is invalid or no record, or two different ones have the same name.
    """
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
