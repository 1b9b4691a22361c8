"""Plans a valid view: divides its query into nodes, prunes and rewrites them, and derives the key of its table."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.layout import NULL_TYPE
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.declare.sql.plan_cache import load_or_compute
from fluvial.stream_apps.plan.views.alerts import plan_alert
from fluvial.stream_apps.plan.views.builder import Builder, exchange
from fluvial.stream_apps.plan.views.checked_totals import check_totals
from fluvial.stream_apps.plan.views.clock_advice import advise_saved_query
from fluvial.stream_apps.plan.views.clock_checks import ClockError, check_clock_is_planned, check_clock_places
from fluvial.stream_apps.plan.views.compact.first_matches import limit_filtering_join
from fluvial.stream_apps.plan.views.compact.first_rows import keep_first_events
from fluvial.stream_apps.plan.views.compact.need import have_same_stores, scans_compact_plan, stores_avoidable_events
from fluvial.stream_apps.plan.views.compact.unused_items import drop_unused_items
from fluvial.stream_apps.plan.views.complexity import naming_reader
from fluvial.stream_apps.plan.views.declared_layout import LayoutChooser, resolve_order
from fluvial.stream_apps.plan.views.expiry.kept_events import keep_events, passes_on_single_events
from fluvial.stream_apps.plan.views.faults import PlanFault
from fluvial.stream_apps.plan.views.from_clause import tables_in
from fluvial.stream_apps.plan.views.function_calls import parse_view
from fluvial.stream_apps.plan.views.latest_rows import simplify_existence_test
from fluvial.stream_apps.plan.views.lossy_types import inline_lossy_columns, is_lossy, loses_values
from fluvial.stream_apps.plan.views.names import Field, Relation
from fluvial.stream_apps.plan.views.nodes import ID, SHUFFLE, Scan, ViewScan, is_time
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.planned import PlannedView, Variant
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.queries import QueryPlanner, Readable
from fluvial.stream_apps.plan.views.rules.joined_tops import narrow_tops
from fluvial.stream_apps.plan.views.syntax import (
    PlanTooLargeError,
    Tree,
    has_collation,
    parse_expression,
    parse_query,
    print_query,
    walk,
)
from fluvial.stream_apps.plan.views.time_column import choose_time
from fluvial.stream_apps.plan.views.top_rows import add_places
from fluvial.stream_apps.plan.views.traversal import as_tree, count_tree_nodes, list_nodes, rewrite_nodes
from fluvial.stream_apps.plan.views.versions import (
    add_versions_5_and_6,
    finish_compact_plan,
    plan_version_1,
    plan_version_2,
    plan_version_3,
)
from fluvial.stream_apps.plan.views.view_scans import (
    can_be_scanned,
    is_worth_scanning,
    keeps_types,
    rename_outputs,
    scan_view,
)
from fluvial.stream_apps.plan.views.windows import plan_windows

MAX_STEPS = 10_000


def load_or_plan_view(
    view: View,
    tables: Sequence[SqlTable],
    earlier: Sequence[View],
    result_topic: str,
    materialized: Sequence[PlannedView],
    variant: Variant | None = None,
) -> PlannedView:
    """Like `plan_view`, but from the cache if possible. ``materialized`` must follow from ``earlier`` and ``variant``."""
    plan = partial(plan_view, view, tables, earlier, result_topic, materialized, variant)
    if view.functions:  # planning defines them in DuckDB, and their code is not among the inputs
        return plan()
    inputs = (view, tables, earlier, result_topic, [other.name for other in materialized], variant)
    other_plans = [version for other in materialized for version in (*other.versions, other.compact)]
    # The copy has none of the cached properties.
    return load_or_compute(lambda: replace(plan()), inputs, [view, *tables, *earlier, *other_plans])


def plan_view(
    view: View,
    tables: Sequence[SqlTable],
    earlier: Sequence[View],
    result_topic: str,
    materialized: Sequence[PlannedView] = (),
    variant: Variant | None = None,
) -> PlannedView:
    """Return the plan of a view that can read some tables, and the ``earlier`` views. Of these, some are ``materialized``.

    It only has the ``variant`` if that makes a difference.
    """
    builder = Builder()
    builder.on_expiry = view.on_expiry
    planner = start_planner(builder, tables)
    scannable = [other for other in materialized if view.on_expiry != "keep" or not passes_on_single_events(other)]
    upstream = find_upstream(view.former, [other.former for other in earlier])
    if has_collation([parse_query(other.select) for other in upstream]):
        scannable = []
    plan_first_versions = partial(_plan_first_versions, planner, view.former, tables, upstream, result_topic)
    for other in upstream:
        with naming_reader(view, other):
            check_clock_places(other)
    try:
        check_clock_places(view)
        planned = plan_first_versions()
    except ClockError as error:
        advice = advise_saved_query(view, _add_views(planner, upstream, {}))
        raise ClockError.at(error.location, error.problem, advice or error.hint) from None
    except NotDivisibleError:
        planned = None
    if planned is not None:
        planned = _plan_with_scans(planner, planned, [other.in_version(3) for other in scannable])
        builder.faults.update(*(other.faults for other in scannable))
    if planned is None or builder.faults:
        builder.is_correcting = True
        corrected = _add_version_4(planner, planned, scannable) if planned else None
        # If the faults leave no plan, or wrong types of columns, no table can be kept. All versions are corrected then.
        planned = corrected or plan_first_versions()
    if variant is not None:
        builder.variant = variant
        varied = _add_version_4(planner, planned, scannable)
        if varied is not None and (builder.is_varied or any(other.variant for other in scannable)):
            planned = replace(varied, variant=variant)
    if view.on_expiry == "keep":  # without a `Fold`, the same query would get other time buckets
        without_option = plan_view(replace(view, on_expiry=None), tables, earlier, result_topic)
        planned = replace(planned, former_layout=without_option.layout)
    planned = replace(planned, faults=frozenset(builder.faults), combined_totals=frozenset(builder.combined_totals))
    newest_by_name = {other.name: other for other in earlier}
    newest = replace(planned, declared=view, upstream=tuple(newest_by_name[other.name] for other in upstream))
    root = planned.nodes[-1]
    if newest.has_former_text:
        builder.is_correcting = True
        root = (_replan_with_scans(planner, newest, scannable) or planned).nodes[-1]
    return _add_compact_plan(planner, add_versions_5_and_6(newest, root, materialized))


def start_planner(builder: Builder, tables: Sequence[SqlTable]) -> QueryPlanner:
    """Return a planner that can read some tables."""
    readables = {
        table.name.lower(): Readable(partial(_describe_table, table), partial(_read_table, builder, table))
        for table in tables
    }
    return QueryPlanner(builder, readables)


def _add_compact_plan(planner: QueryPlanner, view: PlannedView) -> PlannedView:
    """Plan a view of version 6 again, and keep that plan too if it has other steps.

    With ``on_expiry``, the option decides about its own events. It may still have to scan the compact plans of other views.
    """
    may_improve = view.declared.on_expiry is None and stores_avoidable_events(view)
    if not may_improve and not scans_compact_plan(view):
        return view
    builder = planner.builder
    builder.types = dict(view.types)
    builder.labels = dict(view.labels)
    builder.is_correcting = True
    builder.is_compacting = view.declared.on_expiry is None
    scanned = {node.view_name: node.view.compact for node in view.nodes if isinstance(node, ViewScan)}
    try:
        replanned = replan_view(planner, view, scanned)
    except NotDivisibleError, PlanTooLargeError:
        return view
    if replanned is None:
        return view
    nodes = finish_compact_plan(builder, replanned)
    is_separated = builder.variant == "separate" and bool(builder.combined_totals)
    both = replace(
        view,
        compact_nodes=nodes,
        combined_totals=frozenset(builder.combined_totals),
        variant="separate" if is_separated else view.variant,
        types=builder.types,
        labels=builder.labels,
    )
    differs = scans_compact_plan(view) or not have_same_stores(view, both.compact)
    return both if differs and both.compact.topics == view.topics else view


def _add_version_4(planner: QueryPlanner, view: PlannedView, scannable: Sequence[PlannedView]) -> PlannedView | None:
    """Plan a view again, without its faults. Return None if its columns would have other types."""
    corrected = _replan_with_scans(planner, view, scannable)
    return view.with_plan(4, corrected.nodes) if corrected else None


def _replan_with_scans(
    planner: QueryPlanner, view: PlannedView, scannable: Sequence[PlannedView]
) -> PlannedView | None:
    """Return a view with the nodes of version 4; None if its columns would have other types."""
    if (corrected := replan_view(planner, view, {})) is None:
        return None
    return _plan_with_scans(planner, corrected, [other.in_version(4) for other in scannable if keeps_types(other)])


def _divide(
    planner: QueryPlanner, view: View, upstream: Sequence[View], scanned: Mapping[str, PlannedView]
) -> Relation:
    """Return the rows of a view, before any rule. The planner knows only tables."""
    builder = planner.builder
    builder.planned_queries = 0
    query = parse_view(view)
    upstream_queries = [parse_view(other) for other in upstream]
    if builder.is_correcting and any(part.get("export_state") for part in walk([query, upstream_queries])):
        return planner.plan_as_one_statement(_include_views(query, upstream))  # SQL has no name for the type of a state
    if has_collation(upstream_queries):
        # The types of nodes have no collations, so all that reads such a column must be in one statement.
        result = planner.plan_query(_include_views(query, upstream))
    else:
        result = _add_views(planner, upstream, scanned).plan_query(query)
    if _is_lossless(builder, result) or not builder.corrects(PlanFault.LOSSY_TYPE):
        return result
    sources = {builder.new_column(builder.types[one.column], one.name): one.column for one in result.fields}
    fields = tuple(Field(one.name, column) for one, column in zip(result.fields, sources, strict=True))
    last = rewrite_nodes(rename_outputs(result.node, sources), partial(inline_lossy_columns, builder.types))
    result = Relation(last, fields)
    return result if _is_lossless(builder, result) else planner.plan_as_one_statement(_include_views(query, upstream))


def _is_lossless(builder: Builder, result: Relation) -> bool:
    if not any(map(is_lossy, set(builder.types.values()))):
        return True
    return not loses_values(prune_columns(result.node, set(result.columns)), builder.types)


def _include_views(query: Tree, views: Sequence[View]) -> Tree:
    definitions = (f"{quote_name(other.name)} AS ({print_query(parse_view(other))})" for other in views)
    return parse_query(f"WITH {', '.join(definitions)} FROM ({print_query(query)})") if views else query


def _list_columns(builder: Builder, result: Relation) -> tuple[SqlColumn, ...]:
    not_null = result.node.traits.not_null
    return tuple(
        SqlColumn(one.name, builder.types[one.column].replace(NULL_TYPE, "INTEGER"), one.column not in not_null)
        for one in result.fields
    )


def _plan_first_versions(
    planner: QueryPlanner, view: View, tables: Sequence[SqlTable], upstream: tuple[View, ...], result_topic: str
) -> PlannedView:
    """Return a view with the plans of versions 1 to 3, which include the queries of the views that it reads."""
    builder = planner.builder
    result = _divide(planner, view, upstream, {})
    traits = result.node.traits
    names = {one.column: one.name for one in reversed(result.fields)}
    visible_key = [column for column in dict.fromkeys(traits.key) if column in names]
    times = [names[column] for column in visible_key if is_time(builder.types[column])]
    types = {one.name: builder.types[one.column] for one in result.fields}
    order = resolve_order(view, types)
    key = view.key
    if key is None:
        key = tuple(names[column] for column in visible_key if names[column] not in (*times, *dict(order)))
    by_name = {table.name: table for table in tables}
    order_times = [name for name, _ in order if is_time(types[name])]
    time = choose_time(view, types, key, [*order_times, *times])
    columns = _list_columns(builder, result)
    layout = None
    if view.has_layout_options:
        layout = LayoutChooser(view, result, builder.types).choose(columns, key, time, order)
    result, place_columns = add_places(builder, result, layout)
    last, alert_columns = (
        plan_alert(builder, result, view.alert, key, time) if view.alert else (check_totals(result.node), [])
    )
    if count_tree_nodes(last) > MAX_STEPS:
        raise PlanTooLargeError(f"its plan has more than {MAX_STEPS:,} steps")
    check_clock_is_planned(view, upstream, list_nodes(last))
    needed_columns = {*result.columns, *alert_columns, *place_columns}
    tree = as_tree(last)
    nodes = list_nodes(plan_version_1(builder, tree, needed_columns, by_name))
    root_2 = plan_version_2(builder, tree, needed_columns, by_name)
    planned = PlannedView(
        declared=view,
        upstream=upstream,
        tables={node.table: by_name[node.table] for node in nodes if isinstance(node, Scan)},
        result_topic=result_topic,
        columns=columns,
        key=key,
        time=time,
        nodes=nodes,
        outputs=tuple(result.columns),
        types=builder.types,
        labels=builder.labels,
        alert_columns=tuple(alert_columns),
        declared_layout=layout,
        place_columns=place_columns,
    )
    return planned.with_plan(2, list_nodes(root_2)).with_plan(3, list_nodes(plan_version_3(root_2)))


def _add_views(planner: QueryPlanner, views: Sequence[View], scanned: Mapping[str, PlannedView]) -> QueryPlanner:
    for view in views:
        if (planned := scanned.get(view.name)) is None:
            query = parse_view(view)
            readable = Readable(partial(planner.describe, query), partial(_include_view, planner, view, query))
        else:
            readable = Readable(partial(_describe_table, planned), partial(scan_view, planner.builder, planned))
        planner = replace(planner, readables={**planner.readables, view.name.lower(): readable})
    return planner


def _include_view(planner: QueryPlanner, view: View, query: Tree) -> Relation:
    """Return the rows of a view in the plan of a reader. Of the values of ``on_expiry``, only 'freeze' changes them."""
    builder = planner.builder
    own_option = builder.on_expiry
    if view.on_expiry == "freeze":
        builder.on_expiry = view.on_expiry
    try:
        return planner.plan_query(query)
    finally:
        builder.on_expiry = own_option


def _plan_with_scans(planner: QueryPlanner, view: PlannedView, materialized: Sequence[PlannedView]) -> PlannedView:
    """Return a view whose nodes scan other views, where that is worth it."""
    builder = planner.builder
    is_scanned = can_be_scanned if builder.variant == "scanning" else is_worth_scanning
    scanned = {other.name: other for other in materialized if is_scanned(other)}
    builder.is_varied |= not all(map(is_worth_scanning, scanned.values()))
    scanning = replan_view(planner, view, scanned) if scanned else None
    return scanning if scanning and scanning.topics == view.topics else view


def replan_view(planner: QueryPlanner, view: PlannedView, scanned: Mapping[str, PlannedView]) -> PlannedView | None:
    """Return a view with new nodes for the same outputs; None if these would have other types."""
    builder = planner.builder
    result = _divide(planner, view.declared, view.upstream, scanned)
    if [column.type for column in _list_columns(builder, result)] != [column.type for column in view.columns]:
        return None
    result, place_columns = add_places(builder, result, view.declared_layout)
    alert = view.declared.alert
    last, alert_columns = (
        plan_alert(builder, result, alert, view.key, view.time) if alert else (check_totals(result.node), [])
    )
    check_clock_is_planned(view.declared, view.upstream, list_nodes(last))
    former_columns = (*view.outputs, *view.alert_columns, *view.place_columns)
    sources = dict(zip(former_columns, (*result.columns, *alert_columns, *place_columns), strict=True))
    if builder.is_compacting:
        last = drop_unused_items(last, set(sources.values()))
        last = rewrite_nodes(last, partial(limit_filtering_join, builder))
        last = rewrite_nodes(last, partial(keep_first_events, builder))
    elif builder.is_optimizing:
        last = drop_unused_items(last, set(sources.values()))
        last = rewrite_nodes(last, partial(simplify_existence_test, builder))
        last = narrow_tops(builder, last, set(sources.values()))
    last = plan_version_3(plan_version_2(builder, as_tree(last), set(sources.values()), view.tables))
    if not scanned and SHUFFLE in view.topics and last.traits.place != SHUFFLE:
        last = exchange(last, (ID,))  # the newest plan decides whether the shuffle topic exists for the others
    return replace(view, nodes=list_nodes(rename_outputs(last, sources)))


def _describe_table(table: SqlTable | PlannedView) -> list[tuple[str, str]]:
    return [(column.name, column.type) for column in table.columns]


def _read_table(builder: Builder, table: SqlTable) -> Relation:
    scan = builder.scan(table)
    columns = {name: column for column, name in scan.fields.items()}
    node = keep_events(scan, table) if builder.on_expiry == "keep" else scan
    if table.identity and table.key not in table.identity:
        # Each partition drops its own repetitions. Without the record key in the identity, others are in other partitions.
        choices = [[columns[name] for name in ((part,) if isinstance(part, str) else part)] for part in table.identity]
        is_missing = [" AND ".join(f"{column} IS NULL" for column in choice) for choice in choices]
        parts = [
            f"CASE WHEN {' AND '.join(f'{other} IS NULL' for other in choice[:number])} THEN {column} END"
            if number
            else column
            for choice in choices
            for number, column in enumerate(choice)
        ]
        node, _ = plan_windows(
            builder, node, [parse_expression(f"row_number() OVER (PARTITION BY {', '.join(parts)})")]
        )
        node = builder.filter(node, [parse_expression(" OR ".join([f"{node.columns[-1]} = 1", *is_missing]))])
    return Relation(node, tuple(Field(name, column) for name, column in columns.items()))


def find_upstream(view: View, earlier: Sequence[View]) -> tuple[View, ...]:
    """Return the earlier views that a view reads, also through others."""
    names = set(tables_in(parse_query(view.select)))
    upstream = []
    for other in reversed(earlier):
        if other.name.lower() in names:
            upstream.append(other)
            names.update(tables_in(parse_query(other.select)))
    return tuple(reversed(upstream))
