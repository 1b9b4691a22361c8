"""Finds the views that workers have paused after an error, for status reports and for commands that wait for a view.

A worker notes the error in the view's component of the manifest. A view that the worker has "left out", and so does not run at
all, is not reported.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED


@dataclass(frozen=True, slots=True)
class PausedView:
    """A paused view. ``partitions`` have the form ``readings[0]``. ``reason`` is the error in the first, with the next step."""

    view: str
    partitions: tuple[str, ...]
    reason: str

    @property
    def problem(self) -> str:
        """Says which view is paused, and where."""
        place = self.partitions[0] if len(self.partitions) == 1 else f"{len(self.partitions)} partitions"
        return f"view {self.view} is paused in {place}"


def find_paused_views(manifests: Mapping[StateId, Manifest]) -> tuple[PausedView, ...]:
    """Return the paused views in the checkpoints of some partitions."""
    reasons = defaultdict[str, dict[str, str]](dict)
    for place in sorted(manifests, key=lambda place: (place.topic, place.partition)):
        for component in manifests[place].values.get("components", {}).values():
            if PAUSED in component and not component.get(IS_LEFT_OUT):
                reasons[component["owner"]][f"{place.topic}[{place.partition}]"] = component[PAUSED]
    return tuple(
        PausedView(view, tuple(by_partition), next(iter(by_partition.values())))
        for view, by_partition in sorted(reasons.items())
    )
