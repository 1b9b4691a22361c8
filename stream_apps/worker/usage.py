"""What each view has cost in one partition: CPU time, changed rows and the size of its state.

These are measurements, so they are no part of a stage's state, and decide no output. The writer of checkpoints adds them to the
manifest, where commands find those of all workers, and the next owner of the partition continues the totals.

In this file, the "steps" of a view are the nodes of its plan.
"""

import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

# In a manifest: the result of `PartitionUsage.report`.
USAGE = "usage"
# The recent load is averaged over at least this time, unless the worker has had the partition for a shorter time.
RECENT_SECONDS = 60.0


@dataclass(slots=True)
class Usage:
    """The CPU time, changed rows and state of a view, or of one of its steps. An update counts as two changed rows."""

    cpu_seconds: float = 0.0
    changed_rows: int = 0
    state_bytes: int = 0


@dataclass(slots=True)
class ViewMeter:
    """Collects the usage of one view in one partition.

    It outlives the view's operators, which are replaced when the view fails or moves to a thread of its own.

    Attributes:
        digest: the digest of the view's plan.
        steps: the usage of each node that runs in this partition, by its number.
        total: the usage of the whole view, including the work between the steps. Its rows are the published ones.
    """

    digest: str
    generation: int
    steps: Mapping[int, Usage]
    total: Usage = field(default_factory=Usage)
    # At the start and at each report: the time, and the CPU seconds of `_usages`.
    _samples: deque[tuple[float, list[float]]] = field(default_factory=deque)

    def __post_init__(self) -> None:
        self._add_sample()

    @property
    def _usages(self) -> list[Usage]:
        return [self.total, *self.steps.values()]

    def _add_sample(self) -> None:
        now = time.monotonic()
        self._samples.append((now, [usage.cpu_seconds for usage in self._usages]))
        while len(self._samples) > 1 and now - self._samples[1][0] >= RECENT_SECONDS:
            self._samples.popleft()

    def report(self) -> dict[str, Any]:
        """Return plain values. The total and each step are ``[cpu_seconds, recent_cores, changed_rows, state_bytes]``."""
        self._add_sample()
        began_at, earlier_cpu_seconds = self._samples[0]
        seconds = max(time.monotonic() - began_at, 1.0)
        figures = []
        for usage, earlier in zip(self._usages, earlier_cpu_seconds, strict=True):
            cores = (usage.cpu_seconds - earlier) / seconds
            figures.append([round(usage.cpu_seconds, 6), round(cores, 6), usage.changed_rows, usage.state_bytes])
        steps = dict(zip(map(str, self.steps), figures[1:], strict=True))
        return {"digest": self.digest, "generation": self.generation, "total": figures[0], "steps": steps}

    def restore(self, report: Mapping[str, Any]) -> None:
        """Continue the totals of a report, unless the view was rebuilt since."""
        if (report["digest"], report["generation"]) != (self.digest, self.generation):
            return
        for usage, figures in zip(self._usages, [report["total"], *report["steps"].values()], strict=False):
            usage.cpu_seconds, _, usage.changed_rows, usage.state_bytes = figures
        self._samples.clear()
        self._add_sample()


@dataclass(slots=True)
class PartitionUsage:
    """The meters of one partition, by view.

    ``slowed_by`` has an entry for each view that runs apart from the others because of a slow view: the name of that slow view.
    """

    meters: dict[str, ViewMeter] = field(default_factory=dict)
    slowed_by: dict[str, str] = field(default_factory=dict)

    def report(self) -> dict[str, Any]:
        """Return plain values, with their time in seconds since 1970."""
        views = {view: meter.report() for view, meter in self.meters.items()}
        return {"at": time.time(), "views": views, "slowed_by": self.slowed_by}

    def restore(self, report: Mapping[str, Any]) -> None:
        """Continue the totals of a report."""
        for view in self.meters.keys() & report["views"].keys():
            self.meters[view].restore(report["views"][view])


def count_changed_rows(manifest_values: Mapping[str, Any], view: str) -> int:
    """Return how many changes a view and its steps had made in a partition, as of a checkpoint."""
    report = manifest_values.get(USAGE, {}).get("views", {}).get(view)
    if report is None:
        return 0
    return sum(changed_rows for _, _, changed_rows, _ in (report["total"], *report["steps"].values()))
