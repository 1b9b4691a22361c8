"""What a worker keeps for each assigned partition: its stage, which runs the tables and views, and its locks, tasks and queue."""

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
    """An assigned partition, as the worker's scheduler, checkpoint writer and hand-over share it.

    Attributes:
        topic_id: Kafka's id of the topic, which changes if the topic is created again.
        lock: is held while anything processes records with the stage, or copies its state.
        working: the tasks that use the stage, or wait for it.
        unfinished: the tasks that wait until Kafka has acknowledged output.
        checkpointing: is held while a checkpoint is taken and sent.
        checkpointed: the offset up to which the last checkpoint covers the log; -1 forces a new checkpoint.
        checkpointed_erasures: how many erasures had changed the stage at that checkpoint.
        flushed_at: when the timer last asked the views for their marks, on the monotonic clock.
    """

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
    # True after a failed batch. The state may be ahead of the published output, so it must not be checkpointed.
    broken: bool = False
    # Until it is assigned again, batches that have not begun are dropped: its next owner reads them again.
    is_revoked: bool = False
    # The number of the last seal (the mark of a resize) at which the partition has stopped; 0 if there was none.
    seal: int = 0
    # The newest batches, if their processing has not started. They are processed together.
    waiting: list[FetchedBatch] = field(default_factory=list)
    # Set when the waiting batches should start instead of waiting for further ones.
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
        """Whether an erasure has changed the stage since the last checkpoint, which may therefore contain erased data."""
        return _count_erasures(self.stage) != self.checkpointed_erasures

    def replace_stage(self, stage: PartitionStage) -> None:
        """Continue with a stage that was restored from the present one. The caller holds `lock` and `checkpointing`."""
        self.checkpointed_erasures += _count_erasures(stage) - _count_erasures(self.stage)
        self.checkpointed = -1
        self.stage = stage

    def can_join(self, batch: FetchedBatch, most_bytes: int) -> bool:
        """Return whether a batch may be added to the waiting ones. Batches of a backlog are not joined: they are large enough."""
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
