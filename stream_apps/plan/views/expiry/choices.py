"""Decides whether a view can run while its events expire, and which values of ``on_expiry`` a refusal offers.

A plan "suits" a retention if none of its nodes needs expired events. The first node that does is called the "need". If no plan
suits, the view is refused, and the error offers ways out. With ``on_expiry = 'freeze'``, an expired event keeps the matches that
it had in a join. With ``'keep'``, the view stores its events for ever.
"""

from collections.abc import Callable, Iterator, Sequence
from textwrap import shorten

from fluvial.base.formats.durations import format_duration
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import LocatedError, OnExpiry, View
from fluvial.stream_apps.plan.views.expiry.completeness import Completeness
from fluvial.stream_apps.plan.views.expiry.event_times import list_freezable_sides
from fluvial.stream_apps.plan.views.expiry.kept_events import list_kept_columns
from fluvial.stream_apps.plan.views.expiry.lifetimes import SAMPLE_CLOCK_MS, Lifetimes
from fluvial.stream_apps.plan.views.expiry.suitability import find_need, suits_retention
from fluvial.stream_apps.plan.views.nodes import SUMMARIZING_KINDS, ClockFilter, Recompute, Total, is_time
from fluvial.stream_apps.plan.views.planned import Approach, PlannedView
from fluvial.stream_apps.plan.views.view_plans import ViewPlans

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
_EXACT = ("count", "sum")
# Beside another aggregate, these are not the cause.
_MERGED = ("count", "sum(", "avg(", "min(", "max(")
_SERIES_OFFER = "for a counter or a time-weighted value, read from increase(…) or hold(…), which need no option"


def choose_plan(plans: ViewPlans, list_readers: Callable[[], Sequence[str]]) -> PlannedView:
    """Return the quickest plan with which a view can run over tables with a retention.

    A view that is deployed with a plan that needs expired events counts as changed, so adding a retention can rebuild it.
    ``list_readers`` returns the names of the materialized views that read it.

    Raises:
        PipelineError: it needs expired events, and its option does not provide them.
    """
    if (suitable := _find_suitable_plan(plans)) is not None:
        return suitable
    view = plans.plan(Approach(reorders=False, is_compact=True))  # its nodes are closest to the user's words
    freezing = None if view.declared.on_expiry else _find_suitable_plan(plans.with_option("freeze"))
    readers: Sequence[str] = ()
    # Nobody can tell a frozen row from an exact one after Cassandra has removed it. But other views read all rows.
    if freezing is not None and do_rows_expire_first(freezing) and not (readers := list_readers()):
        return freezing
    offers = [] if freezing is None else [_offer_freeze(view.declared)]
    if view.declared.on_expiry and _find_suitable_plan(plans.with_option(None)) is not None:
        offers.append("remove on_expiry: the view needs no option to stay exact")
    offers += _offer_other_queries(*_find_first_need(view))
    raise _build_refusal(view, [*offers, _offer_keep(view.declared, plans.with_option("keep").plan())], readers)


def _find_suitable_plan(plans: ViewPlans) -> PlannedView | None:
    return next(filter(suits_retention, plans.list_candidates()), None)


def _find_first_need(view: PlannedView) -> tuple[PlannedView, Recompute]:
    """Return a node that needs expired events, with the view that has it: this view, or one that it scans."""
    return next((part, node) for part in reversed(view.parts) if (node := find_need(part)))


def _offer_other_queries(view: PlannedView, need: Recompute) -> Iterator[str]:
    """Yield the edits of a query that compares neighbours by hand, the smallest one first."""
    windows = [node for node in view.nodes if isinstance(node, Recompute) and node.kind == "window"]
    has_gaps = any(
        text.startswith((f"lag({node.accesses[0].position})", f"lead({node.accesses[0].position})"))
        for node in windows
        for text in node.select.values()
    )
    if has_gaps and need.kind in SUMMARIZING_KINDS and any(is_time(view.types[one]) for one in need.accesses[0].scope):
        yield "limit the gap between neighbours, as in WHERE later - earlier < INTERVAL 7 DAY"
    if isinstance(need, Total) and need.double_sums and len(_list_calls(need)) == len(need.double_sums):
        yield "cast the whole argument of each such sum to DECIMAL(18, 6), so that the view keeps only a total for each group"
    if any(one.before.rows or one.after.rows for node in windows if not node.lookahead_us for one in node.accesses):
        yield _SERIES_OFFER


