"""The unit in which the operators of a stage advance."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from fluvial.plan.steps import Step
from fluvial.stream_apps.isolation.suspended import Pause, SuspendedOperator
from fluvial.stream_apps.operators.protocol import Flow, Follower, Operator


@dataclass(slots=True, eq=False)
class Branch:
    """Operators that have processed the same records. Branches are independent of each other.

    Attributes:
        step: that of the head.
        head: reads the records.
        followers: read the rows of the head.
        next_offset: the offset after the processed records.
        records: how many these were.
        newest_record_ms: Kafka's timestamp of the last one since it was restored.
        dead_lettered: how many of them were invalid for the head.
        skipped: how many offsets were deleted before it read them.
        repeats: the branch whose rows the head computes again, until its followers have caught up and move there.
        saved: the suspended branch of its last snapshot, to which it goes back if it fails.
        pause: its failure, until it has got past that.
        seconds: how long its last batch has taken.
    """

    step: Step
    head: Operator
    followers: list[Follower] = field(default_factory=list)
    next_offset: int = 0
    records: int = 0
    dead_lettered: int = 0
    repeats: "Branch | None" = None
    newest_record_ms: int | None = None
    skipped: int = 0
    saved: "Branch | None" = None
    pause: Pause | None = None
    seconds: float = 0.0

    @property
    def is_suspended(self) -> bool:
        """Whether it is only a snapshot, which a lane continues."""
        return type(self.head) is SuspendedOperator

    @property
    def operators(self) -> list[Operator]:
        """All operators, in the order in which they process a batch."""
        return [self.head, *self.followers]

    def process(self, flow: Flow) -> None:
        """Pass a batch through the operators."""
        started = time.perf_counter()
        for part in self.head.split(flow):
            for operator in self.operators:
                operator.process(part)
        self.seconds = time.perf_counter() - started


def group_by_shared_work(branches: Sequence[Branch]) -> list[list[Branch]]:
    """Return groups that share no work, the slowest first. Within each, the branches keep their order."""
    groups: list[set[str]] = []
    for branch in branches:
        names = {branch.step.name, *branch.step.shared_names}
        linked = [group for group in groups if group & names]
        groups = [*(group for group in groups if not group & names), names.union(*linked)]
    members = ([branch for branch in branches if branch.step.name in group] for group in groups)
    return sorted(members, key=lambda group: -sum(branch.seconds for branch in group))
