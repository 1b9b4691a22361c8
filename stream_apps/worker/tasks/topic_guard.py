"""Stop a worker whose topics are recreated or get more partitions, before it publishes a final row that lacks events.

The shape of a topic is its id and its number of partitions. The worker checks the shapes by a timer, and before it processes a
table's batch that no check covers yet. A check covers the records that were in the log before it began.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from fluvial.base.transport.admin import TopicShape
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.errors import CheckpointError, ProvisioningError, TransportError

log = logging.getLogger(__name__)

CHECK_SECONDS = 10.0
# A broker that is starting may not know a topic yet.
MISSING_SECONDS = 25.0

# Blocking. It leaves out the topics that do not exist, and raises `TransportError` if Kafka does not answer.
DescribeTopics = Callable[[], Mapping[str, TopicShape]]


class TopicGuard:
    """Compares topics with the shapes that they had when the worker started."""

    def __init__(self, shapes: Mapping[str, TopicShape], describe: DescribeTopics, clock: Callable[[], float]) -> None:
        self._shapes = shapes
        self._describe = describe
        self._clock = clock
        self._lock = asyncio.Lock()
        # By topic and partition: the highest known end of the log, and that end as it was before the last successful check.
        self._log_ends: dict[tuple[str, int], int] = {}
        self._confirmed_ends: dict[tuple[str, int], int] = {}
        self._complete_at = clock()
        self._paused_until = 0.0

    @property
    def topic_ids(self) -> dict[str, str]:
        """The ids that it expects, by topic."""
        return {topic: shape.id for topic, shape in self._shapes.items()}

    def covers(self, batch: FetchedBatch) -> bool:
        """Return whether a check has found the topics unchanged after a batch was written. One check covers a whole backlog."""
        return batch.next_offset <= self._confirmed_ends.get((batch.topic, batch.partition), 0)

    def note_fetched(self, batch: FetchedBatch) -> None:
        """Let every check that starts from now on cover a batch, so that the batches of one fetch share a check."""
        place = batch.topic, batch.partition
        self._log_ends[place] = max(batch.next_offset, batch.log_end, self._log_ends.get(place, 0))

    async def confirm(self, batch: FetchedBatch) -> None:
        """Check the topics, unless another caller's check meanwhile covers the batch. It raises the errors of `check`."""
        self.note_fetched(batch)
        async with self._lock:
            if not self.covers(batch):
                await self._compare()

    async def check(self) -> None:
        """Check the topics. If Kafka does not answer, assume for a while that they are unchanged.

        Raises:
            CheckpointError: one was recreated, or has more partitions.
            ProvisioningError: one was deleted.
        """
        async with self._lock:
            await self._compare()

    async def _compare(self) -> None:
        if self._clock() < self._paused_until:
            return
        log_ends = dict(self._log_ends)
        try:
            shapes = await asyncio.to_thread(self._describe)
        except TransportError as e:
            log.info("assuming that the topics are unchanged: %s", e.message)
            self._paused_until = self._clock() + CHECK_SECONDS
            self._complete_at = self._clock()
            return
        for topic, shape in shapes.items():
            require_same_shape(topic, self._shapes[topic], shape, since="the start of this worker")
        if not (missing := sorted(self._shapes.keys() - shapes.keys())):
            self._complete_at = self._clock()
        elif self._clock() - self._complete_at > MISSING_SECONDS:
            raise ProvisioningError(f"topic {missing[0]} was deleted", hint=APPLY_HINT)
        self._confirmed_ends = log_ends


def require_same_shape(topic: str, before: TopicShape, now: TopicShape, *, since: str) -> None:
    """Check that a topic is the same one, with the same partitions. ``since`` names the moment of ``before``.

    Raises:
        CheckpointError: the topic was created again, or has another number of partitions.
    """
    if before.id and now.id and before.id != now.id:
        raise CheckpointError(
            f"topic {topic} was deleted and created again since {since}",
            hint=f"its offsets start at 0 again, so new rows would lose against old ones: {APPLY_HINT}",
        )
    if before.partitions != now.partitions:
        raise CheckpointError(
            f"topic {topic} has {now.partitions} partitions now; it had {before.partitions} at {since}",
            hint=f"keys have moved to partitions without their state: {APPLY_HINT}",
        )
