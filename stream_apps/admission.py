"""Backpressure of a worker: limits the batches that are being processed or published."""

import asyncio

from fluvial.stream_apps.worker_metrics import WorkerMetrics
from fluvial.transport.fetch import FetchedBatch

UNFINISHED_BATCHES = 64
UNFINISHED_BYTES = 8 << 20


class Admission:
    """Counts unfinished batches, in ``metrics.unfinished``, and their bytes."""

    def __init__(self, metrics: WorkerMetrics) -> None:
        self._metrics = metrics
        self.unfinished_bytes = 0
        self._turn = asyncio.Lock()
        self._batch_finished = asyncio.Event()

    async def admit(self, batch: FetchedBatch) -> None:
        """Wait until the limits allow another batch; topics take turns."""
        async with self._turn:
            while self._metrics.unfinished >= UNFINISHED_BATCHES or self.unfinished_bytes >= UNFINISHED_BYTES:
                self._batch_finished.clear()
                await self._batch_finished.wait()
            self.unfinished_bytes += batch.size_bytes
            self._metrics.unfinished += 1

    def release(self, batch: FetchedBatch) -> None:
        """Note that an admitted batch is acknowledged or given up."""
        self._batch_finished.set()
        self.unfinished_bytes -= batch.size_bytes
        self._metrics.unfinished -= 1
