"""Holds back the clock of a view while a copier is behind. Its devices would otherwise look silent."""

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property

from fluvial.errors import FluvialError
from fluvial.plan.copy_names import copier_id
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.views.plan.planned import PlannedView
from fluvial.transport.groups import GroupProgress

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
TIMEOUT_SECONDS = 5.0
# A clock may be this far ahead of what is known to be copied.
MAX_LAG_MS = 5_000


class CopierWatch:
    """Follows the committed offsets of copiers. ``wall_clock`` has epoch seconds."""

    def __init__(self, kafka: KafkaSettings, wall_clock: Callable[[], float]) -> None:
        self._kafka = kafka
        self._wall_clock = wall_clock
        self._copied_through_ms: dict[str, int] = {}
        # By copy: a time, and the ends that its source had by then.
        self._awaited: dict[str, tuple[int, dict[int, int]]] = {}
        self._failing_topics: set[str] = set()

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._kafka, TIMEOUT_SECONDS)

    def poll(self, sources: Mapping[str, str]) -> None:
        """Read the offsets for what `list_clock_sources` has returned. Blocking."""
        for topic, source in sources.items():
            try:
                self._poll_copy(topic, source)
                self._failing_topics.discard(topic)
            except FluvialError as error:
                if topic not in self._failing_topics:
                    log.warning(
                        "views with now() wait until the progress of the copier of %s is known: %s", topic, error
                    )
                self._failing_topics.add(topic)

    def _poll_copy(self, topic: str, source: str) -> None:
        asked_ms = int(1000 * self._wall_clock())
        positions = self._progress.positions(copier_id(self._kafka, topic), [source])
        newest = (asked_ms, {at.partition: at.end for at in positions})
        for time_ms, ends in (self._awaited.setdefault(topic, newest), newest):
            if all(max(at.committed, at.begin) >= min(ends.get(at.partition, 0), at.end) for at in positions):
                self._copied_through_ms[topic] = time_ms
                self._awaited[topic] = newest

    def list_waiting_views(self, views: Iterable[PlannedView]) -> set[str]:
        """Return the names of the views whose clocks must wait."""
        required_ms = 1000 * self._wall_clock() - MAX_LAG_MS
        return {
            view.name
            for view in views
            if any(self._copied_through_ms.get(topic, 0) < required_ms for topic in list_clock_sources([view]))
        }


def list_clock_sources(views: Iterable[PlannedView]) -> dict[str, str]:
    """Return the source of each copied topic that a view with a clock reads."""
    tables = (table for view in views if view.has_clock for table in view.tables.values())
    return {table.topic: table.source.topic for table in tables if table.source is not None}
