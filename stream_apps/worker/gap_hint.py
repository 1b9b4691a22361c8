"""What an operator can do when Kafka has deleted records that a worker has not processed."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from faust.types import TP

from fluvial.base.formats.parsing.timestamps import readable_utc
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.gaps import Gap
from fluvial.stream_apps.worker.stage import Branch, PartitionStage


@dataclass(frozen=True, slots=True)
class GapAdvisor:
    """Explains the gaps in a worker's partitions. ``stages`` returns the assigned ones."""

    stages: Callable[[], Mapping[TP, PartitionStage]]

    def find_readers(self, gap: Gap) -> list[str]:
        """Return the owners of the steps that need deleted records."""
        return [stage.rebuilds.owner(branch.head.name) for stage, branch in self._find_branches(gap)]

    def can_skip(self, gap: Gap) -> bool:
        """Return whether these steps could continue after the gap."""
        return all(_can_skip(stage, branch) for stage, branch in self._find_branches(gap))

    def describe_choices(self, gaps: Sequence[Gap]) -> str:
        """Return the possible commands."""
        if not all(gap.lost for gap in gaps):
            return f"new rows would lose against those from the longer log: {APPLY_HINT}"
        readers = sorted({name for gap in gaps for name in self.find_readers(gap)})
        # A declared rekeyed topic is named like a topic, and only tables can be rebuilt by name.
        tables = ",".join(name for name in readers if "." not in name) or "PIPELINE"
        rebuild = (
            f"compute the rows again: `fluvial apply --rebuild {tables}`, with --archive DIR if `fluvial archive` has the "
            "deleted events, or with --incomplete to do without them. Until then, the tables keep their rows"
        )
        if any(_is_routed_table(stage, branch) for gap in gaps for stage, branch in self._find_branches(gap)):
            return f"the table's own topic may still have these records, so don't skip them. Instead, {rebuild}"
        refusing = (one.step for gap in gaps for stage, one in self._find_branches(gap) if not _can_skip(stage, one))
        if views := ",".join(sorted({step.owner for step in refusing if step.source})):
            return (
                f"{views} cannot skip other records than the views that share the same work. Leave them out with "
                f"--pipelines, and compute their rows again from the stored tables: `fluvial apply --rebuild {views}`"
            )
        if all(self._has_stored_records(gap) for gap in gaps):
            return (
                "the view is new or was left out, or its checkpoints are lost or damaged. "
                f"1. Compute the rows again from the stored tables: `fluvial apply --rebuild {tables}`. "
                f"2. Or, with incomplete results, {self._describe_skipping(gaps)}"
            )
        if not all(map(self.can_skip, gaps)):
            return f"these records are intermediate results, which --from-available cannot skip. Instead, {rebuild}"
        if not any(branch.records for gap in gaps for _, branch in self._find_branches(gap)):
            return (
                "no checkpoint covers the deleted records: the checkpoints are lost or damaged, or the view is new. "
                f"1. {rebuild}. 2. Only if no worker has ever read these records, {self._describe_skipping(gaps)}"
            )
        return (
            f"1. {self._describe_skipping(gaps)}. 2. Or {rebuild}. "
            "3. Keep records longer than a worker may be down, or a table left out: increase the topic's retention.ms"
        )

    def _has_stored_records(self, gap: Gap) -> bool:
        """Return whether only views lack the records, whose table has stored them."""
        steps = [branch.step for _, branch in self._find_branches(gap)]
        return bool(steps) and all(step.source is not None for step in steps)

    def _describe_skipping(self, gaps: Sequence[Gap]) -> str:
        options = " ".join(f"--from-available {gap.choice}" for gap in gaps)
        command = f"continue without them, once; the ledger counts them as skipped: fluvial worker {options}"
        spans = []
        for gap in gaps:
            times = [branch.head.newest_ms for _, branch in self._find_branches(gap)]
            if known_times := [time for time in times if time is not None]:
                spans.append(_span(gap, min(known_times)))
        if not spans:
            return (
                f"{command}. Then repeat each `fluvial erase` of that time. If you publish a table's records again, "
                "`fluvial apply --rebuild TABLE` declares its gap repaired"
            )
        return (
            f"{command}; windows that lack events: {'; '.join(spans)}. If `fluvial archive` has them, then recompute "
            "these windows with fluvial replay PIPELINE --archive DIR --from … --to …"
        )

    def _find_branches(self, gap: Gap) -> list[tuple[PartitionStage, Branch]]:
        stage = self.stages().get(TP(gap.topic, gap.partition))
        return [] if stage is None else [(stage, branch) for branch in stage.branches_before(gap.first)]


def _is_routed_table(stage: PartitionStage, branch: Branch) -> bool:
    return stage.plan.is_routed and any(branch.head.name == table.name for table in stage.plan.tables)


def _can_skip(stage: PartitionStage, branch: Branch) -> bool:
    """After a gap of its own, a view would send other rows than the views that send under the same names."""
    if _is_routed_table(stage, branch):  # `fluvial apply` routes the records again
        return False
    head = branch.head
    recipient = (head.name, stage.rebuilds.generation(head.name))
    shares_names = head.sends_for or any(recipient in other.head.sends_for for other in stage.branches)
    return branch.step.can_skip_records and (bool(head.shares) or not shares_names)


def _span(gap: Gap, newest_ms: int) -> str:
    # The record's timestamp can be the broker's (LogAppendTime): it says when an event was published, not its event time.
    since = f"event time {readable_utc(newest_ms)}"
    until = (
        "the first remaining record"
        if gap.first_ms is None
        else f"the records published at {readable_utc(gap.first_ms)}"
    )
    return f"{gap.topic}[{gap.partition}] from about {since} to {until}"
