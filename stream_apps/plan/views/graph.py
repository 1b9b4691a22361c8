"""The graph of all views that run on one topic. Each plan is one vertex, however many views read it.

readings ─┬─ hours ─┬─ days ── top_days        one group
          │         └─ peaks
          └─ latest                            another, which can run in a second thread

A view's parts are its own plan and the plans of the views whose changes it takes. Views that share a part, directly or not, form
a group. The worker's `ViewGraph` uses this module to find the vertices and the groups.
"""

from collections.abc import Iterable
from typing import NamedTuple

from fluvial.stream_apps.plan.views.planned import PlannedView


class Vertex(NamedTuple):
    """Identifies one plan of a view. While an edit is rolled out, the view has two vertices.

    ``outputs`` has the generated names of its result columns. An edit can change these and keep the digest.
    """

    name: str
    digest: str
    outputs: tuple[str, ...]


def number_groups(views: Iterable[PlannedView], topic: str) -> dict[str, int]:
    """Return the number of each view's group, by name. Views that are connected in any of their plans share a number."""
    groups: dict[str, int] = {}
    for number, view in enumerate(views):
        connected = {groups.setdefault(part.name, number) for part in list_parts(view, topic)}
        groups |= {name: number for name, group in groups.items() if group in connected}
    return groups


def list_parts(view: PlannedView, topic: str) -> list[PlannedView]:
    """Return the plans that a view needs on a topic. Its own is the last."""
    return [part for part in view.parts if topic in part.topics.values()]
