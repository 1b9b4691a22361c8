"""Draws the outline of a view: the direct translation of its query, which decides its columns, its key and its Cassandra table.

Users query that table with CQL, so it must stay the same when the planner improves. For this reason the outline follows the query
as it is written. It includes the queries of the views that it reads, and keeps the order of joins. It handles no `SpecialCase`,
which is SQL whose direct translation would be wrong, imprecise or slow. The outline never runs. Code that asks what a view means,
such as which columns have the id of a person, also reads the outline instead of the plan.

**An outline must never change.** The tests pin its digest.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import partial

from fluvial.stream_apps.declare.sql.definitions import OnExpiry, SqlTable, View
from fluvial.stream_apps.declare.sql.options import find_column
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.clock_advice import advise_saved_query
from fluvial.stream_apps.plan.views.clock_checks import ClockError, check_clock_is_planned, check_clock_places
from fluvial.stream_apps.plan.views.complexity import naming_reader
from fluvial.stream_apps.plan.views.declared_layout import LayoutChooser, resolve_order
from fluvial.stream_apps.plan.views.names import Relation
from fluvial.stream_apps.plan.views.nodes import Node, Scan, is_time
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.queries import QueryPlanner
from fluvial.stream_apps.plan.views.rules.distinct_counts import split_distinct_counts
from fluvial.stream_apps.plan.views.rules.folds import fold_totals
from fluvial.stream_apps.plan.views.rules.panes import aggregate_panes
from fluvial.stream_apps.plan.views.rules.summaries import summarize
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError
from fluvial.stream_apps.plan.views.top_rows import add_places
from fluvial.stream_apps.plan.views.translation import (
    Translation,
    add_last_nodes,
    add_views,
    find_upstream,
    list_columns,
    start_planner,
    translate_again,
    translate_query,
)
from fluvial.stream_apps.plan.views.traversal import as_tree, count_tree_nodes, list_nodes, rewrite_nodes

MAX_STEPS = 10_000
_CASES_THAT_CHANGE_TYPES = frozenset((SpecialCase.LOSSY_TYPE, SpecialCase.UNTYPED_NULL))


@dataclass(frozen=True)
class PlanRequest:
    """A valid view, the tables and the ``earlier`` views that it can read, and the topic of its rows."""

    view: View
    tables: Sequence[SqlTable]
    earlier: Sequence[View]
    result_topic: str

    def with_option(self, on_expiry: OnExpiry | None) -> "PlanRequest":
        """Return the request for the same view with another value of ``on_expiry``."""
        return replace(self, view=replace(self.view, on_expiry=on_expiry))


@dataclass(frozen=True)
class Outline:
    """A view with the nodes of its outline, the translation from which these came, and the planner that made it."""

    view: PlannedView
    translation: Translation
    planner: QueryPlanner


def draw_outline(request: PlanRequest) -> Outline:
    """Return the outline of a view. Afterwards, the builder of its planner handles all special cases.

    Raises:
        ClockError: the view uses the current time in a way that no plan can follow.
        PlanTooLargeError: it exceeds a limit.
    """
    builder = Builder()
    builder.on_expiry = request.view.on_expiry
    planner = start_planner(builder, request.tables)
    outline = try_outline(planner, request)
    builder.handled_cases = frozenset(SpecialCase)
    may_have_other_types = not builder.met_cases.isdisjoint(_CASES_THAT_CHANGE_TYPES)
    if outline is None or (may_have_other_types and translate_again(planner, outline.view, {}) is None):
        # The direct translation has failed, or its table could not take the correct values.
        outline = build_outline(planner, request)
    if request.view.on_expiry != "keep":
        return outline
    # Adding this option must not replace the table, but the option changes the nodes, from which other time buckets would follow.
    layout = draw_outline(request.with_option(None)).view.layout
    return replace(outline, view=replace(outline.view, layout_without_option=layout))


def try_outline(planner: QueryPlanner, request: PlanRequest) -> Outline | None:
    """Check how a view uses the clock, and return its outline; None if the direct translation fails."""
    upstream = _find_written_upstream(request)
    for other in upstream:
        with naming_reader(request.view, other):
            check_clock_places(other)
    try:
        check_clock_places(request.view)
        return build_outline(planner, request)
    except ClockError as error:
        advice = advise_saved_query(request.view, add_views(planner, upstream, {}))
        raise ClockError.at(error.location, error.problem, advice or error.hint) from None
    except NotDivisibleError:
        return None


def build_outline(planner: QueryPlanner, request: PlanRequest) -> Outline:
    """Translate a view with the present settings of the planner's builder, and derive its table from the result."""
    builder = planner.builder
    view = request.view.former
    upstream = _find_written_upstream(request)
    result = translate_query(planner, view, upstream, {})
    columns = list_columns(builder, result)
    types = {one.name: builder.types[one.column] for one in result.fields}
    order = resolve_order(view, types)
    key, time = _choose_key_and_time(view, result, types, [name for name, _ in order])
    layout = None
    if view.has_layout_options:
        layout = LayoutChooser(view, result, builder.types).choose(columns, key, time, order)
    result, place_columns = add_places(builder, result, layout)
    root, alert_columns = add_last_nodes(builder, result, view, key, time)
    if count_tree_nodes(root) > MAX_STEPS:
        raise PlanTooLargeError(f"its plan has more than {MAX_STEPS:,} steps")
    check_clock_is_planned(view, upstream, list_nodes(root))
    translation = Translation(root, (*result.columns, *alert_columns, *place_columns))
    tables = {table.name: table for table in request.tables}
    nodes = list_nodes(apply_outline_rules(builder, as_tree(root), set(translation.columns), tables))
    upstream_by_name = {other.name: other for other in request.earlier}
    outlined = PlannedView(
        declared=request.view,
        upstream=tuple(upstream_by_name[other.name] for other in upstream),
        tables={node.table: tables[node.table] for node in nodes if isinstance(node, Scan)},
        result_topic=request.result_topic,
        columns=columns,
        key=key,
        time=time,
        nodes=nodes,
        outline_nodes=nodes,
        outputs=tuple(result.columns),
        types=builder.types,
        labels=builder.labels,
        alert_columns=alert_columns,
        place_columns=place_columns,
        declared_layout=layout,
    )
    return Outline(outlined, translation, planner)


