"""Check the pipelines that read what is declared in SQL.

Input:  Pipeline("readings", …), and CREATE TABLE readings …
Output: nothing, if that is a table of events with a timestamp
"""

from dataclasses import replace

from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.plan.drafts import PipelineGraphDraft, sources_of
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.plan.views.table_schemas import find_event_time


def check_table_readers(graph: PipelineGraphDraft) -> None:
    """Refuse the pipelines that cannot read their table."""
    views = [view for declaration in graph.declarations for view in declaration.views]
    for pipeline in graph.declared.values():
        _check_reader(graph, pipeline, views)


def _check_reader(graph: PipelineGraphDraft, pipeline: Pipeline, views: list[View]) -> None:
    """Refuse a pipeline that reads rows which change, or that describes a table differently."""
    hint = "pipelines read events: write it as a view"
    stated = {graph.kafka.topic(origin.name): origin for origin in sources_of(pipeline) if isinstance(origin, Topic)}
    for view in views:
        if pipeline.source in (view.name, f"fluvial.{view.name}") and not stated and not pipeline.event:
            view.location.refuse(f"pipeline {pipeline.name} cannot read view {view.name}", hint)
    for table in graph.tables.values():
        if table.primary_key and table.topic in (graph.find_input(pipeline), *stated):
            table.location.refuse(f"pipeline {pipeline.name} cannot read the changing table {table.name}", hint)
        if find_event_time(table) is None and table.topic in (graph.find_input(pipeline), *stated):
            table.location.refuse(
                f"pipeline {pipeline.name} cannot read table {table.name}, whose time is no timestamp",
                "give the table a TIMESTAMPTZ as its time, or write the pipeline as a view",
            )
        topic = replace(graph.event_topics[table.topic], name=table.name, source=None)
        if table.topic in stated and replace(stated[table.topic], name=table.name) != topic:
            table.location.refuse(
                f"pipeline {pipeline.name} declares the topic of table {table.name} differently",
                f'rename one, or use source="{table.name}", or in a Join {topic!r}',
            )
