"""Applies the rebuilds that `fluvial apply` has recorded to the stage that runs one partition in a worker.

`StageRebuilds` tells the stage which states of a checkpoint are still valid, where a table or view without a state begins, and
which erased records each must skip. The functions answer similar questions about a whole deployment or checkpoint.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, RebuildInput
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedOffsets
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.keys import DIVISION, seed_name
from fluvial.stream_apps.checkpoints.table_lists import TABLE_PREFIX
from fluvial.stream_apps.plan.digests import SELECT_OF
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.first_offsets import FirstOffsets
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT, PAUSED
from fluvial.stream_apps.worker.operators.batch import EVENT, FILTERED, StageBatch
from fluvial.stream_apps.worker.shared_state import SHARES, SOURCE_HISTORY, attach_sources

# With the name of a view behind it, this names the replaced version, which runs while the view is rebuilt.
# Checkpoints store the prefix, so its text stays.
REPLACED_VIEW_PREFIX = "former:"
_NO_OFFSETS = np.zeros(0, np.int64)
# Routed records are named by their offset in the table's topic times this, plus their partition.
_ORIGIN_PARTITIONS = 1 << 16


def list_needed_seeds(deployment: DeploymentRecord, topic: str) -> set[str]:
    """Return the names of a topic's seeds that unfinished rebuilds begin with."""
    unfinished = (rebuild for rebuild in deployment.rebuilds.values() if rebuild.is_unfinished)
    seeded = (one for rebuild in unfinished for one in rebuild.inputs if one.seed or rebuild.archive)
    return {seed_name(topic, one.seed) for one in seeded if one.topic == topic}


def select_sql_components(snapshot: Mapping[str, Any]) -> dict[str, Any]:
    """Return the states of the tables and views in a checkpoint. Checkpoints of earlier releases may have other states too."""
    descriptions = snapshot.get("declared", {})
    return {
        name: component
        for name, component in snapshot["components"].items()
        if name.startswith(TABLE_PREFIX)
        or SELECT_OF + name in descriptions.get(name, {})
        or not component.keys().isdisjoint((SHARES, SOURCE_HISTORY))
    }


def drop_moved_components(snapshot: Mapping[str, Any], deployment: DeploymentRecord) -> Mapping[str, Any]:
    """Return a checkpoint without the tables and views that a resize has moved since."""
    if snapshot.get(DIVISION, 0) >= deployment.division.number:
        return snapshot
    moved_names = select_sql_components(snapshot)
    remaining = {
        part: {name: value for name, value in snapshot.get(part, {}).items() if name not in moved_names}
        for part in ("components", "ledger", "declared")
    }
    return {**snapshot, **remaining}


def view_generations(plans: Iterable[TopicPlan], deployment: DeploymentRecord) -> dict[str, int]:
    """Return the generation of each view and stored table of some plans."""
    return {step.name: deployment.generation(step.name) for plan in plans for step in plan.steps}


@dataclass(frozen=True, slots=True)
class _Seed:
    """The first state of a rebuild in one topic."""

    input: RebuildInput
    is_unfinished: bool

    @property
    def name(self) -> str:
        return seed_name(self.input.topic, self.input.seed)


