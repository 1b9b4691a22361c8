"""Derives the schema of a view's result topic.

The topic has a record for each changed row, with its version and the cells that the sink writes to the view's Cassandra table.
"""

from typing import Any

from fluvial.base.results.layout import EXACT, VERSION_FIELDS, ViewLayout

# The Avro type for each CQL type. Cells of other types, except lists, are strings that the sink parses.
_AVRO_TYPES: dict[str, Any] = {
    **dict.fromkeys(("tinyint", "smallint", "int"), "int"),
    **{name: name for name in ("boolean", "float", "double")},
    "bigint": "long",
    "blob": "bytes",
    "date": {"type": "int", "logicalType": "date"},
    "timestamp": {"type": "long", "logicalType": "timestamp-millis"},
}


def view_schema(layout: ViewLayout) -> dict[str, Any]:
    """Return the Avro schema of the result topic: a field for each column of the table, and the version."""
    fields: list[dict[str, Any]] = []
    for name, cql_type in layout.cql_types.items():
        field = {"name": layout.fields[name], "type": _AVRO_TYPES.get(cql_type, "string")}
        if cql_type.startswith("frozen<list"):
            field |= {"type": {"type": "array", "items": "double" if "double" in cql_type else "string"}, "default": []}
        elif name not in (*layout.partition_key, *layout.clustering, EXACT):
            field |= {"type": ["null", field["type"]], "default": None}
        fields.append(field)
    fields += [{"name": name, "type": _AVRO_TYPES[cql_type]} for name, cql_type in VERSION_FIELDS.items()]
    return {
        "type": "record",
        "name": layout.name,
        "namespace": "fluvial.views",
        "doc": layout.comment,
        "fields": fields,
    }
