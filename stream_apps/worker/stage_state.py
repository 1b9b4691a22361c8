"""Turns the branches of a stage into the components of a checkpoint, and back."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, part_of
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.left_out import PAUSED, Components, repetition_name, select_left_out
from fluvial.stream_apps.worker.operators.protocol import Arrays, Operator
from fluvial.stream_apps.worker.rebuilds import StageRebuilds, operator_owners
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE, are_equal


class BranchCodec:
    """Encodes and restores the branches of one partition.

    Attributes:
        left_out: the restored components of steps that this worker does not run.
        declarations: the `Step.describe` of these.
        has_outdated_digests: whether it has restored a state whose digest has no suffix, and so misses some edits.
    """

    def __init__(self, plan: TopicPlan, partition: int, rebuilds: StageRebuilds) -> None:
        self._plan = plan
        self._place = f"{plan.topic}[{partition}]"
        self._rebuilds = rebuilds
        self.left_out: Components = {}
        self.declarations: dict[str, Any] = {}
        self.has_outdated_digests = False

    def encode(self, branches: Sequence[Branch], buffer: SnapshotBuffer) -> dict[str, dict[str, Any]]:
        """Return the components of some branches, by operator."""
        return {
            operator.name: {
                "fingerprint": operator.fingerprint.digest,
                "generation": self._rebuilds.generation(operator.name),
                "next_offset": branch.next_offset,
                "records": branch.records,
                "dead_lettered": branch.dead_lettered,
                "skipped": branch.skipped,
                **({"moved": branch.moved} if branch.moved else {}),
                "owner": self._rebuilds.owner(operator.name),
                "head": branch.step.name,
                "arrays": operator.state(buffer),
                **operator.summarize(),
                **({SHARES: operator.shares} if operator.shares else {}),
                **({"sends_for": others} if (others := operator.sends_for) else {}),
                **({PAUSED: branch.pause.reason} if branch.pause else {}),
            }
            for branch in branches
            for operator in branch.operators
        }

    def restore(
        self, branches: list[Branch], snapshot: Mapping[str, Any], report_progress: Callable[[], None]
    ) -> list[str]:
        """Restore new branches, and add one for each follower that is behind. Return the names of missing operators."""
        # Older checkpoints have only the counts of the stage, which are the same except for a branch that was behind.
        counts = {name: snapshot.get(name, 0) for name in ("records", "dead_lettered", "skipped")}
        components = {name: counts | one for name, one in self._rebuilds.current_components(snapshot).items()}
        self._refuse_moved_pipelines(components)
        self.left_out = select_left_out(components, operator_owners(self._plan))
        self.declarations = {name: one for name, one in snapshot.get("declared", {}).items() if name in self.left_out}
        stored = {branch: components[branch.head.name] for branch in branches if branch.head.name in components}
        for branch, component in stored.items():
            branch.next_offset = int(component["next_offset"])
            self._rebuilds.read_events_of(branch.head.name, component.get("sends_for", ()))
        self.share_sources({branch: component["arrays"] for branch, component in stored.items()})
        missing = []
        for branch in list(branches):
            missing += self._restore_branch(branch, components, branches)
            report_progress()
        return missing

    def share_sources(self, states: Mapping[Branch, Arrays]) -> None:
        """Before branches get these states, let those with equal states of their `Step.source` use one object for it."""
        source_names = {branch.step.source for branch in states}
        lenders = {branch: arrays for branch, arrays in states.items() if branch.step.name in source_names}
        for branch, arrays in states.items():
            if branch.step.source is None or not (source_arrays := part_of(SOURCE, arrays)):
                continue
            offset = branch.next_offset
            for lender, lent_arrays in lenders.items():
                has_same_events = self._rebuilds.skip_same_events(lender.step.name, branch.step.name, offset)
                if lender.next_offset == offset and has_same_events and are_equal(source_arrays, lent_arrays):
                    branch.head.share(lender.head)
                    break
            else:
                lenders[branch] = source_arrays

    def _restore_branch(self, branch: Branch, components: Components, branches: list[Branch]) -> list[str]:
        head = components.get(branch.head.name)
        if head is None:
            return [branch.head.name]
        self._restore_operator(branch.head, head)
        branch.next_offset = int(head["next_offset"])
        branch.records = int(head["records"])
        branch.dead_lettered = int(head["dead_lettered"])
        branch.skipped = int(head["skipped"])
        branch.moved = int(head.get("moved", 0))
        missing = []
        for follower in list(branch.followers):
            stored = components.get(follower.name)
            if stored is not None and int(stored["next_offset"]) == branch.next_offset:
                self._restore_operator(follower, stored)
            elif not follower.start_after(head["arrays"]) and branch.next_offset:
                branch.followers.remove(follower)
                repeating = branch.head.repeat(repetition_name(follower.name, branch.head.name))
                first_offset = self._rebuilds.first_offset(repeating.name)
                branches.append(Branch(branch.step, repeating, [follower], first_offset, repeats=branch))
                missing += [follower.name] if self._restore_branch(branches[-1], components, branches) else []
        return missing

    def _restore_operator(self, operator: Operator, stored: Mapping[str, Any]) -> None:
        if not operator.fingerprint.matches(stored["fingerprint"]):
            operator.check_libraries(stored["fingerprint"])
            # Its rows would have other values, but the write timestamps of the existing ones.
            kind, _, name = operator.name.rpartition(":")
            subjects = {"alert": f"alert rule {name!r}", "rekey": f"what is copied to {name}", "table": f"table {name}"}
            problem = f"{subjects.get(kind, name)} has changed since the last checkpoint of {self._place}"
            raise CheckpointError(problem, hint=APPLY_HINT)
        self.has_outdated_digests |= stored["fingerprint"] != operator.fingerprint.digest
        operator.restore(stored["arrays"])

    def _refuse_moved_pipelines(self, components: Components) -> None:
        """Refuse a pipeline that has changed between reading this topic and reading copies: its rows have other offsets."""
        for step in self._plan.steps:
            if any(name in components for name in step.exclusive_names):
                raise CheckpointError(
                    f"{step.owner} has changed since the last checkpoint of {self._place}: it is "
                    f"{'no longer' if step.name == step.owner else 'now'} repartitioned, as `fluvial explain` shows",
                    hint=APPLY_HINT,
                )
