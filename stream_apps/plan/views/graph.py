"""The graph of all views that run on one topic. Each plan is one vertex, however many views read it.

readings ─┬─ hours ─┬─ days ── top_days        one group
          │         └─ peaks
          └─ latest                            another, which can run in a second thread
"""

from collections.abc import Iterable
from typing import NamedTuple

from fluvial.stream_apps.plan.views.planned import PlannedView


class Vertex(NamedTuple):
    """Names a plan. While a view is changed, it has two. An edit can renumber ``outputs`` and keep the digest."""

    name: str
    digest: str
    outputs: tuple[str, ...]


def number_groups(views: Iterable[PlannedView], topic: str) -> dict[str, int]:
    """Return a number for the name of each vertex. It is equal for those that are connected, in any of their plans."""
    groups: dict[str, int] = {}
    for number, view in enumerate(views):
        connected = {groups.setdefault(part.name, number) for part in list_parts(view, topic)}
        groups |= {name: number for name, group in groups.items() if group in connected}
    return groups


def list_parts(view: PlannedView, topic: str) -> list[PlannedView]:
    """Return the plans that a view needs on a topic. Its own is the last."""
    return [part for part in view.parts if topic in part.topics.values()]
