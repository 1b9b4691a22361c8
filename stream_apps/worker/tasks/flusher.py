"""Publishes the marks at which dirty views refresh, by a timer and at the end of a bounded run.

A "flush" asks the views of a partition's stage for the marks that are due, and writes these into the log. The rows follow when
the worker reads the marks.
"""

import asyncio
from contextlib import suppress
from functools import partial

from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.publishing import wait_for_deliveries
from fluvial.stream_apps.worker.stage import PartitionStage

# How often dirty views are flushed; in a backlog, later records replace most of their rows within moments.
FLUSH_SECONDS = 1.0
BACKLOG_FLUSH_SECONDS = 60.0


class Flusher:
    """Flushes the stages of one worker, between their batches."""

    def __init__(self, context: WorkerContext, path: BatchPath) -> None:
        self._context = context
        self._path = path
        flush = partial(self.flush_if_due, starts_epochs=False)
        context.tasks.repeat("flush", FLUSH_SECONDS, partial(context.visit_partitions, flush), "rows are held back")

    async def flush_if_due(self, state: PartitionState, *, starts_epochs: bool = True) -> None:
        """Publish the marks that are due in a partition. Without ``starts_epochs``, views only continue their begun work."""
        if state.stage.is_backlog and self._context.clients.clock() < state.flushed_at + BACKLOG_FLUSH_SECONDS:
            return
        async with state.lock:
            if state.broken or self._context.app.failure is not None:
                return
            stage = state.stage  # a reload may have replaced it meanwhile
            if stage.has_restored_copies:
                await self._path.threads.run(self._join_views, stage)
            request = self._context.create_timer_flush(starts_epochs=starts_epochs)
            state.flushed_at = request.now
            if deliveries := await self._path.publishers.publish(self._path.encode(stage, stage.flush(request))):
                start_task(self._context.stop_on_error(partial(wait_for_deliveries, deliveries)), state.unfinished)

    async def flush_at_end(self, state: PartitionState) -> dict[str, dict[str, int]]:
        """Flush all views of a partition, and wait for Kafka. Return the outcomes of each view's records as of the flush."""
        # If the run is cancelled, the marks that views now expect must still be published.
        return await asyncio.shield(start_task(self._flush_at_end(state), state.working))

    async def _flush_at_end(self, state: PartitionState) -> dict[str, dict[str, int]]:
        async with state.lock:
            marks = self._path.encode(state.stage, state.stage.flush(Flush(FlushReason.END_OF_RUN)))
            ledger = state.stage.ledger()
            await self._path.publishers.publish_and_wait(marks)
        return ledger

    def _join_views(self, stage: PartitionStage) -> None:
        with suppress(PartitionDroppedError), self._path.watching(stage):
            stage.join_views()