class StageRebuilds:
    """The rebuilds of the operators of one partition. ``skipped_by_views`` has the erased records to ignore, by name."""

    def __init__(
        self,
        plan: TopicPlan,
        partition: int,
        deployment: DeploymentRecord,
        skipped_by_views: Mapping[str, ErasedOffsets] | None = None,
        *,
        first_offsets: FirstOffsets | None = None,
    ) -> None:
        self.deployment = deployment
        self._place = f"{plan.topic}[{partition}]"
        self._partition = partition
        self._is_routed = plan.is_routed
        self._names = [step.name for step in plan.steps]
        self._skipped_by_views = {
            name: _list_skipped((skipped_by_views or {}).get(name, NOTHING_ERASED), plan, partition)
            for name in self._names
        }
        self._rereading = {
            name: one
            for name in self._names
            if name in deployment.rebuilds
            for one in deployment.rebuilds[name].inputs
            if one.topic == plan.topic and partition < len(one.end_offsets)
        }
        self._seeded = {
            name: _Seed(one, deployment.rebuilds[name].is_unfinished)
            for name, one in self._rereading.items()
            if one.seed or deployment.rebuilds[name].archive
        }
        for step in plan.steps:
            if step.source in self._rereading and (table := deployment.table_rebuild(step.source)).differs_from_log:
                self._seeded.setdefault(step.name, _Seed(self._rereading[step.source], table.is_unfinished))
            own = self._rereading.get(step.name)
            if own is not None and own.seed and step.source in self._skipped_by_views:
                # A seeded view begins with its table's rows. Like the table, it removes erased rows at the erasure's mark.
                self._skipped_by_views[step.name] = self._skipped_by_views[step.source]
        self._seeded = {owner: one for owner, one in self._seeded.items() if not owner.startswith(REPLACED_VIEW_PREFIX)}
        self._first_offsets = {
            owner: by_topic[plan.topic][partition]
            for owner, by_topic in (first_offsets or {}).items()
            if partition < len(by_topic.get(plan.topic, ()))
        }

    def generation(self, operator: str) -> int:
        """Return the generation of an operator's state."""
        return self.deployment.generation(operator)

    def first_offset(self, operator: str) -> int:
        """Return where an operator without a state starts. It is the same for all workers, and so are its rows."""
        if operator in self._rereading:
            return self._rereading[operator].first_offsets[self._partition]
        return self._first_offsets.get(operator, 0)

    def current_components(self, snapshot: Mapping[str, Any]) -> dict[str, Any]:
        """Return the states in a checkpoint, except those that a rebuild has replaced.

        Raises:
            CheckpointError: a state has a higher generation than the deployment, so new rows would lose against the stored ones.
        """
        components: dict[str, Mapping[str, Any]] = {}
        for name, component in attach_sources(snapshot["components"]).items():
            stored = component.get("generation", snapshot["generation"])
            replaced = REPLACED_VIEW_PREFIX + name.removeprefix(REPLACED_VIEW_PREFIX)
            is_running = not component.get(IS_LEFT_OUT) and PAUSED not in component
            if is_running and replaced in self._names and stored == self.generation(replaced):
                components[replaced] = {**component, "owner": replaced, "head": replaced}
            if name == replaced:
                continue
            current = self.deployment.generation(component["owner"])
            if stored > current and name in self._names:
                raise CheckpointError(
                    f"{name} has generation {stored} in the checkpoint of {self._place}, "
                    f"but {current} in the deployment that this worker has read",
                    hint=f"start the worker again; if that does not help, {APPLY_HINT}",
                )
            if stored >= current:
                components[name] = component
        return components

    def list_missing_seeds(self, snapshot: Mapping[str, Any] | None) -> list[str]:
        """Return the seeds of the rebuilds of which a checkpoint has no state, the newest first."""
        return sorted({seed.name for seed in self._find_unseeded(snapshot).values()}, reverse=True)

    def list_seeds_since(self, earlier: "StageRebuilds") -> list[str]:
        """Return the seeds of the unfinished rebuilds that an earlier stage of the partition does not run."""
        running = {(name, earlier.generation(name)) for name in earlier._names}
        seeds = [one for owner, one in self._seeded.items() if (owner, self.generation(owner)) not in running]
        return sorted({seed.name for seed in seeds if seed.is_unfinished})

    def list_ended_operators(self, snapshot: Mapping[str, Any] | None) -> set[str]:
        """Return the replaced versions of views that must not run, because the checkpoint has no state for them."""
        names = {name for name in self._names if name.startswith(REPLACED_VIEW_PREFIX)}
        return names.difference(self.current_components(snapshot) if snapshot and names else ())

    def with_seeds(
        self, snapshot: Mapping[str, Any] | None, seeds: Sequence[Mapping[str, Any]]
    ) -> Mapping[str, Any] | None:
        """Return a checkpoint to which the states that it lacks are added from ``seeds``.

        Raises:
            MissingOffsetsError: a view or table would start without its first rows.
        """
        for seed in seeds:
            components = self.current_components(seed) | (self.current_components(snapshot) if snapshot else {})
            # Without a valid revision, even an idle partition gets a checkpoint. `fluvial apply` waits for that.
            snapshot = {**(snapshot or seed), "components": components, "revision": -1}
        if names := sorted(name for name, seed in self._find_unseeded(snapshot).items() if seed.input.seed):
            hint = f"run `fluvial apply --rebuild {','.join(names)}`. Until then, views keep their rows"
            raise MissingOffsetsError((), hint, names, f"its state of {self._place} is lost or damaged, or it is new")
        return snapshot

    def _find_unseeded(self, snapshot: Mapping[str, Any] | None) -> dict[str, _Seed]:
        stored = self.current_components(snapshot) if snapshot and self._seeded else {}
        return {owner: seed for owner, seed in self._seeded.items() if owner not in stored}

    def read_events_of(self, view: str, others: Iterable[tuple[str, int]]) -> None:
        """Let a view skip only those erased records that the views in ``others`` skip too, as it sends rows in their names.

        ``others`` has names and generations. The erasure's mark later removes the erased records that the view reads.
        """
        skipped = self._skipped_by_views
        for other, generation in others:
            if other in skipped and generation == self.generation(other):
                skipped[view] = np.intersect1d(skipped[view], skipped[other])

    def skip_same_events(self, table: str, view: str, first_offset: int, origin_offsets: Sequence[int] = ()) -> bool:
        """Return whether a table and a view skip the same erased records from ``first_offset`` on.

        In a routed topic, the comparison begins at ``origin_offsets`` instead: an offset for each partition of the origin.
        """
        of_table = self._skipped_by_views[table]
        of_view = self._skipped_by_views[view]
        if self._is_routed:
            offsets, partitions = np.divmod(np.setxor1d(of_table, of_view), _ORIGIN_PARTITIONS)
            return bool((offsets < np.take([*origin_offsets, 0], partitions, mode="clip")).all())
        return np.array_equal(of_table[of_table >= first_offset], of_view[of_view >= first_offset])

    def skip_erased(self, operator: str, batch: StageBatch) -> StageBatch:
        """Mark the erased records that an operator must not read as filtered."""
        offsets = self._skipped_by_views[operator]
        return _filter_erased(batch, offsets) if len(offsets) else batch


def _list_skipped(erased: ErasedOffsets, plan: TopicPlan, partition: int) -> I64:
    if not plan.is_routed:
        return erased.get((plan.topic, partition), _NO_OFFSETS)
    own = {number: offsets for (topic, number), offsets in erased.items() if topic == plan.origin_topic}
    return np.concatenate([_NO_OFFSETS, *(offsets * _ORIGIN_PARTITIONS + number for number, offsets in own.items())])


def _filter_erased(batch: StageBatch, erased: I64) -> StageBatch:
    if (unpacked := batch.unpacked) is None:
        return _filter_events(batch, np.isin(batch.offset, erased))
    entries = unpacked.packed.entries
    is_erased = np.isin(entries["offset"] * _ORIGIN_PARTITIONS + entries["partition"], erased)
    events = _filter_erased(unpacked.batch, unpacked.packed.records.offset[is_erased])
    return replace(batch, unpacked=replace(unpacked, batch=events))


def _filter_events(batch: StageBatch, is_chosen: Mask) -> StageBatch:
    is_skipped = is_chosen & (batch.kind == EVENT)
    return replace(batch, kind=np.where(is_skipped, np.uint8(FILTERED), batch.kind)) if is_skipped.any() else batch
