"""Derives the hints that tell readers how to present the rows of a view. They are stored in the comment of its table.

The hints name the view's time column, the order of its rows, the regular step between its times, and its time zone.
"""

from collections.abc import Iterator, Sequence

from fluvial.base.query.views.hints import ReadingHints, SortKey, list_times, to_sort_keys
from fluvial.stream_apps.plan.views.declared_layout import resolve_order
from fluvial.stream_apps.plan.views.display_order import find_order_by, find_ranking, find_unselected_order
from fluvial.stream_apps.plan.views.nodes import Recompute, Scan
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.syntax import parse_query
from fluvial.stream_apps.plan.views.time_grid import find_time_grid


def derive_hints(view: PlannedView) -> ReadingHints:
    """Return the time, the order, the step and the zone of a view. Its option ``order`` counts before its query."""
    view = view.outline
    query = parse_query(view.declared.select)
    columns = [column.name for column in view.columns]
    declared_order = resolve_order(view.declared, dict(view.layout.columns))
    order = to_sort_keys(declared_order) or find_order_by(query, columns)
    ranking = [] if order or _keeps_only_first_rank(view) else find_ranking(query, columns)
    time = view.layout.time or _find_time(view, order or ranking)
    step = find_time_grid(view, time) if time else None
    return ReadingHints(time, tuple(order or ranking), bool(ranking), step, view.declared.zone)


def describe_lost_order(view: PlannedView) -> Iterator[str]:
    """Yield a warning if readers cannot return the rows in the order of the query. It continues "view NAME …"."""
    columns = [column.name for column in view.columns]
    if not view.declared.order and (position := find_unselected_order(parse_query(view.declared.select), columns)):
        yield (
            f"does not select expression {position} of its ORDER BY, so readers cannot sort by that or any later one; "
            "select it, unless the order only chooses the rows"
        )


def _keeps_only_first_rank(view: PlannedView) -> bool:
    """Return whether all rankings keep only rank 1, and so only choose a row or remove repetitions.

    Nobody expects the rows in the order of such a ranking, and sorting would cost reads.
    """
    return {node.rank_limit for node in view.nodes if isinstance(node, Recompute) and node.rank_limit} == {1}


def _find_time(view: PlannedView, order: Sequence[SortKey]) -> str | None:
    """Return the only time of a view. Of several: that of its order, the start of its windows, or the time of its events."""
    times = list_times(view.layout)
    event_columns = {
        column
        for node in view.nodes
        if isinstance(node, Scan)
        for column, field in node.fields.items()
        if field == view.tables[node.table].time
    }
    choices = (
        times,
        [key.column for key in order if key.column in times][:1],
        [name for name in times if name == "window_start"],
        [name for name in times if view.output_by_name[name] in event_columns],
    )
    return next((names[0] for names in choices if len(names) == 1), None)