def _list_calls(node: Recompute) -> list[str]:
    """Return the aggregates or window functions for which a node stores its input."""
    if isinstance(node, Total):
        partials = (
            one for column, one in node.partials.items() if one.function not in _EXACT or column in node.double_sums
        )
        return [f"{one.function}({one.argument})" for one in partials]
    if node.kind not in ("aggregate", "window"):
        return []
    calls = [text.partition(" OVER ")[0] for text in node.select.values() if "(" in text]
    return [call for call in calls if not call.startswith(_MERGED)] or calls


def describe_unused_option(view: PlannedView) -> Iterator[str]:
    """Yield a notice if a view has ``on_expiry = 'freeze'``, but nothing to freeze."""
    if view.declared.on_expiry == "freeze" and not Lifetimes(view).list_frozen_joins():
        yield (
            f"{view.declared.on_expiry_location}: on_expiry has no effect on view {view.name}, which stays exact: "
            "none of its joins would keep expired events or their totals by time"
        )


def do_rows_expire_first(view: PlannedView) -> bool:
    """Return whether the view's own retention removes each row before any of its events expires."""
    if not view.declared.retention_ms or view.time is None:
        return False
    time = view.output_by_name[view.time]

    def find_first_complete_row(clock_ms: int) -> int | None:
        horizons = {name: clock_ms - table.retention_ms for name, table in view.tables.items() if table.retention_ms}
        return (Completeness(view, horizons, {}, clock_ms).bounds[view.nodes[-1]] or {}).get(time)

    # Take the time of any row, such as the start of a day, and look at the moment when that row leaves Cassandra.
    if (row_time := find_first_complete_row(SAMPLE_CLOCK_MS)) is None:
        return False
    complete_from = find_first_complete_row(row_time // 1000 + view.declared.retention_ms)
    return complete_from is not None and complete_from <= row_time


def _build_refusal(view: PlannedView, offers: Sequence[str], readers: Sequence[str]) -> PipelineError:
    declared = view.declared
    expiring = [table for table in view.tables.values() if table.retention_ms]
    tables = " and ".join(f"{table.name} ({format_duration(table.retention_ms)})" for table in expiring)
    part, node = _find_first_need(view)
    problem = f"view {view.name} needs events beyond the retention of {tables}: {_describe_need(part, node)}"
    if readers:
        problem += f". Its own rows expire in time, but view {readers[0]} reads them for ever"
    if declared.on_expiry:
        problem += f". 'freeze' cannot help, {_explain_unfrozen(part, node)}"
    location = declared.on_expiry_location if declared.on_expiry else declared.location
    return LocatedError.at(location, problem, "; or ".join(offers))


def _describe_need(view: PlannedView, node: Recompute) -> str:
    if isinstance(node, ClockFilter):
        return _CLOCK_REASON
    columns = [view.describe_column(column) for column in dict.fromkeys(node.accesses[0].scope)]
    reason = _REASONS.get(node.kind, _AGGREGATE_REASON).format(by=f" by {', '.join(columns)}" if columns else "")
    calls = dict.fromkeys(shorten(view.describe_column(call), 80, placeholder=" …") for call in _list_calls(node))
    return f"{reason}, for {' and '.join(calls)}" if calls else reason


def _explain_unfrozen(view: PlannedView, node: Recompute) -> str:
    """Return the end of a sentence that says why ``'freeze'`` does not help a node."""
    if node.kind not in ("join", "subquery"):
        return "because it only concerns joins"
    derived = Lifetimes(view).derived
    if any(source in derived and side not in list_freezable_sides(node) for side, source in enumerate(node.inputs)):
        return "because the expired events decide which rows of the other side have no match"
    return "because the rows that it joins do not have the time of their events"


def _offer_freeze(declared: View) -> str:
    return f"{_print_edit(declared, 'freeze')}, so that an expired event keeps the matches that it had when it expired"


def _offer_keep(declared: View, keeping: PlannedView) -> str:
    kept = [
        f"{', '.join(columns) or 'the ids'} of all {table}"
        for table, columns in list_kept_columns(keeping).items()
        if keeping.tables[table].retention_ms
    ]
    return f"{_print_edit(declared, 'keep')}, so that it stays exact and stores {' and '.join(kept) or 'its input'} for ever"


def _print_edit(view: View, value: OnExpiry) -> str:
    if view.on_expiry:
        return f"write on_expiry = '{value}'"
    if view.key is not None or view.has_layout_options or view.retention_ms or view.alert or view.renames:
        return f"add on_expiry = '{value}' to its options"
    return f"add WITH (on_expiry = '{value}') after its name"
