"""Holds back the clock of a view that uses ``now()`` while a copier of its tables is behind.

If ``now()`` advanced while records wait in the copier's source, a view that looks for silent devices would report devices that
have sent events.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property

from fluvial.base.diagnostics.housekeeping import isolated
from fluvial.base.transport.groups import GroupProgress
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.copy_names import copier_id
from fluvial.stream_apps.plan.views.planned import PlannedView

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
TIMEOUT_SECONDS = 5.0
# A clock may be this far ahead of what is known to be copied.
MAX_LAG_MS = 5_000
# While a clock waits, the log says so at this interval.
WARNING_MS = 60_000


class CopierWatch:
    """Follows the committed offsets of copiers. ``wall_clock`` has epoch seconds."""

    def __init__(self, kafka: KafkaSettings, wall_clock: Callable[[], float]) -> None:
        self._kafka = kafka
        self._wall_clock = wall_clock
        self._copied_through_ms: dict[str, int] = {}
        # By copy: a time, and the ends that its source had by then.
        self._awaited: dict[str, tuple[int, dict[int, int]]] = {}
        self._next_warning_ms: dict[str, float] = {}

    @cached_property
    def _progress(self) -> GroupProgress:
        return GroupProgress(self._kafka, TIMEOUT_SECONDS)

    def poll(self, sources: Mapping[str, str]) -> None:
        """Read the copiers' offsets. ``sources`` has the source topic of each copied topic. Blocking."""
        for topic, source in sources.items():
            with isolated(topic):
                self._poll_copy(topic, source)
                self._warn_of_long_wait(topic, source)

    def _warn_of_long_wait(self, topic: str, source: str) -> None:
        now_ms = 1000 * self._wall_clock()
        if not self._is_behind(topic):
            self._next_warning_ms.pop(topic, None)
        elif now_ms >= self._next_warning_ms.setdefault(topic, now_ms + WARNING_MS):
            self._next_warning_ms[topic] = now_ms + WARNING_MS
            log.warning("views with now() wait for the copier of %s; `fluvial status` shows its lag", source)

    def _is_behind(self, topic: str) -> bool:
        return self._copied_through_ms.get(topic, 0) < 1000 * self._wall_clock() - MAX_LAG_MS

    def _poll_copy(self, topic: str, source: str) -> None:
        asked_ms = int(1000 * self._wall_clock())
        # No copier can pass an open transaction, and some producers always have one.
        positions = self._progress.read_stable_positions(copier_id(self._kafka, topic), [source])
        newest = (asked_ms, {at.partition: at.end for at in positions})
        for time_ms, ends in (self._awaited.setdefault(topic, newest), newest):
            if all(max(at.committed, at.begin) >= min(ends.get(at.partition, 0), at.end) for at in positions):
                self._copied_through_ms[topic] = time_ms
                self._awaited[topic] = newest

    def list_waiting_views(self, views: Iterable[PlannedView]) -> set[str]:
        """Return the names of the views whose clocks must wait."""
        return {view.name for view in views if any(map(self._is_behind, list_clock_sources([view])))}


def list_clock_sources(views: Iterable[PlannedView]) -> dict[str, str]:
    """Return the source of each copied topic that a view with a clock reads."""
    tables = (table for view in views if view.has_clock for table in view.tables.values())
    return {table.topic: table.source.topic for table in tables if table.source is not None}
