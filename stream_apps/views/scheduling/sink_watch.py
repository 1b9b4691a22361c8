"""Backpressure from the sinks: finds the views whose rows Cassandra takes more slowly than workers publish them.

Such a view gets a lag until its sink has caught up. Its epochs then grow with the load, so a row that keeps changing is published
less often, and the backlog of the sink stays short.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from fluvial.base.transport.groups import GroupPosition, GroupProgress
from fluvial.settings import KafkaSettings

TIMEOUT_SECONDS = 5.0
# A sink is behind when rows have waited for it so long. A busy one only commits every 2.8 s.
BEHIND_SECONDS = 5.0
# A sink without a commit for so long is stopped or paused. It must not delay the other readers of the result topic.
STALLED_SECONDS = 30.0
# The lag of a view whose sink is behind.
BACKPRESSURE_LAG_MS = 30_000


@dataclass(slots=True)
class _Probe:
    """The ends that a result topic had at the monotonic time ``begun_at``, by partition, and the progress of its sink."""

    ends: dict[int, int]
    begun_at: float
    committed: int
    advanced_at: float = -math.inf


class SinkWatch:
    """Follows the committed offsets of the sinks. ``clock`` is monotonic.

    Attributes:
        slow_topics: the result topics in which a working sink was behind at the last poll.
    """

    def __init__(self, kafka: KafkaSettings, sink_group: str, clock: Callable[[], float]) -> None:
        self._kafka = kafka
        self._group = sink_group
        self._clock = clock
        self._probes: dict[str, _Probe] = {}
        self.slow_topics: set[str] = set()

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._kafka, TIMEOUT_SECONDS)

    def poll(self, result_topics: Iterable[str]) -> None:
        """Read the offsets of some topics. Blocking; raises a `TransportError` if Kafka does not answer."""
        by_topic = defaultdict[str, list[GroupPosition]](list)
        try:
            for position in self._progress.positions(self._group, result_topics):
                by_topic[position.topic].append(position)
        finally:  # without an answer, no topic is slow
            self.slow_topics = {topic for topic, positions in by_topic.items() if self._follow(topic, positions)}

    def _follow(self, topic: str, positions: Sequence[GroupPosition]) -> bool:
        """Advance the probe of a topic, and return whether its sink is working but behind."""
        now = self._clock()
        ends = {at.partition: at.end for at in positions}
        committed = sum(at.committed for at in positions)
        probe = self._probes.setdefault(topic, _Probe(ends, now, committed))
        if committed != probe.committed:
            probe.committed = committed
            probe.advanced_at = now
        if all(at.next_offset >= min(probe.ends.get(at.partition, 0), at.end) for at in positions):
            probe.ends = ends
            probe.begun_at = now
        return probe.begun_at + BEHIND_SECONDS <= now < probe.advanced_at + STALLED_SECONDS
