"""The partitions that a worker or sink has paused at a bad range. All others go on.

A paused partition is not fetched. Its commits have the bad range in their metadata, from which the partition's next owner learns
of it. From time to time, its first unfinished batch is fetched again. That ends the pause, unless the limit refuses the batch
once more. It no longer does if the records have become valid, or an operator has passed the range.
"""

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from faust.types import TP

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.transport.background import BackgroundTasks
from fluvial.base.transport.bad_ranges import BadRange, BadRangeError
from fluvial.base.transport.dead_letter_limit import DeadLetterLimits, describe_pauses
from fluvial.base.transport.fetch import FetchedBatch

if TYPE_CHECKING:
    from fluvial.base.transport.app import BatchApp

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
# Each retry decodes a whole fetch, so the time between them doubles.
FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 16.0


@dataclass(slots=True)
class _Retry:
    """The bad range at which a partition has last stopped, and when it is fetched again."""

    bad_range: BadRange
    pause_seconds: float
    due_at: float


class Pauses:
    """The paused partitions of one app."""

    def __init__(
        self, app: "BatchApp", tasks: BackgroundTasks, limits: DeadLetterLimits, clock: Callable[[], float]
    ) -> None:
        self._app = app
        self._clock = clock
        self.limits = limits
        self._retries: dict[TP, _Retry] = {}
        # The first offset of each refused batch. It is in `_stopped` while the partition is not fetched, and in `_rewound` from
        # the retry until that batch has arrived again.
        self._stopped: dict[TP, int] = {}
        self._rewound: dict[TP, int] = {}
        self._has_stopped = asyncio.Event()
        self._polling = tasks.add_trigger("pauses", POLL_SECONDS, self._retry_due, "paused partitions stay paused")
        app.pauses = self

    def restore(self, committed: Mapping[TP, BadRange | None]) -> None:
        """Take over the committed bad ranges after an assignment. All partitions are fetched, and stop again at their ranges."""
        self._stopped.clear()
        self._rewound.clear()
        for tp, bad_range in committed.items():
            if bad_range is not None:
                self.limits.open(*tp).restore(bad_range)

    def find_bad_range(self, tp: TP) -> BadRange | None:
        """Return the bad range of an assigned partition, also during a retry. Any thread may call this."""
        bad_range = self.limits.find_bad_range(*tp)
        prefix = self._app.consumer.prefixes.get(tp) if bad_range else None
        return bad_range if bad_range and prefix is not None and prefix.position <= bad_range.read_offset else None

    def list_bad_ranges(self) -> dict[TP, BadRange]:
        """Return the bad ranges of all assigned partitions. Any thread may call this."""
        places = (TP(*place) for place in self.limits.list_paused())
        return {tp: bad_range for tp in places if (bad_range := self.find_bad_range(tp))}

    def admit(self, batch: FetchedBatch) -> bool:
        """Return whether a batch may be processed. Otherwise, drop it without an acknowledgement: it is fetched again."""
        tp = TP(batch.topic, batch.partition)
        if self._rewound.get(tp) == batch.first_offset:
            del self._rewound[tp]
        return tp not in self._rewound and batch.first_offset < self._stopped.get(tp, sys.maxsize)

    def stop(self, batch: FetchedBatch, error: BadRangeError) -> None:
        """Pause a partition at a batch that the limit has refused. That batch must be dropped too."""
        tp = TP(batch.topic, batch.partition)
        last = self._retries.get(tp)
        seconds = FIRST_RETRY_SECONDS
        if last is not None and last.bad_range == error.bad_range:
            seconds = min(2 * last.pause_seconds, MAX_RETRY_SECONDS)
        else:
            log.error("%s", error)
        self._retries[tp] = _Retry(error.bad_range, seconds, self._clock() + seconds)
        self._stopped[tp] = batch.first_offset
        self._app.consumer.stop_partition(tp)
        self._app.early_commit.fire()
        self._has_stopped.set()
        self._polling.fire()

    def retry_soon(self) -> None:
        """Make all retries due now. Call it when the declarations have changed."""
        for retry in self._retries.values():
            retry.due_at = self._clock()

    def list_refused(self) -> dict[TP, BadRange]:
        """Return the bad ranges that this process has met itself, and that are still in force."""
        return {tp: one.bad_range for tp, one in self._retries.items() if self.limits.find_bad_range(*tp)}

    async def wait_for_stop(self) -> BadRange:
        """Wait until a partition is paused, and return its bad range."""
        while not self._stopped:
            self._has_stopped.clear()
            await self._has_stopped.wait()
        return self._retries[min(self._stopped)].bad_range

    def collect(self) -> Iterator[MetricFamily]:
        """Yield the metric that counts the paused partitions."""
        yield describe_pauses(str(self._app.conf.id), self.list_bad_ranges().values())

    async def _retry_due(self) -> None:
        if not self._retries:
            return
        self._polling.fire()
        if self._stopped:
            await asyncio.to_thread(self.limits.passed.refresh)
        if not self._app.flow_control.is_active():
            return
        prefixes = self._app.consumer.prefixes
        for tp, retry in list(self._retries.items()):
            if tp in self._stopped:
                is_due = self._clock() >= retry.due_at or self.limits.passed.covers(retry.bad_range)
                # Earlier batches must be finished, or they would be acknowledged before their output.
                if is_due and tp in prefixes and prefixes[tp].position >= self._stopped[tp]:
                    self._rewound[tp] = prefixes[tp].position
                    del self._stopped[tp]
                    self._app.consumer.rewind_partition(tp)
            elif self.find_bad_range(tp) is None:
                del self._retries[tp]
                if tp in prefixes:
                    log.warning("%s[%d] is no longer paused", *tp)
