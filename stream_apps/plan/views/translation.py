"""Translates the query of a view into nodes, before any rule has improved them.

`queries` does this for a single query. This module tells it how to read tables and other views, and adds the nodes that follow
the query: those that number the places of a top N, turn rows into alerts, or send totals of Python functions' results through an
exchange.

A view either scans a view that it reads, or includes a copy of its query. A "lossy" type is one whose values cannot pass from one
node to the next, such as ``VARIANT``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from fluvial.base.formats.quoting import quote_name
from fluvial.base.results.layout import NULL_TYPE
from fluvial.stream_apps.declare.sql.definitions import SqlColumn, SqlTable, View
from fluvial.stream_apps.plan.views.alerts import plan_alert
from fluvial.stream_apps.plan.views.builder import Builder
from fluvial.stream_apps.plan.views.checked_totals import check_totals
from fluvial.stream_apps.plan.views.clock_checks import check_clock_is_planned
from fluvial.stream_apps.plan.views.expiry.kept_events import keep_events, passes_on_single_events
from fluvial.stream_apps.plan.views.from_clause import tables_in
from fluvial.stream_apps.plan.views.function_calls import parse_view
from fluvial.stream_apps.plan.views.lossy_types import inline_lossy_columns, is_lossy, loses_values
from fluvial.stream_apps.plan.views.names import Field, Relation
from fluvial.stream_apps.plan.views.nodes import Node
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.pruning import prune_columns
from fluvial.stream_apps.plan.views.queries import QueryPlanner, Readable
from fluvial.stream_apps.plan.views.special_cases import SpecialCase
from fluvial.stream_apps.plan.views.syntax import Tree, has_collation, parse_expression, parse_query, print_query, walk
from fluvial.stream_apps.plan.views.top_rows import add_places
from fluvial.stream_apps.plan.views.traversal import list_nodes, rewrite_nodes
from fluvial.stream_apps.plan.views.view_scans import rename_outputs, scan_view
from fluvial.stream_apps.plan.views.windows import plan_windows


@dataclass(frozen=True, slots=True)
class Translation:
    """The nodes of a view before any rule. ``root`` is the last one, and ``columns`` are its `PlannedView.result_columns`."""

    root: Node
    columns: tuple[str, ...]


def start_planner(builder: Builder, tables: Sequence[SqlTable]) -> QueryPlanner:
    """Return a planner for queries that can read some tables."""
    readables = {
        table.name.lower(): Readable(partial(_describe_table, table), partial(_read_table, builder, table))
        for table in tables
    }
    return QueryPlanner(builder, readables)


def find_upstream(view: View, earlier: Sequence[View]) -> tuple[View, ...]:
    """Return the earlier views that a view reads, directly or through other views."""
    names = set(tables_in(parse_query(view.select))) if earlier else set()
    upstream = []
    for other in reversed(earlier):
        if other.name.lower() in names:
            upstream.append(other)
            names.update(tables_in(parse_query(other.select)))
    return tuple(reversed(upstream))


def list_scannable[V: PlannedView](view: PlannedView, materialized: Sequence[V]) -> list[V]:
    """Return the materialized views whose rows mean the same to a view as their queries do."""
    if has_collation([parse_query(other.select) for other in view.upstream]):
        return []
    keeps_events = view.declared.on_expiry == "keep"
    return [other for other in materialized if not (keeps_events and passes_on_single_events(other))]


def translate_again(planner: QueryPlanner, view: PlannedView, scanned: Mapping[str, PlannedView]) -> Translation | None:
    """Translate a view that has an outline, with the present settings of the builder.

    It scans the views in ``scanned``, and includes the queries of all others. Return None if its columns would get other types.

    Raises:
        ClockError: these nodes cannot follow the clock.
        NotDivisibleError: the query cannot be translated with these settings.
        PlanTooLargeError: it exceeds a limit.
    """
    builder = planner.builder
    result = translate_query(planner, view.declared, view.upstream, scanned)
    if [column.type for column in list_columns(builder, result)] != [column.type for column in view.columns]:
        return None
    result, place_columns = add_places(builder, result, view.declared_layout)
    root, alert_columns = add_last_nodes(builder, result, view.declared, view.key, view.time)
    check_clock_is_planned(view.declared, view.upstream, list_nodes(root))
    return Translation(root, (*result.columns, *alert_columns, *place_columns))


def translate_query(
    planner: QueryPlanner, view: View, upstream: Sequence[View], scanned: Mapping[str, PlannedView]
) -> Relation:
    """Return the rows of a view's query. The planner must know the tables, but none of the ``upstream`` views."""
    builder = planner.builder
    builder.planned_queries = 0
    query = parse_view(view)
    upstream_queries = [parse_view(other) for other in upstream]
    if SpecialCase.LOSSY_TYPE in builder.handled_cases and any(map(_exports_state, (view, *upstream))):
        return planner.plan_as_one_statement(_include_views(query, upstream))  # SQL has no name for the type of a state
    if has_collation(upstream_queries):
        # The types of nodes have no collations, so all that reads such a column must be in one statement.
        result = planner.plan_query(_include_views(query, upstream))
    else:
        result = add_views(planner, upstream, scanned).plan_query(query)
    if _is_lossless(builder, result) or not builder.handles(SpecialCase.LOSSY_TYPE):
        return result
    sources = {builder.new_column(builder.types[one.column], one.name): one.column for one in result.fields}
    fields = tuple(Field(one.name, column) for one, column in zip(result.fields, sources, strict=True))
    last = rewrite_nodes(rename_outputs(result.node, sources), partial(inline_lossy_columns, builder.types))
    result = Relation(last, fields)
    return result if _is_lossless(builder, result) else planner.plan_as_one_statement(_include_views(query, upstream))


