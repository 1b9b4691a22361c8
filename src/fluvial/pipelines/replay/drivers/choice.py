"""Choose the driver for a task."""

from fluvial.pipelines.replay.drivers.across_partitions import AcrossPartitions
from fluvial.pipelines.replay.drivers.base import Driver
from fluvial.pipelines.replay.drivers.latest import NewestEvents
from fluvial.pipelines.replay.drivers.single_pass import SinglePass
from fluvial.pipelines.replay.drivers.task import ReplayTask
from fluvial.pipelines.replay.drivers.two_pass import TwoPass
from fluvial.pipelines.replay.ranges import ALL_PARTITIONS


def new_driver(task: ReplayTask) -> Driver:
    """Return the driver that keeps the fewest windows open."""
    pipeline = task.pipeline
    if task.partition == ALL_PARTITIONS:
        return AcrossPartitions(task)
    if pipeline.window.keeps_only_newest:
        return NewestEvents(task)
    if task.lateness == "declared":
        return Driver(task)
    # With ordered aggregates, a late event also changes later windows.
    if task.lateness == "unlimited" and pipeline.window.is_tiled and not pipeline.named_aggregates.ordered():
        return TwoPass(task)
    return SinglePass(task)
