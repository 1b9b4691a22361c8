"""Sums the CPU time, changed rows and state size of each view over all partitions, for `fluvial status` and `fluvial explain`.

Workers write these figures into the manifest of each checkpoint. One view's figures in one manifest are a "report".
"""

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.worker.usage import RECENT_SECONDS, USAGE

# An idle or stopped partition writes no checkpoints, so its last load must not count for ever.
STALE_SECONDS = 2 * RECENT_SECONDS


@dataclass(frozen=True, slots=True)
class MeasuredCost:
    """The cost of a view or step. CPU time and rows count since it was built; ``recent_cores`` is about a minute's mean."""

    cpu_seconds: float = 0.0
    recent_cores: float = 0.0
    changed_rows: int = 0
    state_bytes: int = 0

    def __add__(self, other: "MeasuredCost") -> "MeasuredCost":
        return MeasuredCost(
            round(self.cpu_seconds + other.cpu_seconds, 6),
            round(self.recent_cores + other.recent_cores, 6),
            self.changed_rows + other.changed_rows,
            self.state_bytes + other.state_bytes,
        )


@dataclass(frozen=True, slots=True)
class ViewCost:
    """The measured cost of a view.

    Attributes:
        digest: identifies the plan that was measured.
        total: the cost of the whole view, including the work between its steps.
        steps: the cost of each node of that plan, by its number from 1.
        slowed_by: the view itself if a worker has found it slow, or the slow view whose thread it shares.
    """

    view: str
    digest: str
    total: MeasuredCost
    steps: Mapping[int, MeasuredCost]
    slowed_by: str | None = None


def find_view_costs(manifests: Mapping[StateId, Manifest], views: Iterable[str]) -> tuple[ViewCost, ...]:
    """Return the costs of some views, the most expensive first. A view without measurements is left out."""
    reports = defaultdict[str, list[Mapping[str, Any]]](list)
    for place, manifest in manifests.items():
        if place.is_seed or (usage := manifest.values.get(USAGE)) is None:
            continue
        for view, report in usage["views"].items():
            reports[view].append({**report, "at": usage["at"], "slowed_by": usage.get("slowed_by", {}).get(view)})
    costs = [_sum_partitions(view, reports[view]) for view in views if view in reports]
    # Loads are shown in tenths of a percent. Smaller differences would make idle views seem unsorted.
    return tuple(
        sorted(costs, key=lambda cost: (-round(cost.total.recent_cores, 3), -cost.total.cpu_seconds, cost.view))
    )


def _sum_partitions(view: str, reports: list[Mapping[str, Any]]) -> ViewCost:
    # After a rebuild, some checkpoints can still belong to the replaced plan.
    newest = max(reports, key=lambda report: (report["generation"], report["at"]))
    total = MeasuredCost()
    slowed_by = None
    steps = defaultdict[int, MeasuredCost](MeasuredCost)
    for report in reports:
        if (report["generation"], report["digest"]) != (newest["generation"], newest["digest"]):
            continue
        total += _parse_cost(report["total"], report["at"])
        if not _is_stale(report["at"]):
            slowed_by = slowed_by or report["slowed_by"]
        for number, figures in report["steps"].items():
            steps[int(number) + 1] += _parse_cost(figures, report["at"])
    return ViewCost(view, newest["digest"], total, dict(sorted(steps.items())), slowed_by)


def _is_stale(reported_at: float) -> bool:
    return time.time() - reported_at > STALE_SECONDS


def _parse_cost(figures: list[Any], reported_at: float) -> MeasuredCost:
    cpu_seconds, cores, changed_rows, state_bytes = figures
    return MeasuredCost(cpu_seconds, 0.0 if _is_stale(reported_at) else cores, changed_rows, state_bytes)
