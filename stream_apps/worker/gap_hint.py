"""Tells a worker who is affected by a gap and whether it can be skipped, and words the advice for the operator.

A gap means that Kafka does not have the offset that a partition needs next. Either records were deleted unread (`Gap.lost`), or
the log ends before that offset.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from faust.types import TP

from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.gaps import GAP_HINT, Gap
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.stage import PartitionStage


@dataclass(frozen=True, slots=True)
class GapAdvisor:
    """Explains the gaps in a worker's partitions. ``stages`` returns the stages of the assigned partitions."""

    stages: Callable[[], Mapping[TP, PartitionStage]]

    def find_readers(self, gap: Gap) -> list[str]:
        """Return the names of the tables and views that need deleted records."""
        return [branch.step.name for _, branch in self._find_branches(gap)]

    def can_skip(self, gap: Gap) -> bool:
        """Return whether all tables and views that need the deleted records could continue without them."""
        return all(_can_skip(stage, branch) for stage, branch in self._find_branches(gap))

    def describe_choices(self, gaps: Sequence[Gap]) -> str:
        """Return the advice for the error message about some gaps."""
        if not all(gap.lost for gap in gaps):
            return f"new rows would lose against those from the longer log: {APPLY_HINT}"
        return ". ".join([GAP_HINT, *self._describe_missing_states(gaps)])

    def _describe_missing_states(self, gaps: Sequence[Gap]) -> Iterator[str]:
        """Yield the advice to rebuild the tables and views that have processed nothing, and may have lost their state.

        `fluvial plan` only reads the manifests of checkpoints, so it does not see that the rest is damaged.
        """
        branches = (found for gap in gaps for found in self._find_branches(gap))
        owners = {branch.step.name for _, branch in branches if not branch.records}
        if names := ",".join(sorted(owners)):
            yield f"If it finds nothing, checkpoints are damaged: `fluvial apply --rebuild {names}`"

    def _find_branches(self, gap: Gap) -> list[tuple[PartitionStage, Branch]]:
        stage = self.stages().get(TP(gap.topic, gap.partition))
        return [] if stage is None else [(stage, branch) for branch in stage.branches_before(gap.first)]


def _is_routed_table(stage: PartitionStage, branch: Branch) -> bool:
    return stage.plan.is_routed and any(branch.step.name == table.name for table in stage.plan.tables)


def _can_skip(stage: PartitionStage, branch: Branch) -> bool:
    """Return whether a table or view can continue after a gap.

    Views that share work send shuffled rows in each other's names. Such a view cannot skip records on its own copy of the table,
    because it would then send other rows than the rest of them.
    """
    if _is_routed_table(stage, branch):  # `fluvial apply` routes the records again
        return False
    operator = branch.operator
    recipient = (operator.name, stage.rebuilds.generation(operator.name))
    shares_names = operator.sends_for or any(recipient in other.operator.sends_for for other in stage.branches)
    return branch.step.can_skip_records and (bool(operator.shares) or not shares_names)
