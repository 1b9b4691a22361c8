"""The progress of a view in one partition. Its operator replaces it after each batch, so other threads can read it safely.

The worker's timers read it to decide when to write marks and barriers, and to report how far each view has published.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from fluvial.stream_apps.plan.views.nodes import SHUFFLE
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.plan.views.step import ViewStep
from fluvial.stream_apps.views.freshness.positions import ViewPosition
from fluvial.stream_apps.views.messages.epoch_numbers import time_of

if TYPE_CHECKING:
    from fluvial.stream_apps.views.messages.marks import EpochMark
    from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
    from fluvial.stream_apps.worker.stage import PartitionStage


@dataclass(slots=True)  # never changed, but a frozen one is slow to create
class ViewProgress:
    """The progress of one view in one partition, from which the worker decides when to write marks.

    Attributes:
        place: the table whose partition this is, or `SHUFFLE`.
        generations: the generations that its barriers name for itself and for the views that it reads, by name.
        has_barriers: whether its epochs span all partitions. That may be only because a view that reads it needs this.
        is_dirty: whether it has rows or barriers to publish.
        is_bystander: whether it is only dirty because a view that it reads is in an epoch that began for other readers.
        needs_mark: whether it can continue with a mark in this partition alone, and so does not wait for a barrier.
        rest_seconds: how far apart its refreshes should be, judging by the cost of the last one.
        clock_due_ms: the time from which on it needs an epoch even without changes; infinite if it does not use ``now()``.
        rows_due_ms: the time at which the clock first changes a row. It is only exact if the view has a lag.
        newest_change_ms: the broker time through which an epoch would include all its changes.
        awaited_ms: the time of a change for which its last epoch was too early, or 0.
        newest_scanned_epoch: the newest epoch of the views that it reads. Its own next epoch must be later.
        scanned_entries: how many messages of the views that it reads wait for its own next epoch.
        last_barrier: the last barrier that this partition of a table has read in this process.
        newest_epoch: the latest epoch of which it knows.
        finished_epoch: the last epoch that it has finished or given up.
        left_out_epoch: the last epoch that it cannot finish.
        published_before: while it is dirty, everything that follows from the records before this offset is published.
        refreshes: a count that grows while it works on an epoch.
    """

    view: PlannedView
    place: str
    partition: int
    generations: Mapping[str, int]
    has_barriers: bool
    is_dirty: bool
    is_bystander: bool
    needs_mark: bool
    rest_seconds: float
    clock_due_ms: float
    rows_due_ms: float
    newest_change_ms: int
    awaited_ms: int
    newest_scanned_epoch: int
    scanned_entries: int
    last_barrier: "EpochMark | None"
    newest_epoch: int
    finished_epoch: int
    left_out_epoch: int
    published_before: int
    refreshes: int

    def has_finished_within(self, times: range) -> bool:
        """Return whether its newest epoch has a time in ``times``, and was neither given up nor left unfinished."""
        is_finished = self.finished_epoch >= self.newest_epoch and self.finished_epoch > self.left_out_epoch
        return is_finished and time_of(self.finished_epoch) in times

    def find_position(self, next_offset: int) -> ViewPosition:
        """Return what it has published, given that it has read the records before an offset."""
        # Without a repartition, no later step makes up for an epoch that was given up.
        is_given_up = SHUFFLE not in self.view.topics and self.finished_epoch <= self.left_out_epoch
        # Even an empty partition can have rows to publish.
        published_before = (self.published_before or -1) if self.is_dirty else next_offset
        return ViewPosition(published_before, 0 if is_given_up else self.finished_epoch)


def list_progress(stages: "Iterable[PartitionStage]") -> list[ViewProgress]:
    """Return the progress of all views in some stages."""
    heads = (branch.operator for stage in stages for branch in stage.branches if isinstance(branch.step, ViewStep))
    return [cast("ViewOperator", head).progress for head in heads]


def list_positions(stage: "PartitionStage") -> dict[str, ViewPosition]:
    """Return the position of each view, between two batches."""
    branches = (branch for branch in stage.branches if isinstance(branch.step, ViewStep))
    return {
        one.step.name: cast("ViewOperator", one.operator).progress.find_position(one.next_offset) for one in branches
    }
