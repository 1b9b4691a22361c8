"""What views add to a worker: they write their marks early, need quicker fetches, and have a disk cache."""

import asyncio
from functools import partial

from fluvial.stream_apps.extensions import WorkerExtension
from fluvial.stream_apps.partition_state import PartitionState
from fluvial.stream_apps.stage import PartitionStage
from fluvial.stream_apps.tasks.cpu_budget import CpuBudget
from fluvial.stream_apps.views.plan.step import ViewStep
from fluvial.stream_apps.worker import FETCH_BYTES, Worker
from fluvial.transport.app import FetchOptions
from fluvial.transport.fetch_pace import BACKLOG_WAIT_MS
from fluvial.transport.triggers import Trigger

# At the end of a bounded run, each repartition of a view waits for the records of the one before.
BOUNDED_LINGER_MS = 5
# A view may publish a row for each event. So many keep requests full; further ones wait as columns, which take less memory.
RECORDS_IN_FLIGHT_PER_PARTITION = 8_000
# A change of a view waits for two fetches in each of its topics: that of the record, and that of the mark.
LONGEST_WAIT_MS = 200
# How often views are flushed while the process has CPU time to spare. A change waits for a flush in each of the view's topics.
FLUSH_SECONDS = 0.1


class ViewTasks(WorkerExtension):
    """It changes nothing in a worker without views and tables."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._has_views = any(plan.views for plan in worker.factory.plans.values())
        self._cpu_budget = CpuBudget(worker.clients.clock, worker.clients.process_clock)
        self._early_flush = Trigger(self._flush_early, FLUSH_SECONDS)
        if self._has_views:
            partitions = max(worker.factory.partitions.values())
            worker.max_in_flight = min(worker.max_in_flight, RECORDS_IN_FLIGHT_PER_PARTITION * partitions)
            worker.app.fetch_options = FetchOptions(FETCH_BYTES, longest_wait_ms=LONGEST_WAIT_MS)
            worker.app.task(self._early_flush.serve)
        self._cache_tasks = None
        if self._has_views or any(plan.tables for plan in worker.factory.plans.values()):
            from fluvial.stream_apps.views.cache_tasks import CacheTasks  # loads DuckDB and Arrow

            self._cache_tasks = CacheTasks(worker)

    async def on_assigned(self) -> None:
        if self._cache_tasks is not None:
            await self._cache_tasks.on_assigned()

    async def before_batch(self, stage: PartitionStage) -> None:
        if self._cache_tasks is not None and (stage.plan.views or stage.plan.tables):
            await self._cache_tasks.wait_for_room()

    def on_batch(self, stage: PartitionStage) -> None:
        if self._cache_tasks is not None:
            self._cache_tasks.checkpoint_if_needed()
        if _has_live_dirty_views(stage):
            self._early_flush.fire()

    def prepare_bounded_run(self) -> None:
        if self._has_views:  # nothing else happens while their marks are on their way
            self._worker.app.fetch_options = FetchOptions(
                FETCH_BYTES, min_bytes=1, wait_ms=BACKLOG_WAIT_MS, longest_wait_ms=BACKLOG_WAIT_MS
            )
            self._worker.linger_ms = BOUNDED_LINGER_MS

    async def mark_dirty_views(self) -> bool:
        """Write a mark into each partition that has dirty rows of a view; return whether there was any."""
        # All at once: otherwise each mark would wait for the refreshes and the output that the earlier ones have caused.
        return any(await asyncio.gather(*map(self._mark_partition, self._worker.list_states())))

    async def _mark_partition(self, state: PartitionState) -> bool:
        # The ledger decides, not the output: the timer may have written the mark a moment ago.
        ledger = await self._worker.flush_at_end(state, ViewStep)
        return any(ledger.get(view.name, {}).get("holds_rows") for view in state.stage.plan.views)

    async def _flush_early(self) -> None:
        worker = self._worker
        states = [state for state in worker.list_states() if _has_live_dirty_views(state.stage)]
        if not states or not worker.is_following:
            return
        self._early_flush.fire()  # until they are clean: an expensive view lets some flushes pass
        if self._cpu_budget.has_spare_time():
            flush = partial(worker.flush_if_due, kind=ViewStep)
            await asyncio.wait([worker.start_visit(state, flush) for state in states])


def _has_live_dirty_views(stage: PartitionStage) -> bool:
    return not stage.is_backlog and any(branch.head.dirty_since_ms is not None for branch in stage.branches)
