"""The layout of the Cassandra table of a view that has no options for it. `declared_layout` handles these options.

    SELECT meter, date_trunc('hour', event_time) AS hour, … GROUP BY ALL     → ((meter, month), hour, …)
    SELECT country, count(*) FROM orders GROUP BY ALL                        → ((country), …)
    SELECT amount FROM orders                                                → ((fluvial_shard), …)

The primary keys are on the right. The view's key becomes the partition key. A view with a time also gets a bucket there, which is
the day or the month. Without a key, a shard number spreads the rows over partitions. Deployments have stored these layouts, so
the choices must not change.
"""

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal

from fluvial.base.results.layout import RESERVED_PREFIX, ViewLayout
from fluvial.stream_apps.plan.views.nodes import Map, Node

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.planned import PlannedView

# Readers ask for each shard of a time bucket, but scan a table without buckets.
SHARDS_PER_BUCKET = 16
SHARDS_PER_TABLE = 4096
# This many columns of the maximum length fit into a partition key.
MAX_KEY_COLUMNS = 60
_HOURS_OR_LONGER = re.compile(r"(date_trunc|time_bucket)\([^,]*(hour|day|week|month|quarter|year)", re.IGNORECASE)


def derive_layout(view: "PlannedView") -> ViewLayout:
    """Return the layout that a view declares, or else the one that follows from its outline.

    Raises:
        PipelineError: a column has a reserved name.
    """
    for column in view.columns:
        if column.name.lower().startswith(RESERVED_PREFIX):
            view.declared.location.refuse(
                f"view {view.name} has a column {column.name}, but names that begin with "
                f"{RESERVED_PREFIX} are reserved",
                "give it another name with AS",
            )
    if view.declared_layout:
        return view.declared_layout
    columns = tuple((column.name, column.type) for column in view.columns)
    key = view.key[:MAX_KEY_COLUMNS]
    if view.time is None:
        return ViewLayout(view.name, columns, key, None, None, 0 if key else SHARDS_PER_TABLE)
    outputs = view.output_by_name
    has_one_row_per_time = view.outline_nodes[-1].traits.is_unique_by(outputs[name] for name in (*key, view.time))
    is_monthly = has_one_row_per_time and is_coarse(view.outline_nodes, view.types, outputs[view.time])
    bucket: Literal["day", "month"] = "month" if is_monthly else "day"
    shards = 0 if key or has_one_row_per_time else SHARDS_PER_BUCKET
    return ViewLayout(view.name, columns, key, view.time, bucket, shards, view.declared.retention_ms)


def is_coarse(nodes: Sequence[Node], types: Mapping[str, str], column: str) -> bool:
    """Return whether the times in a column of the nodes are known to be at least an hour apart."""
    expressions = (node.computed.get(column, "") for node in nodes if isinstance(node, Map))
    return types[column] == "DATE" or any(map(_HOURS_OR_LONGER.match, expressions))
