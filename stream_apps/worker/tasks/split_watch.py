"""A worker's periodic check for keys with events in several partitions: a warning in its log, and a metric."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.diagnostics.metrics import MetricFamily

log = logging.getLogger(__name__)

PAUSE_SECONDS = 60.0
# The share of a processor that checks may take. librdkafka's threads are not counted.
CPU_SHARE = 0.005
REPEAT_WARNING_SECONDS = 3600.0
UNCHECKED = "cannot check whether keys have events in several partitions"


@dataclass(frozen=True, slots=True)
class SplitWarning:
    """A topic with split keys: problem, cause and remedy as one message, and the number of keys by pipeline."""

    topic: str
    message: str
    keys: Mapping[str, int]


# Blocking.
FindSplitKeys = Callable[[], Sequence[SplitWarning]]


class SplitWatch:
    """Looks for split keys, but only while the worker has a partition with misplaced events."""

    def __init__(
        self,
        has_misplaced_events: Callable[[], bool],
        find_split_keys: FindSplitKeys,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self._has_misplaced_events = has_misplaced_events
        self._find_split_keys = find_split_keys
        self._clock = clock
        self._cpu_clock = cpu_clock
        # The CPU seconds of the last two checks. The smaller one counts, because a check may have had to compile code.
        self._costs = deque([0.0], maxlen=2)
        self._lock = asyncio.Lock()
        self._not_before = float("-inf")
        self._warnings: Sequence[SplitWarning] = ()
        self._warned_at: dict[str, float] = {}

    async def check_if_due(self) -> None:
        """Check unless the last successful check was too recent. A warning is repeated once per hour."""
        async with self._lock:
            if self._clock() >= self._not_before:
                await self._check()

    async def check_now(self) -> None:
        """Check, and log all warnings."""
        async with self._lock:
            self._warned_at = dict.fromkeys(self._warned_at, float("-inf"))
            with Housekeeping(log, UNCHECKED).attempt():
                await self._check()

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metric."""
        yield MetricFamily(
            metrics.SPLIT_KEYS,
            {(warning.topic, pipeline): keys for warning in self._warnings for pipeline, keys in warning.keys.items()},
        )

    async def _check(self) -> None:
        if not self._has_misplaced_events():
            self._warnings = ()
            return
        self._warnings = await asyncio.to_thread(self._find_and_measure)
        self._log_changes()
        self._not_before = self._clock() + max(PAUSE_SECONDS, min(self._costs) / CPU_SHARE)

    def _find_and_measure(self) -> Sequence[SplitWarning]:
        before = self._cpu_clock()
        try:
            return self._find_split_keys()
        finally:
            self._costs.append(self._cpu_clock() - before)

    def _log_changes(self) -> None:
        now = self._clock()
        for topic in self._warned_at.keys() - {warning.topic for warning in self._warnings}:
            log.info("%s has no more keys whose rows need a replay", topic)
            del self._warned_at[topic]
        for warning in self._warnings:
            if now - self._warned_at.get(warning.topic, float("-inf")) >= REPEAT_WARNING_SECONDS:
                self._warned_at[warning.topic] = now
                log.warning("%s", warning.message)
