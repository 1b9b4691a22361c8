"""The response models of the dataflow graph in ``GET /v1/declaration``: topics, views and alert rules, and what each reads."""

from typing import Literal

from pydantic import BaseModel, Field

NodeKind = Literal["external", "topic", "view", "rule"]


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
    """A declared topic, view or alert rule."""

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
