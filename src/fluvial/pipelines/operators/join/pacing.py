"""Keep the sides of a join together while they have a backlog, so that its memory does not grow with their distance."""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from faust.types import TP

from fluvial.pipelines.operators.join.inputs import JoinInput
from fluvial.pipelines.operators.join.operator import JoinOperator
from fluvial.stream_apps.worker.stage import PartitionStage

PACING_SECONDS = 0.1
# A partition waits when it has copied this many events for which the join is not ready.
MOST_LEAD_EVENTS = 50_000
# If the time of a join stands still for so long, the other side may never come. Other pipelines must not wait for it.
PATIENCE_SECONDS = 15.0


class PausableConsumer(Protocol):
    """The part of Faust's consumer that stops and resumes fetching."""

    def pause_partitions(self, tps: Iterable[TP]) -> None: ...

    def resume_partitions(self, tps: Iterable[TP]) -> None: ...


class JoinPacer:
    """Decides which partitions of a worker wait. It knows the time of all others from any partition of the join.

    Attributes:
        waiting_in_catch_up: the partitions for which no records should be read on behalf of pipelines that are behind.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.waiting_in_catch_up: set[TP] = set()
        self._clock = clock
        self._paused: set[TP] = set()
        # By topic of both sides: its time, and when a partition first had to wait for that time to advance.
        self._blocked: dict[str, tuple[int, float]] = {}

    def pace(self, stages: Mapping[TP, PartitionStage], consumer: PausableConsumer) -> None:
        """Pause the partitions that are too far ahead, and resume the others."""
        times: dict[str, int] = {}
        for tp, stage in stages.items():
            for join in stage.operators_of(JoinOperator):
                times[tp.topic] = min(join.time, times.get(tp.topic, join.time))
        live = set[TP]()
        behind = set[TP]()
        for tp, stage in stages.items():
            for branch in stage.branches:
                side = branch.head
                if (
                    isinstance(side, JoinInput)
                    and side.join_topic in times
                    and self._must_wait(side, times[side.join_topic])
                ):
                    (live if branch.next_offset == stage.live_offset else behind).add(tp)
        if resumed := (self._paused - live) & stages.keys():
            consumer.resume_partitions(resumed)
        if live:  # each time, because a rebalance resumes all partitions
            consumer.pause_partitions(live)
        self._paused = live
        self.waiting_in_catch_up = behind

    def _must_wait(self, side: JoinInput, join_time: int) -> bool:
        # Without a backlog, events only come as fast as they happen, and other pipelines need them at once.
        if side.lead(join_time) <= MOST_LEAD_EVENTS or not side.is_backlog:
            return False
        blocked_at, since = self._blocked.get(side.join_topic, (None, 0.0))
        if blocked_at != join_time:
            blocked_at, since = self._blocked[side.join_topic] = join_time, self._clock()
        return self._clock() < since + PATIENCE_SECONDS
