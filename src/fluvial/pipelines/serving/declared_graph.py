"""The nodes of pipelines in the graph that the API shows."""

from collections.abc import Iterator, Sequence

from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.serving.api.graph_nodes import GraphInput, GraphNode, list_topic_nodes
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.outlines import PipelineOutline


def list_nodes(pipeline: PlannedPipeline, catalog: Catalog) -> Iterator[GraphNode]:
    """Yield the node of a pipeline, after those of its inputs that are no pipelines. Topics are the ids of their nodes."""
    source = pipeline.rekey.source if pipeline.rekey else pipeline.source
    inputs = [GraphInput(node=source, is_repartitioned=pipeline.rekey is not None)]
    if (join := pipeline.stream_join) is not None:
        for topic in join.topics:
            yield from list_topic_nodes(topic, catalog)
        yield GraphNode(
            id=source,
            kind="join",
            name=f"on {', '.join(join.left.on)}",
            details=join.describe_interval(),
            inputs=[GraphInput(node=topic, is_repartitioned=True) for topic in join.topics],
            topic=source,
            reads=[source],
        )
    elif source in catalog.event_topics:
        yield from list_topic_nodes(source, catalog)
    for lookup in pipeline.join:
        topic = catalog.kafka.topic(lookup.topic)
        inputs.append(GraphInput(node=topic))
        details = f"{', '.join(lookup.fields)} by {lookup.key}"
        yield GraphNode(id=topic, kind="lookup", name=lookup.name, details=details, topic=topic)
    yield GraphNode(
        id=pipeline.result_topic,
        kind="pipeline",
        name=pipeline.name,
        details=f"{pipeline.window.describe()}, {'by ' + ', '.join(pipeline.key) if pipeline.key else 'in total'}",
        inputs=inputs,
        topic=pipeline.result_topic,
        reads=[pipeline.source],
    )


def list_rule_nodes(catalog: Catalog, pipelines: Sequence[PipelineOutline]) -> list[GraphNode]:
    """Return the nodes of the alert rules on some pipelines."""
    return [
        GraphNode(
            id=f"rule:{rule.name}",
            kind="rule",
            name=rule.name,
            details=type(rule.condition).__name__ + (f" of {rule.column}" if rule.column else ""),
            inputs=[GraphInput(node=pipeline.result_topic)],
        )
        for rule in graph_of(catalog).alerts
        for pipeline in pipelines
        if pipeline.name == rule.pipeline
    ]
