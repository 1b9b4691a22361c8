"""Looks up fields in Avro record schemas, and classifies their types, to check the declarations that refer to them."""

from collections.abc import Mapping
from typing import Any, Literal

from fluvial.base.formats.avro.sql_types import SQL_TYPE, parse_sql_type
from fluvial.errors import SchemaError

RecordSchema = Mapping[str, Any]
FieldKind = Literal["text", "integer", "number", "boolean", "time", "list", "other"]
_KINDS: Mapping[str, FieldKind] = {
    **dict.fromkeys(("string", "bytes", "enum", "fixed"), "text"),
    **dict.fromkeys(("int", "long"), "integer"),
    **dict.fromkeys(("float", "double"), "number"),
    "boolean": "boolean",
    "array": "list",
}


def field_type(schema: RecordSchema, name: str, where: str) -> Any:
    """Return the Avro type of a field. A named type that an earlier field has defined is written out.

    Raises:
        SchemaError: there is no such field, or only views can read it. ``where`` says who needs it.
    """
    avro_type = without_null(copy_field(schema, name, where)["type"])
    if isinstance(avro_type, str) and avro_type not in _KINDS:
        for other in schema["fields"]:
            defined = without_null(other["type"])
            if (
                isinstance(defined, Mapping)
                and defined.get("name", "").rpartition(".")[2] == avro_type.rpartition(".")[2]
            ):
                return defined
    return avro_type


def field_kind(avro_type: Any) -> FieldKind:
    """Return the broad kind of an Avro type's values, such as text, number or time."""
    avro_type = without_null(avro_type)
    if isinstance(avro_type, list):
        return "number" if all(field_kind(branch) in ("integer", "number") for branch in avro_type) else "other"
    if not isinstance(avro_type, Mapping):
        return _KINDS.get(avro_type, "other")
    kind = field_kind(avro_type["type"])
    if avro_type.get("logicalType") == "decimal":
        return "number"
    return "time" if kind == "integer" and "logicalType" in avro_type else kind


def without_null(avro_type: Any) -> Any:
    """Return the other type of a nullable type, and any other as it is."""
    if not isinstance(avro_type, list):
        return avro_type
    branches = [branch for branch in avro_type if branch != "null"]
    return branches[0] if len(branches) == 1 else branches


def _is_readable(field: Mapping[str, Any]) -> bool:
    """Return false for a SQL table's decimals and nested values: they are decoded as bytes, which only views interpret."""
    if SQL_TYPE not in field:
        return True
    sql_type = parse_sql_type(field[SQL_TYPE])
    return not (sql_type.is_decimal or sql_type.members)


def copy_field(schema: RecordSchema, name: str, where: str) -> dict[str, Any]:
    """Return the name, type and default of a field. Raises the same errors as `field_type`."""
    for field in schema["fields"]:
        if field["name"] == name:
            if not _is_readable(field):
                raise SchemaError(
                    f"{where}: only views can read the column {name} of type {field[SQL_TYPE]}", hint="use a view"
                )
            return {part: value for part, value in field.items() if part in {"name", "type", "default"}}
    names = ", ".join(field["name"] for field in schema["fields"] if "__" not in field["name"])
    raise SchemaError(
        f"{where}: no field {name} in {schema['name']}",
        hint=f"correct the declaration or the schema, which has {names}",
    )
