"""Chooses the layout of the Cassandra table of a view that has one of the options ``order``, ``time`` and ``bucket``.

    key = 'device', order = 'seen DESC'               → ((device), seen DESC, …)
    key = 'device', time = 'seen', bucket = 'day'     → ((device, day), seen DESC, …)
    order = 'uses DESC' … LIMIT 10                    → ((fluvial_shard), fluvial_place, …), with one shard

The primary keys are on the right. A shard number takes the place of the partition key if there is none. In a top N, the "placed"
columns are the last columns of the order, which the primary key replaces by the row's rank, ``fluvial_place``, to avoid
tombstones. Deployments store these layouts, so other choices would replace their tables.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fluvial.base.results.layout import Bucket, Order, ViewLayout, can_be_ordered
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, View
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.plan.views.default_layout import MAX_KEY_COLUMNS, SHARDS_PER_TABLE, is_coarse
from fluvial.stream_apps.plan.views.names import Relation
from fluvial.stream_apps.plan.views.top_rows import find_top, is_rank_of
from fluvial.stream_apps.plan.views.traversal import list_nodes
from fluvial.stream_apps.plan.views.truncations import Truncations

# This many texts of the maximum length fit into the clustering columns.
MAX_ORDER_COLUMNS = 15


def resolve_order(view: View, types: Mapping[str, str]) -> Order:
    """Return the declared order, spelled like the columns, whose ``types`` are given.

    Raises:
        PipelineError: a table cannot have that order.
    """
    location = view.order_location
    order = tuple((find_column(name, list(types), location), direction) for name, direction in view.order)
    if len(order) > MAX_ORDER_COLUMNS:
        location.refuse(f"order has more than {MAX_ORDER_COLUMNS} columns", "remove the last ones")
    for name, _ in order:
        if name in (view.key or ()):
            location.refuse(f"column {name} cannot be both in the order and in the key", "remove it from one of them")
        if not can_be_ordered(types[name]):
            hint = "select a number, text or time that has the same order, such as epoch(duration) or enum_code(state)"
            location.refuse(f"column {name} is {types[name]}, by which Cassandra cannot sort", hint)
    return order


class LayoutChooser:
    """Chooses the layout of one view, from the translated ``result`` of its query. ``types`` has the columns' SQL types."""

    def __init__(self, view: View, result: Relation, types: Mapping[str, str]) -> None:
        self._view = view
        self._types = types
        self._nodes = list_nodes(result.node)
        self._truncations = Truncations(self._nodes, types)
        self._top = find_top(result.node)
        self._outputs = {one.name: one.column for one in result.fields}

    def choose(self, columns: Sequence[SqlColumn], key: tuple[str, ...], time: str | None, order: Order) -> ViewLayout:
        """Return the layout.

        Raises:
            PipelineError: a column has the name of the declared bucket, but other values.
        """
        layout = ViewLayout(
            self._view.name,
            tuple((column.name, column.type) for column in columns),
            key[:MAX_KEY_COLUMNS],
            time,
            self._choose_bucket(key, time),
            shards=0,
            retention_ms=self._view.retention_ms,
            has_options=True,
        )
        layout = replace(layout, has_own_bucket=self._has_own_bucket(layout))
        if time is not None and time not in dict(order):
            order = (*order, (time, "desc"))
        layout = replace(layout, order=tuple(item for item in order if item[0] != layout.bucket_column))
        if not layout.partition_key:
            layout = replace(layout, shards=1 if layout.order or self._top else SHARDS_PER_TABLE)
        return replace(layout, placed_columns=self._count_placed_columns(layout))

    def _choose_bucket(self, key: Sequence[str], time: str | None) -> Bucket | None:
        if self._view.bucket is not None:
            return None if self._view.bucket == "none" else self._view.bucket
        # An order holds only within a partition.
        if time is None or self._view.order or self._is_top_within(key):
            return None
        has_one_row_per_time = self._nodes[-1].traits.is_unique_by(self._outputs[name] for name in (*key, time))
        if has_one_row_per_time and self._truncations.is_whole_day(self._outputs[time]):
            return None
        return "month" if has_one_row_per_time and is_coarse(self._nodes, self._types, self._outputs[time]) else "day"

    def _has_own_bucket(self, layout: ViewLayout) -> bool:
        """Return whether the view selects a column that is its bucket, so that the table needs no further one."""
        name = next((name for name in self._outputs if name.lower() == layout.bucket), None)
        if name is None or layout.time is None or layout.bucket is None:
            return False
        is_bucket = self._truncations.is_bucket_of(self._outputs[name], self._outputs[layout.time], layout.bucket)
        if self._view.bucket is None:
            return is_bucket and name not in layout.key
        location = self._view.bucket_location
        if name in layout.key:
            location.refuse(f"column {name} cannot be both the bucket and in the key", "remove one of them")
        if not is_bucket:
            key = ", ".join((*layout.key, name))
            location.refuse(
                f"column {name} has the name of the bucket, but is not known to be the UTC {layout.bucket} of {layout.time}",
                f"to partition by it, write key = '{key}' and bucket = 'none'; otherwise, rename it",
            )
        return True

    def _count_placed_columns(self, layout: ViewLayout) -> int:
        """Return how many of the last columns of the order the rank replaces; 0 unless the view is a top N."""
        names = [name for name, _ in layout.order]
        partition = [name for name in layout.partition_key if name in self._outputs]
        for kept_count in range(len(names)):
            if self._top is not None and self._is_top_within([*partition, *names[:kept_count]]):
                placed = names[kept_count:]
                # Buckets and expiry need the time in the primary key.
                needs_time = layout.time in placed and bool(layout.bucket or layout.retention_ms)
                is_only_rank = len(placed) == 1 and is_rank_of(self._top, self._outputs[placed[0]])
                return 0 if needs_time or is_only_rank else len(placed)
        return 0

    def _is_top_within(self, names: Sequence[str]) -> bool:
        """Return whether the view is a top N, of which at most N rows agree in the columns ``names``."""
        return self._top is not None and set(self._top.accesses[0].scope) <= {self._outputs[name] for name in names}
