"""Plans the tables and views that are declared in SQL.

CREATE TABLE readings …                   → the event topic readings, with its Avro schema
CREATE MATERIALIZED VIEW hours AS …       → a `PlannedView`
"""

from dataclasses import replace

from fluvial.plan.drafts import GraphDraft
from fluvial.plan.views.planned import SHUFFLE_SCHEMA
from fluvial.plan.views.table_schemas import table_schema, table_topic


def plan_views(graph: GraphDraft) -> None:
    """Fill ``tables`` and ``views``."""
    for declaration in graph.declarations:
        for declared in declaration.tables:
            table = graph.tables[declared.name] = replace(declared, topic=graph.kafka.topic(declared.topic))
            graph.event_topics[table.topic] = table_topic(table)
            graph.schemas[table.topic] = table_schema(table)
    views = [view for declaration in graph.declarations for view in declaration.views]
    for number, view in enumerate(views):
        from fluvial.plan.views.planner import plan_view  # loads DuckDB, which pipelines do without

        planned = plan_view(
            view, list(graph.tables.values()), views[:number], graph.kafka.topic(f"fluvial.{view.name}")
        )
        graph.views[view.name] = replace(
            planned,
            event_times={name: graph.event_topics[table.topic].event_time for name, table in planned.tables.items()},
        )
        graph.schemas[planned.shuffle_topic] = SHUFFLE_SCHEMA
