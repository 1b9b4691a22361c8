"""Plans a valid view: divides its query into nodes, prunes and rewrites them, and derives the key of its table."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from fluvial.formats.quoting import quote_name
from fluvial.stream_apps.views.declare.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.views.plan.alerts import plan_alert
from fluvial.stream_apps.views.plan.builder import Builder
from fluvial.stream_apps.views.plan.clock_checks import check_clock_is_planned
from fluvial.stream_apps.views.plan.from_clause import tables_in
from fluvial.stream_apps.views.plan.names import Field, Relation
from fluvial.stream_apps.views.plan.nodes import Node, Scan, is_time
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.stream_apps.views.plan.queries import QueryPlanner, Readable
from fluvial.stream_apps.views.plan.syntax import (
    PlanTooLargeError,
    has_collation,
    parse_expression,
    parse_query,
    print_query,
)
from fluvial.stream_apps.views.plan.time_column import choose_time
from fluvial.stream_apps.views.plan.traversal import count_tree_nodes, list_nodes
from fluvial.stream_apps.views.plan.versions import apply_newest_rules, apply_rules
from fluvial.stream_apps.views.plan.view_scans import is_worth_scanning, rename_outputs, scan_view
from fluvial.stream_apps.views.plan.windows import plan_windows

MAX_STEPS = 10_000


def plan_view(
    view: View,
    tables: Sequence[SqlTable],
    earlier: Sequence[View],
    result_topic: str,
    materialized: Sequence[PlannedView] = (),
) -> PlannedView:
    """Return the plan of a view that can read some tables, and the ``earlier`` views. Of these, some are ``materialized``."""
    builder = Builder()
    readables = {
        table.name.lower(): Readable(partial(_describe_table, table), partial(_read_table, builder, table))
        for table in tables
    }
    table_planner = QueryPlanner(builder, readables)
    upstream = _find_upstream(view, earlier)
    scanned = {other.name: other for other in materialized if is_worth_scanning(other)}
    planner = _add_views(table_planner, upstream, {})
    query = parse_query(view.select)
    if has_collation([parse_query(other.select) for other in upstream]):
        # The types of nodes have no collations, so all that reads such a column must be in one statement.
        definitions = (f"{quote_name(other.name)} AS ({print_query(parse_query(other.select))})" for other in upstream)
        query = parse_query(f"WITH {', '.join(definitions)} FROM ({print_query(query)})")
        planner = table_planner
        scanned = {}
    result = planner.plan_query(query)
    traits = result.node.traits
    names = {one.column: one.name for one in reversed(result.fields)}
    visible_key = [column for column in dict.fromkeys(traits.key) if column in names]
    times = [names[column] for column in visible_key if is_time(builder.types[column])]
    key = tuple(names[column] for column in visible_key if names[column] not in times) if view.key is None else view.key
    by_name = {table.name: table for table in tables}
    time = choose_time(view, {one.name: builder.types[one.column] for one in result.fields}, key, times)
    last, alert_columns = plan_alert(builder, result, view.alert, key, time) if view.alert else (result.node, [])
    if count_tree_nodes(last) > MAX_STEPS:
        raise PlanTooLargeError(f"its plan has more than {MAX_STEPS:,} steps")
    check_clock_is_planned(view, upstream, list_nodes(last))
    nodes, *later_plans = map(list_nodes, apply_rules(builder, last, {*result.columns, *alert_columns}, by_name))
    planned = PlannedView(
        declared=view,
        upstream=upstream,
        tables={node.table: by_name[node.table] for node in nodes if isinstance(node, Scan)},
        result_topic=result_topic,
        columns=tuple(
            SqlColumn(one.name, builder.types[one.column], one.column not in traits.not_null) for one in result.fields
        ),
        key=key,
        time=time,
        nodes=nodes,
        outputs=tuple(result.columns),
        types=builder.types,
        labels=builder.labels,
        alert_columns=tuple(alert_columns),
    )
    planned = replace(planned, nodes=later_plans[-1], earlier_plans=(nodes, *later_plans[:-1]))
    return _plan_with_scans(_add_views(table_planner, upstream, scanned), planned) if scanned else planned


def _add_views(planner: QueryPlanner, views: Sequence[View], scanned: Mapping[str, PlannedView]) -> QueryPlanner:
    for view in views:
        if (planned := scanned.get(view.name)) is None:
            planner = planner.with_query(view.name, parse_query(view.select))
        else:
            readable = Readable(partial(_describe_table, planned), partial(scan_view, planner.builder, planned))
            planner = replace(planner, readables={**planner.readables, view.name.lower(): readable})
    return planner


def _plan_with_scans(planner: QueryPlanner, view: PlannedView) -> PlannedView:
    """Return a view with the same outputs, whose nodes scan other views."""
    builder = planner.builder
    builder.planned_queries = 0
    result = planner.plan_query(parse_query(view.declared.select))
    alert = view.declared.alert
    last, alert_columns = plan_alert(builder, result, alert, view.key, view.time) if alert else (result.node, [])
    check_clock_is_planned(view.declared, view.upstream, list_nodes(last))
    sources = dict(zip((*view.outputs, *view.alert_columns), (*result.columns, *alert_columns), strict=True))
    last = apply_newest_rules(builder, last, set(sources.values()), view.tables)
    scanning = replace(view, nodes=list_nodes(rename_outputs(last, sources)))
    return scanning if scanning.topics == view.topics else view


def _describe_table(table: SqlTable | PlannedView) -> list[tuple[str, str]]:
    return [(column.name, column.type) for column in table.columns]


def _read_table(builder: Builder, table: SqlTable) -> Relation:
    scan = builder.scan(table)
    columns = {name: column for column, name in scan.fields.items()}
    node: Node = scan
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


def _find_upstream(view: View, earlier: Sequence[View]) -> tuple[View, ...]:
    names = set(tables_in(parse_query(view.select)))
    upstream = []
    for other in reversed(earlier):
        if other.name.lower() in names:
            upstream.append(other)
            names.update(tables_in(parse_query(other.select)))
    return tuple(reversed(upstream))
