"""Connect a pipeline to what it reads: events, joined events, rows, or the copies of a declared `Rekey`.

Input:  Pipeline("fluvial.hours", …)
Output: draft.source is the planned pipeline "hours", and the pipeline has event_time="window_start" and lateness_ms=0
"""

from dataclasses import replace

from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.declare.joins import Join
from fluvial.pipelines.declare.pipelines import Rekey
from fluvial.pipelines.plan.checks import check_readable
from fluvial.pipelines.plan.drafts import PipelineDraft, PipelineGraphDraft
from fluvial.pipelines.plan.join_schemas import joined_schema
from fluvial.pipelines.plan.planned import PlannedPipeline, PlannedRekey
from fluvial.stream_apps.declare.defaults import is_default
from fluvial.stream_apps.declare.topics import JOIN_SUFFIX, Topic


def resolve_source(graph: PipelineGraphDraft, draft: PipelineDraft) -> None:
    """Set ``draft.source``, and give the pipeline the full name, the event and the time field of that source."""
    pipeline = draft.pipeline
    topic = graph.kafka.topic(pipeline.source)
    if isinstance(join := pipeline.origin, Join):
        # Until `join_streams`, the passes treat joined events as if they were in a topic without a record key.
        topic = graph.kafka.topic(pipeline.result_topic) + JOIN_SUFFIX
        sides = [graph.schemas[graph.kafka.topic(side.name)] for side in (join.left, join.right)]
        graph.schemas[topic] = joined_schema(join, *sides)
        draft.source = replace(join.left, name=topic, key=None)
        pipeline = _read_events(replace(pipeline, source=topic, origin=draft.source), draft.source)
    elif topic in graph.rekeys:
        pipeline = _read_copies(pipeline, _plan_rekey(graph, graph.rekeys[topic]))
    elif topic in graph.planned:
        draft.source = graph.planned[topic]
        pipeline = _read_rows(pipeline, draft.source)
    else:
        draft.source = graph.event_topics[topic]
        pipeline = _read_events(pipeline, draft.source)
    draft.pipeline = replace(pipeline, source=topic, origin=None, topic_prefix=graph.kafka.topic_prefix)


def _read_events(pipeline: PlannedPipeline, topic: Topic) -> PlannedPipeline:
    _check_event(pipeline, topic.name, topic.event)
    if not is_default(pipeline.event_time) and pipeline.event_time != topic.event_time:
        raise PipelineError(
            f"pipeline {pipeline.name} has the event time {pipeline.event_time}, "
            f"but that of {topic.name} is {topic.event_time}",
            hint="a topic has one time field: state it in its Topic",
        )
    return replace(pipeline, event=topic.event, event_time=topic.event_time)


def _read_rows(pipeline: PlannedPipeline, source: PlannedPipeline) -> PlannedPipeline:
    # With an origin, it chooses the defaults of a rollup, even if the user has only named the topic.
    pipeline = replace(pipeline, source=source.result_topic, origin=source)
    if pipeline.event_time != "window_start":
        raise PipelineError(
            f"pipeline {pipeline.name}: the time of the rows of {source.name} is window_start",
            hint="remove event_time",
        )
    check_readable(source, f"pipeline {pipeline.name}")
    return pipeline


def _read_copies(pipeline: PlannedPipeline, rekey: PlannedRekey) -> PlannedPipeline:
    where = f"pipeline {pipeline.name}"
    hint = f"read {rekey.source} instead, without upstream: the planner repartitions it"
    if pipeline.explode is not None or not set(rekey.key) <= set(pipeline.key):
        problem = "explodes a list" if pipeline.explode else f"has a key without {', '.join(rekey.key)}"
        raise PipelineError(f"{where} {problem}, so its events are in several partitions of {rekey.topic}", hint=hint)
    _check_event(pipeline, rekey.topic, rekey.event)
    if not is_default(pipeline.event_time) and pipeline.event_time != rekey.event_time:
        raise PipelineError(f"{where}: the time of {rekey.topic} is {rekey.event_time}", hint="remove event_time")
    return replace(pipeline, source=rekey.topic, event=rekey.event, event_time=rekey.event_time, upstream=(rekey,))


def _plan_rekey(graph: PipelineGraphDraft, declared: Rekey) -> PlannedRekey:
    source = graph.kafka.topic(declared.source)
    rekey = replace(PlannedRekey.from_declaration(declared), source=source, topic=graph.kafka.topic(declared.topic))
    if source in graph.planned:
        check_readable(graph.planned[source], f"the Rekey to {declared.topic}")
        # Without a selection, the copies lack the fields that tell a preview from a final row.
        preview_ms = rekey.preview_ms if rekey.selection else 0
        rekey = replace(rekey, origin=None, row_key=graph.planned[source].key, preview_ms=preview_ms)
    else:
        rekey = replace(rekey, origin=graph.event_topics[source], row_key=None, preview_ms=0)
    graph.add_rekeyed_topic(rekey)
    return rekey


def _check_event(pipeline: PlannedPipeline, topic: str, event: str) -> None:
    if pipeline.event and pipeline.event != event:
        raise SchemaError(
            f"topic {topic} is declared with {event} and {pipeline.event}", hint="use one event type per topic"
        )
