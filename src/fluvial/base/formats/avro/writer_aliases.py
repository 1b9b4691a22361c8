"""Adjusts the field names of a writer's schema, so that the decoder matches renamed fields correctly.

A producer that renames a field lists the old name as an alias. Avro's own rules only use the aliases of readers, so
`apply_writer_aliases` renames such a field back. `hide_dropped_fields` handles a column that has taken the name of a dropped one.
"""

from collections.abc import Collection, Mapping
from typing import Any

from fluvial.base.formats.avro.sql_types import SQL_TABLE

# No column begins with two underscores.
_DROPPED_PREFIX = "__dropped_"


def list_field_names(schema: Mapping[str, Any]) -> frozenset[str]:
    """Return the names and aliases of the fields of a record."""
    return frozenset(name for field in schema["fields"] for name in (field["name"], *field.get("aliases", ())))


def apply_writer_aliases(schema: Any, read_names: Collection[str]) -> Any:
    """Return a writer's schema in which each field that is not in ``read_names`` is renamed to an alias that is.

    That includes the schemas of a table: after the undo of a rename, producers still write the later name.
    """
    if isinstance(schema, list):
        return [apply_writer_aliases(member, read_names) for member in schema]
    if not isinstance(schema, dict):
        return schema
    parts = {key: apply_writer_aliases(schema[key], read_names) for key in ("type", "items", "values") if key in schema}
    if isinstance(schema.get("fields"), list):
        parts["fields"] = _rename_fields(apply_writer_aliases(schema["fields"], read_names), read_names)
    return schema | parts


def hide_dropped_fields(writer: Any, reader: Mapping[str, Any]) -> Any:
    """Return an older schema of a table, in which dropped columns are hidden if renamed columns have taken their names.

    If the writer's schema has several names of one present column, it is older than that rename. The column is then the field
    with the oldest name. The other fields get a prefix, so that the reader skips them.
    """
    if not isinstance(writer, dict) or SQL_TABLE not in writer:
        return writer
    written_names = {field["name"] for field in writer["fields"]}
    dropped_names = set[str]()
    for field in reader["fields"]:
        names = [name for name in (field["name"], *field.get("aliases", ())) if name in written_names]
        dropped_names.update(names[:-1])
    fields = [
        field | {"name": _DROPPED_PREFIX + field["name"]} if field["name"] in dropped_names else field
        for field in writer["fields"]
    ]
    return writer | {"fields": fields}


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
