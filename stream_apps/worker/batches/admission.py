"""Backpressure of a worker: limits the batches that are being processed or published."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.stream_apps.worker.batches.fetch_sizes import FETCH_BYTES
from fluvial.stream_apps.worker.metrics import WorkerMetrics

UNFINISHED_BATCHES = 64
UNFINISHED_BYTES = 8 << 20
FLOW_CHECK_SECONDS = 0.5


class Admission:
    """Counts unfinished batches, in ``metrics.unfinished``, and their bytes."""

    def __init__(self, metrics: WorkerMetrics, is_flowing: Callable[[], bool]) -> None:
        self._is_flowing = is_flowing
        self._metrics = metrics
        self.unfinished_bytes = 0
        self._turn = asyncio.Lock()
        self._batch_finished = asyncio.Event()

    @property
    def _is_full(self) -> bool:
        return self._metrics.unfinished >= UNFINISHED_BATCHES or self.unfinished_bytes >= UNFINISHED_BYTES

    @property
    def is_half_full(self) -> bool:
        """Whether batches that wait by choice could keep urgent ones out."""
        return 2 * self._metrics.unfinished >= UNFINISHED_BATCHES

    async def admit(self, batch: FetchedBatch) -> None:
        """Wait until the limits allow another batch; topics take turns.

        The wait also ends when the flow stops, because a hand-over cannot begin before. That admits one more batch per topic.
        """
        async with self._turn:
            while self._is_full and self._is_flowing():
                self._batch_finished.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(FLOW_CHECK_SECONDS):
                        await self._batch_finished.wait()
            self.unfinished_bytes += _count_bytes(batch)
            self._metrics.unfinished += 1

    def release(self, batch: FetchedBatch) -> None:
        """Note that an admitted batch is acknowledged or given up."""
        self._batch_finished.set()
        self.unfinished_bytes -= _count_bytes(batch)
        self._metrics.unfinished -= 1


def _count_bytes(batch: FetchedBatch) -> int:
    """A larger fetch takes no more memory, and must not leave a thread without a batch. Joined batches are never larger."""
    return min(batch.size_bytes, FETCH_BYTES)
