"""The engine's extension of a worker, as a bounded run sees it."""

from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension


class EngineTasks(WorkerExtension):
    """This class is the extension of a worker without pipelines."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    @property
    def repair_jobs(self) -> int:
        """How many jobs the repair has finished."""
        return 0

    def count_pending_repairs(self) -> int:
        """Return how many late events the rows still lack."""
        return 0

    async def mark_new_versions(self) -> None:
        """Let the pipelines use all versions that their lookups have now."""

    async def repair_all(self) -> None:
        """Return when Kafka has acknowledged the results and corrections for all records that were processed so far."""
        await self._worker.finish()

    async def close_overtaken_windows(self) -> bool:
        """Publish ticks for the windows that rollups lack at the end of a bounded run; return whether Kafka has got any."""
        return False
