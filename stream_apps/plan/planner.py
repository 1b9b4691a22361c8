"""The planner: the passes that turn declarations into a plan, in their order.

Each pass adds to a `GraphDraft`, the unfinished catalog, and may rely on all passes before it. In order, they add the tables with
their topics, the Python functions, the plans of the views, and the Avro schemas of the views' result topics. A pass never changes
a declaration. It raises a `PipelineError` if a declaration is invalid or would give wrong rows, and a `SchemaError` if a
declaration does not match the Avro schemas.
"""

from collections.abc import Callable, Sequence
from functools import partial

from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.declare.sql.functions import index_functions
from fluvial.stream_apps.plan.collect_tables import collect_tables
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.results import view_schema


def run_passes(graph: GraphDraft) -> None:
    """Complete a draft that has only its declarations."""
    collect_tables(graph)
    _collect_functions(graph)
    _plan_views(graph)
    for view in graph.views.values():
        graph.schemas[view.result_topic] = view_schema(view.layout)


def _collect_functions(graph: GraphDraft) -> None:
    """Check the user's Python functions, add them to the draft, and make them known to the DuckDB databases of this process."""
    graph.functions = index_functions(one for declaration in graph.declarations for one in declaration.functions)
    if not graph.functions:
        return
    from fluvial.stream_apps.plan.views.function_calls import accept_function  # loads DuckDB

    for function in graph.functions.values():
        accept_function(function)


def _plan_views(graph: GraphDraft) -> None:
    """Fill ``macros``, ``views`` and ``saved_views`` of the draft. Its error reports the first mistake of each view.

    It expands macros, adds the rows that an upgrade has carried over from pipelines, checks sizes and determinism, plans the
    materialized views, and checks the saved queries, which are the views without ``MATERIALIZED``. `RefusedViews` runs these
    phases, and goes on after an invalid view.
    """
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
