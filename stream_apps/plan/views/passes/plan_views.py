"""A pass of the planner: checks and plans all views, and adds them to ``graph``, the unfinished catalog.

Input:  CREATE MATERIALIZED VIEW hours AS SELECT … FROM iot_readings …
Output: graph.views["hours"], and graph.tables["iot_readings"] for the topic that it reads

It expands macros, adds the rows that an upgrade has carried over from pipelines, checks sizes and determinism, plans the
materialized views, and checks the saved queries, which are the views without ``MATERIALIZED``. `RefusedViews` runs these phases,
and goes on after an invalid view.
"""

from collections.abc import Callable, Sequence
from functools import partial

from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.drafts import GraphDraft


def plan_views(graph: GraphDraft) -> None:
    """Fill ``macros``, ``views`` and ``saved_views`` of the draft. Its error reports the first mistake of each view."""
    written = [view for declaration in graph.declarations for view in declaration.views]
    macros = [macro for declaration in graph.declarations for macro in declaration.macros]
    if not written and not macros:
        return
    # These load DuckDB.
    from fluvial.stream_apps.plan.upgrade.carried_rows import continue_carried_rows
    from fluvial.stream_apps.plan.views.catalog_views import CatalogViews
    from fluvial.stream_apps.plan.views.expansion import ViewExpander, order_macros
    from fluvial.stream_apps.plan.views.refused_views import RefusedViews
    from fluvial.stream_apps.plan.views.resolving import ViewResolver, list_source_columns
    from fluvial.stream_apps.plan.views.saved_views import check_saved

    graph.macros = order_macros(macros, graph.functions)
    source_columns = list_source_columns(graph)
    refused = RefusedViews(written)
    expanded = refused.run(written, lambda: ViewExpander(written, graph.macros, source_columns).expand)
    views = continue_carried_rows([expanded.get(view.name, view) for view in written], graph.declarations)
    materialized = [view for view in views if view.is_materialized]
    refused.run(sorted(views, key=lambda view: not view.is_materialized), partial(_start_checks, graph, views))
    resolver = ViewResolver(graph, views)
    catalog_views = CatalogViews(graph, materialized, resolver)
    refused.run(materialized, lambda: catalog_views.add_view)
    graph.saved_views = check_saved(graph, views, resolver, refused)


def _start_checks(graph: GraphDraft, views: Sequence[View]) -> Callable[[View], None]:
    """Return a function that checks the size of a view, and whether workers can compute it."""
    from fluvial.stream_apps.plan.views.complexity import ComplexityChecker, refusing_oversized

    checker = ComplexityChecker(graph.tables.values(), views)

    def check_view(view: View) -> None:
        check = checker.check if view.is_materialized else checker.check_saved
        with refusing_oversized(view):
            check(view)

    return check_view
