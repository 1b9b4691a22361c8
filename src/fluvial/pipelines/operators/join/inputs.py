"""Copy the events of one side of a join to the topic of both sides (R110)."""

from collections import deque
from typing import Self

import numpy as np

from fluvial.base.formats.columnar.columns import longs
from fluvial.base.formats.columnar.records import I64, Column, EventColumns, Longs, Mask, is_null
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.pipelines.declare.joins import UPSTREAM_IDENTITY_HASH
from fluvial.pipelines.engine.windows import hash_values
from fluvial.pipelines.operators.copy.repartition import EventRepartition, upstream_columns
from fluvial.pipelines.plan.planned import PlannedJoin, PlannedRekey
from fluvial.pipelines.plan.steps import CopyStep, JoinInputStep
from fluvial.pipelines.repair.ranges import combine
from fluvial.stream_apps.worker.operators.batch import StageBatch, take_batch
from fluvial.stream_apps.worker.operators.protocol import Flow, OperatorContext

LEFT = 0
RIGHT = 1
# Ticks and the events of a busy topic are seconds apart. That must not count as being ahead.
TOLERATED_LEAD_MS = MINUTE_MS
# Only needed while no partition of the join is in this process to shorten the list.
MOST_ANNOUNCEMENTS = 10_000


def is_right(events: EventColumns) -> Mask:
    """Return which copies are of right events. Their upstream partitions have the odd numbers."""
    is_odd: Mask = events.longs("upstream_partition").values % 2 == RIGHT
    return is_odd


class JoinInput(EventRepartition):
    """Copies the events of one partition of a side, and announces its time.

    Attributes:
        join_topic: the topic of the copies.
        is_backlog: whether the partition had further records after the last batch.
    """

    @classmethod
    def from_step(cls, step: CopyStep, context: OperatorContext) -> Self:
        assert isinstance(step, JoinInputStep)
        return cls(step.joining, context.plan.topic, partition=context.partition, generation=context.generation)

    def __init__(self, joining: PlannedRekey, topic: str, *, partition: int, generation: int) -> None:
        """``joining`` is what reads the copies, ``topic`` that of the side."""
        assert joining.join is not None
        self._join = joining.join
        self._side = self._join.topics.index(topic)
        event_time = (self._join.left, self._join.right)[self._side].event_time
        super().__init__(
            joining.join_input, event_time=event_time, partition=2 * partition + self._side, generation=generation
        )
        self.join_topic = joining.source
        self.is_backlog = False
        self._copied = 0
        # Announced times, and how many events had been copied then.
        self._announcements = deque[tuple[int, int]](maxlen=MOST_ANNOUNCEMENTS)

    def process(self, flow: Flow) -> None:
        """Copy the events of a batch, and note how far that has got ahead of the join."""
        before = self._announcer.announced
        super().process(flow)
        self.is_backlog = flow.is_backlog
        if self._announcer.announced > before:
            self._announcements.append((self._announcer.announced, self._copied))

    def lead(self, join_time: int) -> int:
        """Return how many events it has copied since it left the slowest input behind, which has reached ``join_time``."""
        while self._announcements and self._announcements[0][0] <= join_time + TOLERATED_LEAD_MS:
            self._announcements.popleft()
        return self._copied - self._announcements[0][1] if self._announcements else 0

    def _copy(self, events: StageBatch) -> tuple[dict[str, Column], I64]:
        join = self._join
        if self._side == LEFT:
            columns = {name: events.events.columns[name] for name in join.left_names}
        else:
            has_no_key = np.any([is_null(events.events.columns[name]) for name in join.right.on], axis=0)
            events = take_batch(events, np.flatnonzero(~has_no_key)) if has_no_key.any() else events
            columns = {copy: events.events.columns[name] for name, copy in join.right_names.items()}
            columns[UPSTREAM_IDENTITY_HASH] = _identity_hashes(join, events.events)
        columns |= upstream_columns(self._partition, events.offset, np.zeros_like(events.offset))
        columns["upstream_generation"] = longs(np.full(len(events), self._generation))
        self._copied += len(events)
        return columns, events.events.longs(self._event_time).values


def _identity_hashes(join: PlannedJoin, events: EventColumns) -> Longs:
    """Return a hash of the identity of each right event (R16, R17). It is only compared with those of the same key."""
    hashes = np.zeros(len(events), np.int64)
    has_identity = np.zeros(len(events), np.bool_)
    for seed, name in enumerate(join.identity):
        decides = ~has_identity & ~is_null(events.columns[name])
        np.copyto(hashes, hash_values(events.columns[name], seed), where=decides)
        has_identity |= decides
    for name in (*join.identity_scope, *([join.right.event_time] if join.identity and join.identity_has_time else ())):
        hashes = combine(hashes, hash_values(events.columns[name], len(join.identity)))
        has_identity &= ~is_null(events.columns[name])
    return longs(hashes, has_identity)
