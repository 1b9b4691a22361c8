"""Check and plan the views.

Input:  CREATE MATERIALIZED VIEW hours AS SELECT … FROM iot_readings …
Output: graph.views["hours"], and graph.tables["iot_readings"] for the topic that it reads
"""

from dataclasses import replace
from functools import cache

from fluvial.plan.drafts import GraphDraft
from fluvial.stream_apps.views.plan.nodes import Recompute
from fluvial.stream_apps.views.plan.planned import SHARED_SHUFFLE_SCHEMA, SHUFFLE_SCHEMA, PlannedView
from fluvial.stream_apps.views.plan.rereads import describe_rereads, describe_unkeyed_steps


def plan_views(graph: GraphDraft) -> None:
    """Fill ``views``, and add a notice for each that reads its history again."""
    views = [view for declaration in graph.declarations for view in declaration.views]
    if not views:
        return
    # These load DuckDB, which pipelines do without.
    from fluvial.stream_apps.views.plan.complexity import ComplexityChecker, refusing_oversized
    from fluvial.stream_apps.views.plan.expiry.lifetimes import Lifetimes
    from fluvial.stream_apps.views.plan.planner import plan_view
    from fluvial.stream_apps.views.plan.resolving import ViewResolver

    checker = ComplexityChecker(graph.tables.values(), views)
    for view in views:
        with refusing_oversized(view):
            checker.check(view)
    resolver = ViewResolver(graph, views)
    by_name = {view.name: view for view in views}

    @cache
    def plan(name: str) -> PlannedView:
        result_topic = graph.kafka.topic(f"fluvial.{name}")
        with refusing_oversized(by_name[name]):
            resolved = resolver.resolve(by_name[name])
            materialized = [plan(other.name) for other in resolved.upstream if other.name in by_name]
            return plan_view(resolved.view, resolved.tables, resolved.upstream, result_topic, materialized)

    for view in views:
        planned = plan(view.name)
        if any(table.retention_ms for table in planned.tables.values()):
            Lifetimes(planned).check()
        graph.notices += [
            f"{view.location}: view {view.name} recomputes a {node.description}; each change reads all rows of that query, "
            f"in one partition (see `fluvial explain {view.name}`)"
            for node in planned.nodes
            if isinstance(node, Recompute) and node.fallback
        ]
        if reread := next(describe_rereads(planned), None):
            graph.notices.append(
                f"{view.location}: view {view.name} can become slower as events accumulate: {reread}, however old; "
                f"unless these are few, add a time bucket or a time limit (see `fluvial explain {view.name}`)"
            )
        elif cause := next(describe_unkeyed_steps(planned), None):
            graph.notices.append(
                f"{view.location}: view {view.name} keeps all rows of a step in one partition: {cause} "
                f"(see `fluvial explain {view.name}`)"
            )
        graph.views[view.name] = replace(
            planned,
            event_times={name: graph.event_topics[table.topic].event_time for name, table in planned.tables.items()},
        )
        graph.schemas[planned.original.shuffle_topic] = SHUFFLE_SCHEMA
        graph.schemas[planned.shuffle_topic] = SHARED_SHUFFLE_SCHEMA