def apply_outline_rules(builder: Builder, root: Node, outputs: Set[str], tables: Mapping[str, SqlTable]) -> Node:
    """Remove the columns that ``outputs`` do not need, and apply the few rules that reveal totals and time buckets."""
    root = fold_totals(prune_columns(root, outputs), tables, builder.types)
    for rule in (aggregate_panes, split_distinct_counts, summarize):
        root = rewrite_nodes(root, partial(rule, builder))
    return root


def _find_written_upstream(request: PlanRequest) -> tuple[View, ...]:
    """Return the views that the user's text reads. The expanded query can have copies of them instead."""
    return find_upstream(request.view.former, [other.former for other in request.earlier])


def _choose_key_and_time(
    view: View, result: Relation, types: Mapping[str, str], order: Sequence[str]
) -> tuple[tuple[str, ...], str | None]:
    """Return the columns by which the rows of a view are looked up, and the one that orders them in time."""
    names = {one.column: one.name for one in reversed(result.fields)}
    identifying = [names[column] for column in dict.fromkeys(result.node.traits.key) if column in names]
    times = [name for name in (*order, *identifying) if is_time(types[name])]
    key = tuple(name for name in identifying if name not in (*times, *order)) if view.key is None else view.key
    return key, choose_time(view, types, key, times)


def choose_time(view: View, types: Mapping[str, str], key: Sequence[str], candidates: Sequence[str]) -> str | None:
    """Return the declared column, or else the first candidate outside of the key. ``types`` are those of all columns.

    Raises:
        PipelineError: the declared column cannot be the time, or a view with a retention or a bucket has none.
    """
    if view.time is None:
        time = next((name for name in candidates if name not in key), None)
        if time is None and view.retention_ms:
            problem = f"view {view.name} has no time from which its retention could count"
            view.retention_location.refuse(problem, _suggest_time(types, key))
        if time is None and view.bucket not in (None, "none"):
            problem = f"view {view.name} has no time whose {view.bucket} could be its bucket"
            view.bucket_location.refuse(problem, _suggest_time(types, key))
        return time
    time = find_column(view.time, list(types), view.time_location)
    if not is_time(types[time]):
        problem = f"column {time} is {types[time]}, but a time must be DATE, TIMESTAMP or TIMESTAMPTZ"
        view.time_location.refuse(problem, _suggest_time(types, key))
    if time in key:
        view.time_location.refuse(f"column {time} cannot be both the time and in the key", "remove it from the key")
    return time


def _suggest_time(types: Mapping[str, str], key: Sequence[str]) -> str:
    times = [name for name, sql_type in types.items() if is_time(sql_type)]
    if choices := [f"time = '{name}'" for name in times if name not in key]:
        return f"set {' or '.join(choices)}"
    if times:
        return f"remove {times[0]} from the key, and set time = '{times[0]}'"
    return "select one, such as max(event_time) AS seen, and set time = 'seen'"
