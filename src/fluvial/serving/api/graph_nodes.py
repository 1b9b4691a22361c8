"""The nodes of the declared graph."""

from collections.abc import Iterator
from typing import Literal

from pydantic import BaseModel, Field

from fluvial.stream_apps.plan.graph import Catalog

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


def list_topic_nodes(name: str, catalog: Catalog) -> Iterator[GraphNode]:
    """Yield the node of an event topic, after that of its external source."""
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
