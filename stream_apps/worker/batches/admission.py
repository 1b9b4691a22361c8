"""Backpressure of a worker: limits the batches that are being processed or published.

The worker's scheduler admits each fetched batch before it runs, and releases it when it is acknowledged or given up. In between,
the batch is unfinished. The flow of batches stops during a rebalance or a stop of the worker.
"""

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
        """Whether half of the allowed batches are unfinished. Delaying further small batches could then keep urgent ones out."""
        return 2 * self._metrics.unfinished >= UNFINISHED_BATCHES

    async def admit(self, batch: FetchedBatch) -> None:
        """Wait until the limits allow another batch; topics take turns.

        The wait also ends when the flow stops, because partitions cannot be handed over while a batch waits here. That admits
        one more batch per topic.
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
    """Return the bytes that a batch counts for, at most `FETCH_BYTES`.

    Larger fetches are only made of wide records, so they take no more memory, and they must not leave a thread without a batch.
    Batches that the scheduler joins never exceed that size.
    """
    return min(batch.size_bytes, FETCH_BYTES)
