"""Decides whether a view can run while its events expire, and which values of ``on_expiry`` a refusal offers."""

from collections.abc import Callable
from typing import NoReturn

from fluvial.declare.durations import format_duration
from fluvial.stream_apps.views.declare.definitions import OnExpiry, View
from fluvial.stream_apps.views.plan.compact.choice import find_need, find_suitable_plan
from fluvial.stream_apps.views.plan.expiry.kept_events import list_kept_columns
from fluvial.stream_apps.views.plan.nodes import ClockFilter, Recompute
from fluvial.stream_apps.views.plan.planned import PlannedView

# Plans the same view with another option.
Replan = Callable[[OnExpiry], PlannedView]

_REASONS = {
    "join": "its join{by} can match them with rows that arrive or change later",
    "subquery": "its subquery{by} can match them with rows that arrive or change later",
    "ranking": "a new row can change the rank{by} of any older one",
    "window": "its window function{by} reads rows of any age",
    "session": "its sessions{by} are computed from single events of any age",
    "top": "an event of any age can move up into its first rows{by}",
    "except": "its EXCEPT compares events of any age",
    "intersect": "its INTERSECT compares events of any age",
    "whole query": "each change computes its whole query again",
}
_AGGREGATE_REASON = "its aggregates{by} are computed from single events of any age"
_CLOCK_REASON = "its comparison with the current time lets older events pass"


def choose_plan(view: PlannedView, replan: Replan) -> PlannedView:
    """Return the plan with which a view runs over tables with a retention.

    Raises:
        PipelineError: it needs expired events, and its option does not provide them.
    """
    suitable = find_suitable_plan(view)
    if suitable is None:
        part, node = next((part, node) for part in reversed(view.compact.parts) if (node := find_need(part)))
        _refuse(part, node, replan)
    return suitable


def _refuse(view: PlannedView, node: Recompute, replan: Replan) -> NoReturn:
    expiring = [table for table in view.tables.values() if table.retention_ms]
    tables = " and ".join(f"{table.name} ({format_duration(table.retention_ms)})" for table in expiring)
    problem = f"view {view.name} needs events beyond the retention of {tables}: {_describe_need(view, node)}"
    view.declared.location.refuse(problem, _offer_keep(view.declared, replan("keep")))


def _describe_need(view: PlannedView, node: Recompute) -> str:
    if isinstance(node, ClockFilter):
        return _CLOCK_REASON
    columns = [view.describe_column(column) for column in dict.fromkeys(node.accesses[0].scope)]
    return _REASONS.get(node.kind, _AGGREGATE_REASON).format(by=f" by {', '.join(columns)}" if columns else "")


def _offer_keep(declared: View, keeping: PlannedView) -> str:
    kept = [
        f"{', '.join(columns) or 'the ids'} of all {table}"
        for table, columns in list_kept_columns(keeping).items()
        if keeping.tables[table].retention_ms
    ]
    return f"{_print_edit(declared, 'keep')} to stay exact, and store {' and '.join(kept) or 'its input'} for ever"


def _print_edit(view: View, value: OnExpiry) -> str:
    if view.on_expiry:
        return f"write on_expiry = '{value}'"
    if view.key is not None or view.has_layout_options or view.retention_ms or view.alert or view.renames:
        return f"add on_expiry = '{value}' to its options"
    return f"add WITH (on_expiry = '{value}') after its name"
