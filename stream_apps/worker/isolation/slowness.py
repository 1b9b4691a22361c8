"""Decides which views of a topic are slow, so that the worker moves them to a lane.

It judges by laps, which a `Stopwatch` measures: a lap is the time that a view takes for about one refresh. A view that is slow in
one partition counts as slow in all partitions of the topic, so that the others need not find it out.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.worker.isolation.stopwatch import LONG_LAP_SECONDS, Stopwatch

log = logging.getLogger(__name__)

# A view is slow when its recent laps have exceeded `LONG_LAP_SECONDS` by this much in all.
MAX_EXCESS_SECONDS = 1.0
HALF_LIFE_SECONDS = 30.0
# After a long lap, a view stays slow for this time or for `SLOW_LAPS` times that lap, as expensive views are refreshed rarely.
MIN_SLOW_SECONDS = 30.0
SLOW_LAPS = 20
# If more views seem slow, each is charged in turn for work that they share, or the worker is overloaded. Lanes would add load.
MAX_SLOW_GROUPS = 4


@dataclass(slots=True)
class DecayingSum:
    """A sum that halves every `HALF_LIFE_SECONDS`."""

    limit: float = math.inf
    _value: float = 0.0
    _added_at: float = -math.inf

    def add(self, amount: float, now: float) -> None:
        """Raise the sum, up to its limit."""
        self._value = min(self.read(now) + amount, self.limit)
        self._added_at = now

    def read(self, now: float) -> float:
        """Return what is left."""
        return self._value * math.exp2((self._added_at - now) / HALF_LIFE_SECONDS)


class SlowViews:
    """Tracks which views of a topic are slow, and until when.

    A group is a slow view with those that read it or share its slow statement. It has the name of that view.
    """

    def __init__(self, topic: str, clock: Callable[[], float]) -> None:
        self._topic = topic
        self._clock = clock
        self._excesses = defaultdict[str, DecayingSum](DecayingSum)
        self._groups: dict[str, str] = {}
        self._slow_until: dict[str, float] = {}

    def find_group(self, step: Step) -> str | None:
        """Return the group of a view, if it is slow."""
        if not self._groups:
            return None
        groups = (self._groups[name] for name in (step.name, *step.upstream_names) if name in self._groups)
        return next(filter(self._is_slow, groups), None)

    def _is_slow(self, group: str) -> bool:
        return self._clock() < self._slow_until.get(group, -math.inf)

    def take_laps(self, stopwatch: Stopwatch, allowance_seconds: float) -> None:
        """Consume the measurements of views that were not slow. Those with too many long laps, or interrupted, become slow.

        Each lap may exceed `LONG_LAP_SECONDS` by ``allowance_seconds`` without counting against its view.
        """
        now = self._clock()
        for view, group in stopwatch.interrupted.items():
            self._add(view, group, 0.0)
        for view, seconds in stopwatch.long_laps:
            excess = self._excesses[view]
            excess.add(max(seconds - LONG_LAP_SECONDS - allowance_seconds, 0.0), now)
            if excess.read(now) > MAX_EXCESS_SECONDS and sum(map(self._is_slow, self._slow_until)) < MAX_SLOW_GROUPS:
                self._add(view, view, seconds)
        stopwatch.interrupted.clear()
        stopwatch.long_laps.clear()

    def take_group_laps(self, stopwatch: Stopwatch, group: str) -> None:
        """Consume the measurements of a slow group. Each long lap prolongs the time for which it stays slow."""
        for _, seconds in stopwatch.long_laps:
            self._prolong(group, seconds)
        stopwatch.long_laps.clear()

    def _add(self, view: str, group: str, lap_seconds: float) -> None:
        if not self._is_slow(group):
            log.info("view %s is slow in %s, and continues in a thread of its own", group, self._topic)
        self._groups[view] = group
        self._excesses.pop(view, None)
        self._prolong(group, lap_seconds)

    def _prolong(self, group: str, lap_seconds: float) -> None:
        until = self._clock() + max(MIN_SLOW_SECONDS, SLOW_LAPS * lap_seconds)
        self._slow_until[group] = max(until, self._slow_until.get(group, until))
