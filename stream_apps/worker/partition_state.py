"""What a worker keeps of each assigned partition."""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any

from faust.types import TP

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.joined_batches import can_join
from fluvial.stream_apps.worker.stage import PartitionStage


@dataclass(slots=True, weakref_slot=True, eq=False)
class PartitionState:
    """The stage of an assigned partition: running tasks, unacknowledged output, and the offset of its last checkpoint."""

    stage: PartitionStage
    topic_id: str
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    working: set[asyncio.Task[None]] = field(default_factory=set)
    unfinished: set[asyncio.Task[None]] = field(default_factory=set)
    checkpointing: asyncio.Lock = field(default_factory=asyncio.Lock)
    checkpointed: int = -1
    checkpointed_erasures: int = 0
    # Until its first batch: the views that neither its checkpoint nor a rebuild has recorded.
    new_steps: frozenset[str] = frozenset()
    # Since when its regular checkpoint waits for the end of a backlog.
    postponed_since: float | None = None
    flushed_at: float = 0.0
    # The state is ahead of the published output: it must not be checkpointed.
    broken: bool = False
    # Until it is assigned again, batches that have not begun are dropped: its next owner reads them again.
    is_revoked: bool = False
    # The number of the last seal at which it has stopped.
    seal: int = 0
    # The newest batches, if their processing has not started. They are processed together.
    waiting: list[FetchedBatch] = field(default_factory=list)
    # Set when these should not wait for further ones.
    waiting_is_due: asyncio.Event = field(default_factory=asyncio.Event)
    # Keeps batches in order while they wait without `lock`.
    queue: asyncio.Lock = field(default_factory=asyncio.Lock)
    # Held by the batch that is next in the queue.
    next_in_queue: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def tp(self) -> TP:
        """The topic and the number of the partition."""
        return TP(self.stage.plan.topic, self.stage.partition)

    @property
    def has_new_erasures(self) -> bool:
        """Whether its last checkpoint may have an erased id."""
        return _count_erasures(self.stage) != self.checkpointed_erasures

    def replace_stage(self, stage: PartitionStage) -> None:
        """Continue with a stage that was restored from the present one. The caller holds both locks."""
        self.checkpointed_erasures += _count_erasures(stage) - _count_erasures(self.stage)
        self.checkpointed = -1
        self.stage = stage

    def can_join(self, batch: FetchedBatch, most_bytes: int) -> bool:
        """Return whether a batch may be added to the waiting ones. Those of a backlog are as large as they should be."""
        return can_join(self.waiting, batch, most_bytes) and self.waiting[-1].log_end <= batch.first_offset


def _count_erasures(stage: PartitionStage) -> int:
    return sum(branch.operator.erasures for branch in stage.branches)


def start_task[T](work: Coroutine[Any, Any, T], running: set[asyncio.Task[Any]]) -> asyncio.Task[T]:
    """Start a task, which is in ``running`` until it ends."""
    task = asyncio.create_task(work)
    running.add(task)
    task.add_done_callback(running.discard)
    return task


async def wait_for_tasks(state: PartitionState) -> None:
    """Return when nothing is being processed or published for a partition."""
    while state.working or state.unfinished:
        await asyncio.wait({*state.working, *state.unfinished})
