"""Warns if plain CQL will not return a view's rows in the order of its ``ORDER BY``, and suggests options that make it do so.

… GROUP BY link ORDER BY uses DESC LIMIT 10      key = '', order = 'uses DESC'
… GROUP BY shop, day ORDER BY shop, day          order = 'day', because the key is shop

Cassandra only sorts within a partition. The view's option ``key`` chooses the partition key, and ``order`` the clustering
columns. A "global top" is a top N of all rows, such as a ``LIMIT``.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile

from fluvial.base.formats.quoting import quote_name, quote_text
from fluvial.base.query.views.hints import SortKey, to_sort_keys
from fluvial.base.results.layout import can_be_ordered
from fluvial.stream_apps.plan.views.declared_layout import MAX_ORDER_COLUMNS
from fluvial.stream_apps.plan.views.display_order import find_order_by
from fluvial.stream_apps.plan.views.nodes import is_time
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import parse_query
from fluvial.stream_apps.plan.views.top_rows import find_top


def describe_unstored_order(view: PlannedView) -> Iterator[str]:
    """Yield a warning with advice if the table has another order than the query. It continues "view NAME …"."""
    view = view.outline
    if view.declared.order or view.declared.alert:
        return
    sort_items = find_order_by(parse_query(view.declared.select), list(view.output_by_name))
    if not sort_items or _only_chooses_rows(view):
        return
    key = _choose_key(view, sort_items)
    order_by_column: dict[str, SortKey] = {}
    for item in sort_items:
        order_by_column.setdefault(item.column, item)
    order = [item for item in order_by_column.values() if item.column not in key][:MAX_ORDER_COLUMNS]
    if order and not _identifies_row(view, key) and not _is_stored(view, key, order):
        yield f"has an ORDER BY that plain CQL will not return; {_advise(view, key, order)}"


def _only_chooses_rows(view: PlannedView) -> bool:
    """Return whether the order belongs to ``DISTINCT ON`` or ``LIMIT 1``."""
    top = find_top(view.nodes[-1])
    if top is not None and not top.accesses[0].scope:
        return top.top_rows == 1
    return any(modifier.get("distinct_on_targets") for modifier in parse_query(view.declared.select)["modifiers"])


def _is_global_top(view: PlannedView) -> bool:
    top = find_top(view.nodes[-1])
    return top is not None and not top.accesses[0].scope


def _identifies_row(view: PlannedView, names: Sequence[str]) -> bool:
    return view.nodes[-1].traits.is_unique_by(view.output_by_name[name] for name in names)


def _choose_key(view: PlannedView, order: Sequence[SortKey]) -> tuple[str, ...]:
    """Return the columns within which the order should hold: Cassandra does not sort across partitions."""
    if view.declared.key is not None:
        return view.key
    if _is_global_top(view):
        return ()
    if not _identifies_row(view, view.key):
        return view.key
    leading_names = tuple(dict.fromkeys(takewhile(view.key.__contains__, (item.column for item in order))))
    return leading_names[:-1] if _identifies_row(view, leading_names) else leading_names


def _is_stored(view: PlannedView, key: tuple[str, ...], order: list[SortKey]) -> bool:
    """Return whether the view's table already has a key, and an order within each partition."""
    layout = view.layout
    has_unwanted_bucket = _is_global_top(view) and layout.bucket and not view.declared.bucket
    if key != view.key or layout.shards > 1 or has_unwanted_bucket:
        return False
    clustered = [item for item in order if item.column != layout.bucket_column]
    return list(to_sort_keys(layout.sort_order))[: len(clustered)] == clustered


def _advise(view: PlannedView, key: tuple[str, ...], order: Sequence[SortKey]) -> str:
    """Return the options that give a table a key and an order, or what to select first if Cassandra cannot sort so."""
    types = dict(view.layout.columns)
    for item in order:
        if item.has_nulls_first:
            return f"Cassandra keeps nulls last, so select {item.column} IS NULL as a column, and use the option order"
        if not can_be_ordered(types[item.column]):
            return (
                f"Cassandra cannot sort {types[item.column]}, so select a number or text with the order of {item.column}, "
                "and name that in the option order"
            )
    options = {}
    if key != view.key:
        options["key"] = ", ".join(key)
    options["order"] = ", ".join(map(_format_item, order))
    # The first time of an order would become the one by which rows are selected and expire.
    first_time = next((item.column for item in order if is_time(types[item.column])), view.time)
    if view.time and first_time != view.time and not view.declared.time:
        options["time"] = view.time
    advice = f"add WITH ({', '.join(f'{name} = {quote_text(value)}' for name, value in options.items())})"
    if key:
        return f"{advice}, which sorts the rows of each {', '.join(key)}"
    return advice if _is_global_top(view) else f"{advice}, and a LIMIT unless the rows are few"


def _format_item(item: SortKey) -> str:
    name = item.column if item.column.isidentifier() else quote_name(item.column)
    return f"{name} DESC" if item.is_descending else name
