"""Gives a worker its sources for repairs. Their libraries take a second and 50 MB, so they wait for the first late event."""

import asyncio
from collections.abc import AsyncGenerator

from fluvial.base.transport.fetch import FetchedBatch
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.repair.service import RepairLog
from fluvial.pipelines.repair.slices import Offsets, Surroundings
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog


class DeferredLog:
    """Implements `RepairLog` with a `ServerLog`.

    Raises:
        FluvialError: ``worker.archive`` is invalid.
    """

    def __init__(self, settings: Settings, catalog: Catalog) -> None:
        self._settings = settings
        self._catalog = catalog
        self._log: RepairLog | None = None
        self._creating = asyncio.Lock()
        if settings.worker.archive:
            self._ensure_log()

    async def surroundings(self, pipeline: PlannedPipeline, partition: int) -> Surroundings:
        """See `RepairLog`. Each job begins with it."""
        async with self._creating:
            log = await asyncio.to_thread(self._ensure_log)
        return await log.surroundings(pipeline, partition)

    async def seek(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """See `RepairLog`."""
        return await self._ensure_log().seek(topic, partition, timestamp_ms)

    def read(self, topic: str, partition: int, offsets: Offsets) -> AsyncGenerator[FetchedBatch]:
        """See `RepairLog`."""
        return self._ensure_log().read(topic, partition, offsets)

    async def close(self) -> None:
        """Disconnect."""
        if self._log is not None:
            await self._log.close()

    def _ensure_log(self) -> RepairLog:
        if self._log is None:
            from fluvial.pipelines.repair.server_log import ServerLog

            self._log = ServerLog(self._settings, self._catalog)
        return self._log
