"""Tells workers that someone waits for a view, so that they refresh it at once, although its ``lag`` allows a delay.

A reader commits its current time as the offset of the view's result topic, in a consumer group that consumes nothing. So it needs
no permission to write into any topic, and leaves no records behind. Workers only notice that the number has changed. The reader
repeats this for as long as it waits, so one that is killed has nothing to undo.
"""

import logging
import math
from collections.abc import Callable, Iterable
from functools import cached_property

from fluvial.base.transport.groups import CommittedOffsets
from fluvial.errors import FluvialError
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.plan.views.planned import PlannedView

log = logging.getLogger(__name__)

RENEWAL_SECONDS = 1.0
# A view counts as awaited for so long after a worker has seen a new number.
AWAITED_SECONDS = 3.0
TIMEOUT_SECONDS = 5.0


def name_wait_group(worker_group: str) -> str:
    """Return the consumer group in which readers announce their waits to some workers."""
    return f"{worker_group}.waits"


class WaitAnnouncer:
    """The reader's side. Call `announce` in each turn of a loop that waits for views."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._announced_at: dict[str, float] = {}
        self._has_warned = False

    @cached_property
    def _offsets(self) -> CommittedOffsets:
        return CommittedOffsets(self._settings.kafka, name_wait_group(self._settings.worker.group))

    def announce(self, views: Iterable[PlannedView]) -> None:
        """Announce a wait for each of these views that has a lag. Blocking."""
        self.announce_topics(view.result_topic for view in views if view.declared.lag_ms)

    def announce_topics(self, result_topics: Iterable[str]) -> None:
        """Announce a wait for the views with some result topics. A failure only makes the wait longer, so it is logged."""
        clients = self._settings.clients
        try:
            for topic in result_topics:
                if clients.clock() >= self._announced_at.get(topic, -math.inf) + RENEWAL_SECONDS:
                    self._announced_at[topic] = clients.clock()
                    self._offsets.write(topic, [clients.now_ms()], revision=0)
        except FluvialError as error:
            if not self._has_warned:
                log.warning("the wait may take as long as the lag of a view: %s", error)
            self._has_warned = True


class WaitWatch:
    """The worker's side. ``clock`` is monotonic."""

    def __init__(self, kafka: KafkaSettings, worker_group: str, clock: Callable[[], float]) -> None:
        self._kafka = kafka
        self._group = name_wait_group(worker_group)
        self._clock = clock
        # By result topic: the last number, and when it was first seen.
        self._announcements: dict[str, tuple[int, float]] = {}

    @cached_property
    def _offsets(self) -> CommittedOffsets:
        return CommittedOffsets(self._kafka, self._group)

    def poll(self, result_topics: Iterable[str]) -> None:
        """Read the announcements for some views. Blocking; raises a `TransportError` if Kafka does not answer."""
        numbers = self._offsets.read([(topic, 0) for topic in result_topics], TIMEOUT_SECONDS)
        for (topic, _), number in numbers.items():
            if topic not in self._announcements or self._announcements[topic][0] != number:
                self._announcements[topic] = (number, self._clock())

    def is_awaited(self, result_topic: str) -> bool:
        """Return whether someone has recently announced a wait for a view."""
        _, seen_at = self._announcements.get(result_topic, (0, -math.inf))
        return self._clock() < seen_at + AWAITED_SECONDS
