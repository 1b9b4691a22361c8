"""Decides in which order a query of a view returns its rows, and how much of that order Cassandra provides. No I/O.

    the query names no order     the view's own order; without one, its time
    newest or oldest first       the time, and among equal times the view's own order

Cassandra returns the rows of a key in groups, such as all rows of one millisecond or one bucket. If the groups arrive in the
wanted order, only each group must be sorted, and a query with a limit stops early. Otherwise all rows of a key are one group.

A view's "hints" name its time column and its own order. A "scan" reads all partitions, in the order of their tokens.
"""

from dataclasses import dataclass
from typing import Literal

from fluvial.base.query.plan import Query
from fluvial.base.query.views.hints import ReadingHints, SortKey
from fluvial.base.results.layout import EXACT, PARTITION, ROW_ID, ViewLayout

# Different values often share a cell of these types, so the next clustering column does not continue their order.
_COARSE_TYPES = ("timestamp", "boolean")
# Cassandra sorts these by their version first.
_UNORDERED_TYPES = ("uuid",)


@dataclass(frozen=True, slots=True)
class Sort:
    """How the rows of each key are sorted.

    Attributes:
        keys: the columns and directions to sort by.
        group: what the rows of a group have in common, besides the key: the cell of their ``time``, their ``bucket``, their
            ``token`` in a scan of the table, or the ``cells`` of some clustering columns.
        cells: the clustering columns that a group has in common; there may be none.
        is_reversed: whether partitions are read against their clustering order.
    """

    keys: tuple[SortKey, ...]
    group: Literal["time", "bucket", "token", "cells"] = "cells"
    cells: tuple[SortKey, ...] = ()
    is_reversed: bool = False

    @property
    def follows_time(self) -> bool:
        """Whether groups arrive in the order of the time, which is the first of the ``keys``."""
        return self.group in ("time", "bucket")

    @property
    def has_groups(self) -> bool:
        """Whether the first rows can be returned before all are read."""
        return self.group != "cells" or bool(self.cells)


def scans_table(layout: ViewLayout, query: Query) -> bool:
    """Return whether a query reads all partitions, in the order of their tokens."""
    return not query.keys[0] and bool(layout.key or (layout.shards > 1 and not layout.bucket))


def choose_sort(layout: ViewLayout, hints: ReadingHints, query: Query) -> Sort | None:
    """Return how a query sorts; None if Cassandra's order, or its reverse, is the result."""
    is_scan = scans_table(layout, query)
    # The columns of a named key are constant.
    order = [key for key in hints.order if is_scan or key.column not in layout.key]
    # A ranking in a table with buckets is usually one for each time, such as the top three of each day.
    follows_view = query.prefers_view_order and order and not (hints.is_ranking and layout.bucket)
    if hints.time and not follows_view:
        is_newest = query.order == "newest"
        ties = [key for key in order if key.column != hints.time]
        order = [SortKey(hints.time, is_descending=is_newest, has_nulls_first=not is_newest), *ties]
    if not order:
        return None
    if is_scan:
        is_key_by_key = query.prefers_view_order and layout.key and not hints.order
        return Sort(tuple(order), "token" if is_key_by_key else "cells")
    is_by_time_only = layout.clustering_order == ((hints.time, "desc"), (PARTITION, "asc"), (ROW_ID, "asc"))
    if is_by_time_only and not follows_view and len(order) == 1:
        return None
    return _sort_partitions(layout, tuple(order))


def list_position_columns(layout: ViewLayout, sort: Sort, time: str) -> list[str]:
    """Return the columns whose cells decide where a row is in a sorted query."""
    needed = {*layout.partition_key, *layout.clustering, *(key.column for key in sort.keys), time, EXACT}
    return [name for name in layout.cql_types if name in needed]


def _sort_partitions(layout: ViewLayout, order: tuple[SortKey, ...]) -> Sort:
    first_column, first_direction = layout.clustering_order[0]
    is_reversed = order[0].is_descending != (first_direction == "desc")
    if order[0].column == layout.time == first_column:
        return Sort(order, "time", is_reversed=is_reversed)
    if layout.bucket:
        return Sort(order, "bucket" if order[0].column == layout.time else "cells")
    cells = []
    for key, (name, direction) in zip(order, layout.clustering_order, strict=False):
        # A table has its nulls last.
        stored = SortKey(name, (direction == "desc") != is_reversed, has_nulls_first=is_reversed)
        if key != stored or layout.cql_types[name] in _UNORDERED_TYPES:
            break
        cells.append(key)
        if layout.cql_types[name] in _COARSE_TYPES:
            break
    return Sort(order, "cells", tuple(cells), is_reversed and bool(cells))
