"""A worker's hourly task that deletes the old records of tables, and old dead letters, from Kafka.

`fluvial.deployment.trimming` decides which records may go.
"""

import asyncio
import logging
from collections.abc import Collection

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.deployment.trimming import trim_topics
from fluvial.settings import Settings
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.extensions import WorkerExtension

log = logging.getLogger(__name__)

TRIM_SECONDS = 3_600.0
_TASK = "trimming"
_CONSEQUENCE = "old records stay in Kafka (docs/reference/deployment.md#retention-of-topics)"


class TopicTrimmer(WorkerExtension):
    """Trims topics regularly. The worker that owns a topic's first partition trims all partitions of that topic."""

    def __init__(self, worker: Worker, settings: Settings) -> None:
        self._context = worker.context
        self._settings = settings
        self._context.tasks.repeat(_TASK, TRIM_SECONDS, self._trim_own_topics, _CONSEQUENCE)

    async def trim_all_topics(self) -> None:
        """Trim after a bounded run, which may be too short for the timer."""
        if _TASK not in self._context.clients.omitted_tasks:
            with Housekeeping(log, _CONSEQUENCE).attempt():
                await self._trim(self._context.factory.plans.values())

    async def _trim_own_topics(self) -> None:
        await self._trim([stage.plan for stage in self._context.stages.values() if stage.partition == 0])

    async def _trim(self, plans: Collection[TopicPlan]) -> None:
        if own_plans := [plan for plan in plans if plan.tables or plan.views]:
            await asyncio.to_thread(trim_topics, self._settings, own_plans, self._context.clients.now_ms())
