"""A producer that renames a field lists the former name as an alias. Avro's own rules only use the aliases of readers."""

from collections.abc import Collection, Mapping
from typing import Any

from fluvial.base.formats.avro.sql_types import SQL_TABLE


def list_field_names(schema: Mapping[str, Any]) -> frozenset[str]:
    """Return the names and aliases of the fields of a record."""
    return frozenset(name for field in schema["fields"] for name in (field["name"], *field.get("aliases", ())))


def apply_writer_aliases(schema: Any, read_names: Collection[str]) -> Any:
    """Return a writer's schema in which the fields that nobody reads have those of their aliases that somebody does.

    The schema of a table stays as it is: what its earlier names mean follows from the edits of the table.
    """
    if isinstance(schema, list):
        return [apply_writer_aliases(member, read_names) for member in schema]
    if not isinstance(schema, dict) or SQL_TABLE in schema:
        return schema
    parts = {key: apply_writer_aliases(schema[key], read_names) for key in ("type", "items", "values") if key in schema}
    if isinstance(schema.get("fields"), list):
        parts["fields"] = _rename_fields(apply_writer_aliases(schema["fields"], read_names), read_names)
    return schema | parts


def _rename_fields(fields: list[Any], read_names: Collection[str]) -> list[Any]:
    if not all(isinstance(field, dict) and isinstance(field.get("name"), str) for field in fields):
        return fields  # the parser refuses it
    used_names = {field["name"] for field in fields}
    renamed = []
    for field in fields:
        aliases = field.get("aliases") if field["name"] not in read_names else None
        free_names = [one for one in aliases if isinstance(one, str)] if isinstance(aliases, list) else []
        name = next((one for one in free_names if one in read_names and one not in used_names), None)
        if name is not None:
            used_names.add(name)
        renamed.append(field if name is None else field | {"name": name, "aliases": []})
    return renamed
