"""Warns about views whose Cassandra partitions would fill up with rows or tombstones.

The warnings follow from the outline and the table's layout. A "moving" column is one whose value ordinary events change, like a
count. As a clustering column, it leaves a tombstone with each change.
"""

from collections.abc import Iterator

from fluvial.base.formats.durations import HOUR_MS
from fluvial.stream_apps.plan.views.default_layout import is_coarse
from fluvial.stream_apps.plan.views.growth import estimate_growth
from fluvial.stream_apps.plan.views.id_columns import id_columns_of_view
from fluvial.stream_apps.plan.views.nodes import ClockFilter, Fold, Map, Recompute, columns_in, is_time
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import arguments_of, function_of, parse_query
from fluvial.stream_apps.plan.views.top_rows import find_top, is_rank_of

_AGGREGATES = ("aggregate", "merge", "merge panes", "total")


def describe_partition_risks(view: PlannedView) -> Iterator[str]:
    """Yield a warning with a remedy for each problem of the view's table. Each continues "view NAME …"."""
    partitions = _Partitions(view.outline)
    key = ", ".join(view.layout.key)
    top_n = f"QUALIFY row_number() OVER (PARTITION BY {key} ORDER BY …) <= 100" if key else "ORDER BY … LIMIT 100"
    if partitions.is_unbounded():
        rows = f"all rows with the same {key}" if key else "all rows"
        yield (
            f"keeps {rows} in one Cassandra partition, without a bound; unless these stay below about 100,000 cells "
            "(rows times columns), "
            f"{_suggest_bucket(view)}, or keep the first rows with {top_n}"
        )
    if view.declared.order and partitions.has_single_rows():
        yield "has one row in each partition, so its order has no effect; set a key of fewer columns, or key = ''"
    elif view.declared.order and (column := partitions.find_moving_column()):
        yield (
            f"is ordered by {column}, and each change of that leaves a tombstone; plain CQL cannot read across 100,000 "
            f"of them, so keep the first rows with {top_n}, which leaves none, or sort when you read"
        )


def _suggest_bucket(view: PlannedView) -> str:
    if view.time:
        return "set bucket = 'day', 'month' or 'year'"
    times = [column.name for column in view.columns if is_time(column.type)]
    return f"set time = '{times[0]}'" if times else "select a time, add a column to the key"


class _Partitions:
    """What the outline of a view says about the partitions of its table."""

    def __init__(self, view: PlannedView) -> None:
        self._view = view
        self._layout = view.layout
        self._outputs = view.output_by_name
        self._key = {self._outputs[name] for name in self._layout.partition_key if name in self._outputs}
        self._traits = view.nodes[-1].traits
        self._top = find_top(view.nodes[-1])

    def has_single_rows(self) -> bool:
        """Return whether the partition key identifies a row."""
        return bool(self._key) and self._traits.is_unique_by(self._key)

    def is_unbounded(self) -> bool:
        """Return whether a partition keeps growing. The devices of a site, and other things that exist for long, don't count."""
        view = self._view
        layout = self._layout
        has_clock_filter = any(
            isinstance(one, ClockFilter) and not one.flag for part in view.parts for one in part.nodes
        )
        is_limited_in_time = layout.bucket or layout.retention_ms or has_clock_filter
        if layout.shards > 1 or is_limited_in_time or any(is_time(view.types[column]) for column in self._key):
            return False
        if self._grows_slowly() or self._has_id_in_key():
            return False
        growing = estimate_growth(view).growing
        has_row_per_event = layout.time is not None and self._outputs[layout.time] not in self._list_moving_columns()
        return view.nodes[-1] in growing or has_row_per_event or not layout.key

    def _grows_slowly(self) -> bool:
        """Return whether a partition has one row or one top N, in all or for each hour."""
        if self._top is None and not self._traits.is_unique:
            return False
        groups = set(self._traits.key if self._top is None else self._top.accesses[0].scope) - self._key
        nodes = self._view.nodes
        groups -= {node.bucket for node in nodes if isinstance(node, Fold) and node.width_us >= 1000 * HOUR_MS}
        return all(is_coarse(nodes, self._view.types, column) for column in groups)

    def _has_id_in_key(self) -> bool:
        """Return whether the view's key includes the primary key or the id of a table, so that each partition stays small."""
        for table in self._view.tables.values():
            ids = table.primary_key or set(table.identity_columns) - {table.key, table.time}
            if ids and all(set(id_columns_of_view(self._view, name)) & set(self._layout.key) for name in ids):
                return True
        return False

    def find_moving_column(self) -> str | None:
        """Return the first clustering column that ordinary events change."""
        moving = self._list_moving_columns() - self._list_first_times()
        return next((name for name in self._layout.clustering if self._outputs.get(name) in moving), None)

    def _list_first_times(self) -> set[str]:
        """Return the columns like ``min(time)``, which only late events change."""
        items = parse_query(self._view.declared.select).get("select_list", ())
        event_times = {table.time for table in self._view.tables.values()} - {None}
        return {
            self._outputs[item["alias"]]
            for item in items
            if function_of(item) == "min" and item["alias"] in self._outputs and not self._view.has_clock
            if arguments_of(item)[0].get("column_names", [""])[-1] in event_times
        }

    def _list_moving_columns(self) -> set[str]:
        moving: set[str] = set()
        for node in self._view.nodes:
            if isinstance(node, Map):
                moving |= {column for column, text in node.computed.items() if columns_in(text) & moving}
            elif isinstance(node, Recompute) and node.kind in _AGGREGATES:
                moving = (moving | set(node.columns)) - set(node.traits.key)
            elif isinstance(node, Recompute) and node is self._top:
                ranks = {column for column in node.columns if is_rank_of(node, column)}
                moving = (moving | set(node.columns)) - {*node.accesses[0].scope, *ranks}
        return moving