def add_last_nodes(
    builder: Builder, result: Relation, view: View, key: tuple[str, ...], time: str | None
) -> tuple[Node, tuple[str, ...]]:
    """Add the nodes that follow a view's query. Return the last node, and the columns that describe an alert, if any."""
    if view.alert is None:
        return check_totals(result.node), ()
    root, alert_columns = plan_alert(builder, result, view.alert, key, time)
    return root, tuple(alert_columns)


def list_columns(builder: Builder, result: Relation) -> tuple[SqlColumn, ...]:
    """Return the columns that a table needs for the result of a query."""
    not_null = result.node.traits.not_null
    return tuple(
        SqlColumn(one.name, builder.types[one.column].replace(NULL_TYPE, "INTEGER"), one.column not in not_null)
        for one in result.fields
    )


def add_views(planner: QueryPlanner, views: Sequence[View], scanned: Mapping[str, PlannedView]) -> QueryPlanner:
    """Return a planner whose queries can also read some views. It scans those in ``scanned``, and includes the others."""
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


def _include_views(query: Tree, views: Sequence[View]) -> Tree:
    definitions = (f"{quote_name(other.name)} AS ({print_query(parse_view(other))})" for other in views)
    return parse_query(f"WITH {', '.join(definitions)} FROM ({print_query(query)})") if views else query


def _exports_state(view: View) -> bool:
    return "export_state" in view.select.lower() and any(part.get("export_state") for part in walk(parse_view(view)))


def _is_lossless(builder: Builder, result: Relation) -> bool:
    if not any(map(is_lossy, set(builder.types.values()))):
        return True
    return not loses_values(prune_columns(result.node, set(result.columns)), builder.types)


def _describe_table(table: SqlTable | PlannedView) -> list[tuple[str, str]]:
    return [(column.name, column.type) for column in table.columns]


def _read_table(builder: Builder, table: SqlTable) -> Relation:
    """Return the rows of a table, with the nodes that keep expired events or drop repeated ones, if it needs these."""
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
