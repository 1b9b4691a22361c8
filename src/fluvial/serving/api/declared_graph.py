"""The declared graph, without the topics that only carry copies: what reads what."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

from pydantic import BaseModel, Field

from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.sql.definitions import SqlTable, View
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.costs import describe_node, estimate_costs, name_strategy
from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView

NodeKind = Literal["external", "topic", "lookup", "join", "pipeline", "view", "rule"]


class GraphInput(BaseModel):
    """An edge that leads to a node."""

    node: str = Field(description="the id of its start")
    is_repartitioned: bool = False


class PlanStep(BaseModel):
    """A step of a view, as `fluvial explain` shows it."""

    description: str
    inputs: list[int] = Field(description="the steps that it reads, counted from 1")
    strategy: str = Field(description="how it finds its changed rows")
    costs: list[str] = Field(description="the work for one changed row")


class GraphNode(BaseModel):
    """A declared topic, lookup, join, pipeline, view or alert rule."""

    id: str
    kind: NodeKind
    name: str
    details: str = ""
    inputs: list[GraphInput] = []
    topic: str | None = Field(None, description="the full name of the topic that has its records")
    reads: list[str] = Field([], description="the topics in which workers or copiers can be behind with it")
    table: str | None = Field(None, description="of a topic: the name in SQL of the table that stores its rows")
    sql: str | None = Field(None, description="the SELECT of a view")
    steps: list[PlanStep] = Field([], description="the plan of a view")


def describe_graph(
    catalog: Catalog,
    pipelines: Sequence[PlannedPipeline],
    views: Sequence[PlannedView] = (),
    tables: Sequence[SqlTable] = (),
) -> list[GraphNode]:
    """Return the nodes of some of a catalog's pipelines, views and tables, of what they read, and of their alert rules."""
    nodes = {node.id: node for pipeline in pipelines for node in _nodes_of(pipeline, catalog)}
    nodes |= {node.id: node for table in tables for node in _nodes_of_table(table, catalog)}
    result_topics = {view.name: view.result_topic for view in views}
    nodes |= {view.result_topic: _describe_view(view, result_topics) for view in views}
    rules = [
        GraphNode(
            id=f"rule:{rule.name}",
            kind="rule",
            name=rule.name,
            details=type(rule.condition).__name__ + (f" of {rule.column}" if rule.column else ""),
            inputs=[GraphInput(node=pipeline.result_topic)],
        )
        for rule in catalog.alerts
        for pipeline in pipelines
        if pipeline.name == rule.pipeline
    ]
    rules += [
        GraphNode(
            id=f"rule:{view.name}",
            kind="rule",
            name=view.name,
            details="an alert for each row",
            inputs=[GraphInput(node=view.result_topic)],
        )
        for view in views
        if view.declared.alert
    ]
    return [*nodes.values(), *rules]


def _nodes_of(pipeline: PlannedPipeline, catalog: Catalog) -> Iterator[GraphNode]:
    """Yield the node of a pipeline, after those of its inputs that are no pipelines. Topics are the ids of their nodes."""
    source = pipeline.rekey.source if pipeline.rekey else pipeline.source
    inputs = [GraphInput(node=source, is_repartitioned=pipeline.rekey is not None)]
    if (join := pipeline.stream_join) is not None:
        for topic in join.topics:
            yield from _topic_nodes(topic, catalog)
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
        yield from _topic_nodes(source, catalog)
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


def _nodes_of_table(table: SqlTable, catalog: Catalog) -> Iterator[GraphNode]:
    *external, node = _topic_nodes(table.topic, catalog)
    yield from external
    if table.primary_key:
        details = f"primary key {', '.join(table.primary_key)}"
    else:
        details = f"events by {', '.join(filter(None, (table.key, table.time)))}".removesuffix(" by ")
    yield node.model_copy(update={"table": table.name, "details": details})


def _list_inputs(reader: View, view: PlannedView, result_topics: Mapping[str, str]) -> Iterator[str]:
    """Yield the nodes that a SELECT names. One without a node, such as a plain view, stands for those that it reads."""
    from fluvial.stream_apps.plan.views.references import find_references  # loads DuckDB

    tables = {name.lower(): table for name, table in view.tables.items()}
    upstream = {other.name.lower(): other for other in view.upstream}
    for name in dict.fromkeys(reference.name.lower() for reference in find_references(reader)):
        if name in tables:
            yield tables[name].topic
        elif upstream[name].name in result_topics:
            yield result_topics[upstream[name].name]
        else:
            yield from _list_inputs(upstream[name], view, result_topics)


def _describe_view(view: PlannedView, result_topics: Mapping[str, str]) -> GraphNode:
    topics = dict.fromkeys(_list_inputs(view.declared, view, result_topics))
    key = ", ".join(filter(None, (*view.layout.key, view.layout.time)))
    return GraphNode(
        id=view.result_topic,
        kind="view",
        name=view.name,
        details=f"by {key}" if key else "without a key",
        inputs=[GraphInput(node=topic, is_repartitioned=SHUFFLE in view.topics) for topic in topics],
        topic=view.result_topic,
        # Which version is deployed can change while the page is open.
        reads=list(dict.fromkeys([*view.topics.values(), *view.original.topics.values()])),
        sql=view.declared.text,
        steps=[
            PlanStep(
                description=describe_node(view, node),
                inputs=[view.nodes.index(one) + 1 for one in node.inputs],
                strategy=name_strategy(node),
                costs=[cost.work for cost in estimate_costs(view, node)],
            )
            for node in view.nodes
        ],
    )


def _topic_nodes(name: str, catalog: Catalog) -> Iterator[GraphNode]:
    topic, inputs = catalog.event_topics[name], []
    if topic.source is not None:
        external = f"external:{topic.source.topic}"
        inputs.append(GraphInput(node=external))
        theirs = topic.source.topic
        yield GraphNode(
            id=external, kind="external", name=theirs, details=topic.source.format, topic=theirs, reads=[theirs]
        )
    yield GraphNode(
        id=name,
        kind="topic",
        name=name.removeprefix(catalog.kafka.topic_prefix),
        details=topic.event,
        inputs=inputs,
        topic=name,
        reads=[name],
    )
