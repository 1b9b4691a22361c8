"""Divide the partitions of a replay into groups that are read together, and create their drivers."""

from collections.abc import Collection, Iterator, Mapping

from fluvial.pipelines.operators.windows.forgetting import ForgettingOffsets
from fluvial.pipelines.operators.windows.operator import exported_states
from fluvial.pipelines.plan.topics import forwards_in
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.choice import new_driver
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.pipelines.replay.plan import ReplayPlan
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS

# Small partitions are read together up to about this many offsets, because starting to read takes time.
GROUP_OFFSETS = 5_000_000


def partition_groups(plan: ReplayPlan, finished: frozenset[int], workers: int) -> Iterator[frozenset[int]]:
    """Yield the unfinished partitions in groups whose states are in memory at the same time."""
    group = set[int]()
    offsets = 0
    for partition, (start, end) in sorted(plan.stretches.items()):
        if partition in finished or ALL_PARTITIONS in finished:
            continue
        group.add(partition)
        offsets += end - start
        if len(group) >= workers and offsets >= GROUP_OFFSETS and not plan.across_partitions:
            yield frozenset(group)
            group = set()
            offsets = 0
    if group:
        yield frozenset(group)


def new_drivers(
    plan: ReplayPlan, group: frozenset[int], upstream_partitions: int, forgetting: Mapping[int, ForgettingOffsets]
) -> dict[int, Driver]:
    """Return the driver of each partition in a group, ascending. Across partitions, all have the same one."""

    def new_task(source_partition: int, partitions: Collection[int]) -> ReplayTask:
        return ReplayTask(
            plan.pipeline,
            plan.span,
            plan.lateness,
            ends={partition: plan.stretches[partition][1] for partition in partitions},
            partition=source_partition,
            upstream_partitions=upstream_partitions,
            first_offset=0 if plan.accepts_gaps else max(plan.stretches[partition][0] for partition in partitions),
            exported=exported_states(forwards_in(plan.topic).get(plan.pipeline.name, ())),
            forgetting=forgetting,
        )

    if plan.across_partitions:
        return dict.fromkeys(sorted(group), new_driver(new_task(ALL_PARTITIONS, group)))
    return {partition: new_driver(new_task(partition, [partition])) for partition in sorted(group)}
