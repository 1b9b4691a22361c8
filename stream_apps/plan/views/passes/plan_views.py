"""Check and plan the views.

Input:  CREATE MATERIALIZED VIEW hours AS SELECT … FROM iot_readings …
Output: graph.views["hours"], and graph.tables["iot_readings"] for the topic that it reads
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, get_args

from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.sql.definitions import OnExpiry, View
from fluvial.stream_apps.declare.sql.renames import resolve_renames
from fluvial.stream_apps.plan.drafts import GraphDraft
from fluvial.stream_apps.plan.views.nodes import ViewScan
from fluvial.stream_apps.plan.views.obstacles import NotDivisibleError
from fluvial.stream_apps.plan.views.planned import PlannedView, Variant

if TYPE_CHECKING:
    from fluvial.stream_apps.plan.views.resolving import ViewResolver


def plan_views(graph: GraphDraft) -> None:
    """Fill ``macros``, ``views`` and ``saved_views``. An error has the first mistake of each view."""
    written = [view for declaration in graph.declarations for view in declaration.views]
    macros = [macro for declaration in graph.declarations for macro in declaration.macros]
    if not written and not macros:
        return
    # These load DuckDB.
    from fluvial.stream_apps.plan.upgrade.carried_rows import continue_carried_rows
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
    add_view = _start_planning(graph, materialized, resolver)
    refused.run(materialized, lambda: add_view)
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


def _start_planning(graph: GraphDraft, views: Sequence[View], resolver: "ViewResolver") -> Callable[[View], None]:
    """Return a function that adds a materialized view to ``views``, with notices about its costs and its table."""
    from fluvial.stream_apps.plan.views.complexity import refusing_oversized
    from fluvial.stream_apps.plan.views.order_advice import describe_unstored_order
    from fluvial.stream_apps.plan.views.partition_sizes import describe_partition_risks
    from fluvial.stream_apps.plan.views.planner import load_or_plan_view
    from fluvial.stream_apps.plan.views.reading_hints import describe_lost_order
    from fluvial.stream_apps.plan.views.rereads import describe_slow_steps
    from fluvial.stream_apps.plan.views.syntax import PlanTooLargeError
    from fluvial.stream_apps.plan.views.version_8 import add_version_8
    from fluvial.stream_apps.plan.views.versions import add_version_7

    by_name = {view.name: view for view in views}

    def plan(name: str) -> PlannedView:
        return plan_with_option(name, by_name[name].on_expiry)

    @cache
    def plan_with_option(name: str, on_expiry: OnExpiry | None) -> PlannedView:
        result_topic = graph.kafka.topic(f"fluvial.{name}")
        with refusing_oversized(by_name[name]):
            resolved = resolver.resolve(by_name[name])
            materialized = [plan(other.name) for other in resolved.upstream if other.name in by_name]
            view = replace(resolved.view, on_expiry=on_expiry)
            return load_or_plan_view(view, resolved.tables, resolved.upstream, result_topic, materialized)

    @cache
    def upgrade(view: PlannedView) -> PlannedView:
        """Return a view of version 6 with the later plans."""
        scanned = {node.view_name: upgrade(node.view) for node in view.nodes if isinstance(node, ViewScan)}
        return add_version_8(add_version_7(view), resolver.resolve(by_name[view.name]).tables, scanned)

    def list_readers(name: str) -> list[str]:
        readers = []
        for view in views:
            with suppress(PipelineError):  # an invalid view gets its own error
                readers += [view.name for other in resolver.resolve(view).upstream if other.name == name]
        return readers

    @cache
    def plan_variant(name: str, variant: Variant) -> PlannedView:
        resolved = resolver.resolve(by_name[name])
        materialized = [plan_variant(other.name, variant) for other in resolved.upstream if other.name in by_name]
        with suppress(NotDivisibleError, PlanTooLargeError):
            topic = plan(name).result_topic
            varied = load_or_plan_view(resolved.view, resolved.tables, resolved.upstream, topic, materialized, variant)
            if varied.variant and varied.topics == plan(name).topics:
                return varied
        return plan(name)

    def plan_variants(name: str) -> list[PlannedView]:
        plans = [varied for variant in get_args(Variant) if (varied := plan_variant(name, variant)).variant]
        newest = [one for varied in map(upgrade, plans) if varied.version >= 8 for one in (varied, varied.compact)]
        # Such a plan can equal the regular one, which a view must not continue if it needs expired events.
        newest = [one for one in newest if _suits_retention(one)]
        former = [one for varied in plans for one in dict.fromkeys((varied, varied.compact))]
        return list(dict.fromkeys([*newest, *map(add_version_7, former), *former]))

    def choose_for_retention(view: PlannedView) -> PlannedView:
        # These load Numba and Kafka's clients.
        from fluvial.stream_apps.plan.views.compact.choice import add_suitable_version
        from fluvial.stream_apps.plan.views.expiry.choices import choose_plan, describe_unused_option

        chosen = choose_plan(view, partial(plan_with_option, view.name), partial(list_readers, view.name))
        graph.add_notices([view.name], describe_unused_option(chosen))
        newest = upgrade(plan_with_option(view.name, chosen.declared.on_expiry))
        return add_suitable_version(add_version_7(chosen), newest)

    def add_view(view: View) -> None:
        planned = plan(view.name)
        resolve_renames(view.renames, [column.name for column in planned.columns])  # reports their mistakes
        planned = choose_for_retention(planned) if _has_retention(planned) else upgrade(planned)
        for describe in (describe_slow_steps, describe_partition_risks, describe_lost_order, describe_unstored_order):
            graph.add_notices([view.name], (f"{view.location}: view {view.name} {risk}" for risk in describe(planned)))
        graph.views[view.name] = replace(
            planned,
            event_times={name: graph.event_topics[table.topic].event_time for name, table in planned.tables.items()},
            plan_variants=partial(plan_variants, view.name),
        )
        graph.schemas |= {version.shuffle_topic: version.shuffle_schema for version in (planned.original, planned)}

    return add_view


def _has_retention(view: PlannedView) -> bool:
    return any(table.retention_ms for table in view.tables.values())


def _suits_retention(view: PlannedView) -> bool:
    if not _has_retention(view):
        return True
    # This loads Numba and Kafka's clients.
    from fluvial.stream_apps.plan.views.compact.choice import suits_retention

    return suits_retention(view)
