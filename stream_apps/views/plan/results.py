"""Derives the layout of a view's table, and the schema of its result topic.

    SELECT meter, date_trunc('hour', event_time) AS hour, … GROUP BY ALL     → ((meter, month), hour, …)
    SELECT country, count(*) FROM orders GROUP BY ALL                        → ((country), …)
    SELECT amount FROM orders                                                → ((fluvial_shard), …)

Deployments have stored these layouts, so the choices must not change.
"""

import re
from typing import TYPE_CHECKING, Any, Literal

from fluvial.errors import PipelineError
from fluvial.stream_apps.views.plan.nodes import Map
from fluvial.stream_apps.views.results.layout import EXACT, RESERVED_PREFIX, VERSION_FIELDS, ViewLayout

if TYPE_CHECKING:
    from fluvial.stream_apps.views.plan.planned import PlannedView

# Readers ask for each shard of a time bucket, but scan a table without buckets.
SHARDS_PER_BUCKET = 16
SHARDS_PER_TABLE = 4096
# So many parts of the greatest length fit into a partition key.
MAX_KEY_COLUMNS = 60

_HOURS_OR_LONGER = re.compile(r"(date_trunc|time_bucket)\([^,]*(hour|day|week|month|quarter|year)", re.IGNORECASE)
# All other cells are strings, which the sink parses.
_AVRO_TYPES: dict[str, Any] = {
    **dict.fromkeys(("tinyint", "smallint", "int"), "int"),
    **{name: name for name in ("boolean", "float", "double")},
    "bigint": "long",
    "blob": "bytes",
    "date": {"type": "int", "logicalType": "date"},
    "timestamp": {"type": "long", "logicalType": "timestamp-millis"},
}


def derive_layout(view: "PlannedView") -> ViewLayout:
    """Return the layout of a view.

    Raises:
        PipelineError: a column has a reserved name.
    """
    for column in view.columns:
        if column.name.lower().startswith(RESERVED_PREFIX):
            raise PipelineError(
                f"{view.declared.location}: view {view.name} has a column {column.name}, but names that begin with "
                f"{RESERVED_PREFIX} are reserved",
                hint="give it another name with AS",
            )
    columns = tuple((column.name, column.type) for column in view.columns)
    key = view.key[:MAX_KEY_COLUMNS]
    if view.time is None:
        return ViewLayout(view.name, columns, key, None, None, 0 if key else SHARDS_PER_TABLE)
    outputs = dict(zip(dict(columns), view.outputs, strict=True))
    traits = view.nodes[-1].traits
    has_one_row_per_time = traits.is_unique and set(traits.key) <= {outputs[name] for name in (*key, view.time)}
    is_monthly = has_one_row_per_time and _is_coarse(view, outputs[view.time])
    bucket: Literal["day", "month"] = "month" if is_monthly else "day"
    return ViewLayout(
        view.name, columns, key, view.time, bucket, 0 if key or has_one_row_per_time else SHARDS_PER_BUCKET
    )


def _is_coarse(view: "PlannedView", column: str) -> bool:
    """Return whether the times in a column of the nodes are known to be at least an hour apart."""
    expressions = (node.computed.get(column, "") for node in view.nodes if isinstance(node, Map))
    return view.types[column] == "DATE" or any(map(_HOURS_OR_LONGER.match, expressions))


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
