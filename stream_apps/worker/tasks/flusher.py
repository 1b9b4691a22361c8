"""Publishes the rows that stages hold back, by a timer and at the end of a bounded run."""

import asyncio
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from fluvial.stream_apps.plan.steps import Step
from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.publishing import wait_for_deliveries
from fluvial.stream_apps.worker.stage import PartitionStage

# How often dirty rows are flushed; in a backlog, later records replace most of them within moments.
FLUSH_SECONDS = 1.0
BACKLOG_FLUSH_SECONDS = 60.0


class Flusher:
    """Flushes the stages of one worker, between their batches."""

    def __init__(self, context: WorkerContext, path: BatchPath) -> None:
        self._context = context
        self._path = path
        flush = partial(self.flush_if_due, starts_epochs=False)
        context.tasks.repeat("flush", FLUSH_SECONDS, partial(context.visit_partitions, flush), "rows are held back")

    async def flush_if_due(
        self, state: PartitionState, kind: type[Step] | None = None, *, starts_epochs: bool = True
    ) -> None:
        """Publish the dirty rows of all steps, or those of one class."""
        if state.stage.is_backlog and self._context.clients.clock() < state.flushed_at + BACKLOG_FLUSH_SECONDS:
            return
        async with state.lock:
            if state.broken or self._context.app.failure is not None:
                return
            stage = state.stage  # a reload may have replaced it meanwhile
            if stage.has_restored_copies:
                await self._path.threads.run(self._join_views, stage)
            now = state.flushed_at = self._context.clients.clock()
            request = Flush(FlushReason.TIMER, now, self._context.clients.measures_costs, starts_epochs)
            if any(step.flushes_rows and isinstance(step, kind or Step) for step in stage.plan.steps):
                output = await self._path.threads.run(copy_context().run, self._flush, stage, request, kind)
            else:  # waiting for a thread would take far longer
                output = self._flush(stage, request, kind)
            if deliveries := await self._path.publishers.publish(output):
                start_task(self._context.stop_on_error(partial(wait_for_deliveries, deliveries)), state.unfinished)
            self._context.wake_extensions(stage)

    async def publish_open_rows(self) -> None:
        """Publish an early row of every open window, at the end of a bounded run."""
        for state in self._context.list_states():
            await self.flush_at_end(state)

    async def flush_at_end(self, state: PartitionState, kind: type[Step] | None = None) -> dict[str, dict[str, int]]:
        """Flush all steps of a partition, or those of one class, and wait for Kafka. Return the ledger as of the flush."""
        # If the run is cancelled, rows that count as published must still be published before the last checkpoint.
        return await asyncio.shield(start_task(self._flush_at_end(state, kind), state.working))

    async def _flush_at_end(self, state: PartitionState, kind: type[Step] | None) -> dict[str, dict[str, int]]:
        request = Flush(FlushReason.END_OF_RUN)
        async with state.lock:
            output = await self._path.threads.run(self._flush, state.stage, request, kind)
            ledger = state.stage.ledger()
            await self._path.publishers.publish_and_wait(output)
        return ledger

    def _flush(
        self, stage: PartitionStage, request: Flush, kind: type[Step] | None
    ) -> list[EncodedColumns | EncodedRecords]:
        return self._path.encode(stage, stage.flush(request, kind))

    def _join_views(self, stage: PartitionStage) -> None:
        with suppress(PartitionDroppedError), self._path.watching(stage):
            stage.join_views()
