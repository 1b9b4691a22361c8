"""Turns the branches of a stage into the components of a checkpoint, and back.

A branch's component has its offset, its counts, its state as named arrays, and the fingerprint of its declaration, by which a
restore detects an edit. The "source" of a view is the table that it reads. A view that shares the state of its source stores no
copy of that state.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.snapshots import part_of
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX
from fluvial.stream_apps.declare.digest_suffixes import list_stored_forms
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.branch import Branch
from fluvial.stream_apps.worker.left_out import PAUSED, Components, select_left_out
from fluvial.stream_apps.worker.operators.protocol import Arrays
from fluvial.stream_apps.worker.rebuilds import REPLACED_VIEW_PREFIX, StageRebuilds
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE, are_equal


class BranchCodec:
    """Encodes and restores the branches of one partition.

    Attributes:
        left_out: the restored components of steps that this worker does not run.
        declarations: the stored descriptions of those steps, which later checkpoints keep too.
        has_outdated_digests: whether a restored component has an earlier form of its digest, which the next checkpoint replaces.
    """

    def __init__(self, plan: TopicPlan, partition: int, rebuilds: StageRebuilds) -> None:
        self._plan = plan
        self._place = f"{plan.topic}[{partition}]"
        self._rebuilds = rebuilds
        self.left_out: Components = {}
        self.declarations: dict[str, Any] = {}
        self.has_outdated_digests = False

    def encode(self, branches: Sequence[Branch]) -> dict[str, dict[str, Any]]:
        """Return the components of some branches, by name."""
        return {branch.step.name: self._encode_branch(branch) for branch in branches}

    def _encode_branch(self, branch: Branch) -> dict[str, Any]:
        operator = branch.operator
        return {
            "fingerprint": operator.digest,
            "generation": self._rebuilds.generation(operator.name),
            "next_offset": branch.next_offset,
            "records": branch.records,
            "dead_lettered": branch.dead_lettered,
            "skipped": branch.skipped,
            **({"moved": branch.moved} if branch.moved else {}),
            "owner": operator.name,
            "head": operator.name,
            "arrays": operator.state(),
            **operator.summarize(),
            **({SHARES: operator.shares} if operator.shares else {}),
            **({"sends_for": others} if (others := operator.sends_for) else {}),
            **({PAUSED: branch.pause.reason} if branch.pause else {}),
        }

    def restore(
        self, branches: Sequence[Branch], snapshot: Mapping[str, Any], report_progress: Callable[[], None]
    ) -> list[str]:
        """Restore new branches. Return the names of those that the snapshot lacks."""
        # Older checkpoints have only the counts of the stage, which are the same except for a branch that was behind.
        counts = {name: snapshot.get(name, 0) for name in ("records", "dead_lettered", "skipped")}
        components = {name: counts | one for name, one in self._rebuilds.current_components(snapshot).items()}
        self.left_out = select_left_out(components, {step.name for step in self._plan.steps})
        self.declarations = {name: one for name, one in snapshot.get("declared", {}).items() if name in self.left_out}
        stored = {branch: components[branch.step.name] for branch in branches if branch.step.name in components}
        for branch, component in stored.items():
            branch.next_offset = int(component["next_offset"])
            self._rebuilds.read_events_of(branch.step.name, component.get("sends_for", ()))
        self.share_sources({branch: component["arrays"] for branch, component in stored.items()})
        for branch, component in stored.items():
            self._restore_branch(branch, component)
            report_progress()
        return [branch.step.name for branch in branches if branch not in stored]

    def share_sources(self, states: Mapping[Branch, Arrays]) -> None:
        """Before branches are restored from ``states``, let those with equal copies of a table's state use one object for it.

        A lender is the table's own branch, or else the first view with that copy.
        """
        source_names = {branch.step.source for branch in states}
        lenders = {branch: arrays for branch, arrays in states.items() if branch.step.name in source_names}
        for branch, arrays in states.items():
            if branch.step.source is None or not (source_arrays := part_of(SOURCE, arrays)):
                continue
            offset = branch.next_offset
            for lender, lent_arrays in lenders.items():
                has_same_events = self._rebuilds.skip_same_events(lender.step.name, branch.step.name, offset)
                if lender.next_offset == offset and has_same_events and are_equal(source_arrays, lent_arrays):
                    branch.operator.share(lender.operator)
                    break
            else:
                lenders[branch] = source_arrays

    def _restore_branch(self, branch: Branch, stored: Mapping[str, Any]) -> None:
        operator = branch.operator
        # The stored digest may lack the suffix that covers the definitions which Python functions use.
        if stored["fingerprint"] not in list_stored_forms(operator.digest):
            operator.check_libraries(stored["fingerprint"])
            # Its rows would have other values, but the write timestamps of the existing ones.
            subject = operator.name.removeprefix(REPLACED_VIEW_PREFIX).replace(TABLE_PREFIX, "table ")
            raise CheckpointError(f"{subject} has changed since the last checkpoint of {self._place}", hint=APPLY_HINT)
        self.has_outdated_digests |= stored["fingerprint"] != operator.digest
        operator.restore(stored["arrays"])
        branch.records = int(stored["records"])
        branch.dead_lettered = int(stored["dead_lettered"])
        branch.skipped = int(stored["skipped"])
        branch.moved = int(stored.get("moved", 0))
