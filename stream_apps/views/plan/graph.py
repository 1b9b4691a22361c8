"""The graph of all views that run on one topic. Each plan is one vertex, however many views read it.

readings ─┬─ hours ─┬─ days ── top_days        one group
          │         └─ peaks
          └─ latest                            another, which can run in a second thread
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Self

from fluvial.stream_apps.views.plan.planned import PlannedView


class Vertex(NamedTuple):
    """Names a plan. While a view is changed, it has two. An edit can renumber ``outputs`` and keep the digest."""

    name: str
    digest: str
    outputs: tuple[str, ...]

    @classmethod
    def of(cls, view: PlannedView) -> Self:
        """Return the vertex of a view's own nodes."""
        return cls(view.name, view.digest, view.outputs)


class GraphPlan(NamedTuple):
    """The vertices of a topic, each after its inputs.

    Attributes:
        upstream: those on which each depends, directly or not.
        groups: a number that is equal for connected vertices.
    """

    upstream: Mapping[Vertex, tuple[Vertex, ...]]
    groups: Mapping[Vertex, int]


def plan_graph(views: Iterable[PlannedView], topic: str) -> GraphPlan:
    """Return the graph of some views, and of those that they read."""
    upstream = {
        Vertex.of(part): tuple(map(Vertex.of, list_parts(part, topic)[:-1]))
        for view in views
        for part in list_parts(view, topic)
    }
    groups: dict[Vertex, int] = {}
    for number, (vertex, inputs) in enumerate(upstream.items()):
        connected = {groups[other] for other in inputs}
        groups |= {other: number for other, group in groups.items() if group in connected}
        groups[vertex] = number
    return GraphPlan(upstream, groups)


def list_parts(view: PlannedView, topic: str) -> list[PlannedView]:
    """Return the plans that a view needs on a topic. Its own is the last."""
    return [part for part in view.parts if topic in part.topics.values()]
