"""Tells a gateway which events no table would store, so that it refuses them instead of acknowledging them.

These are the events of tables that `fluvial apply` has removed, and events before a table's horizon. `TableWatch` polls Kafka for
both, and updates the gateway's `IngestService`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.deployment import DeploymentRecord, deployment_topic, read_deployment
from fluvial.base.transport.groups import GroupProgress
from fluvial.producers.gateway.ingest import IngestService
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
_CONSEQUENCE = "cannot learn which tables were removed, and which events have expired"


def list_removed_topics(catalog: Catalog, deployment: DeploymentRecord) -> set[str]:
    """Return the topics of the declared tables that `fluvial apply` has removed."""
    return {table.topic for table in catalog.tables.values() if deployment.is_removed(TABLE_PREFIX + table.name)}


class TableWatch:
    """Follows the removal of tables in the deployment record, and their horizons in the commits of the workers."""

    def __init__(self, settings: Settings, catalog: Catalog, ingest: IngestService) -> None:
        self._settings = settings
        self._ingest = ingest
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._progress = GroupProgress(settings.kafka, admin=self._admin)
        self._housekeeping = Housekeeping(log, _CONSEQUENCE)
        self._deployment = DeploymentRecord(settings.worker.generation)
        self._deployment_end = 0
        self._tables: dict[str, SqlTable] = {}
        self.add_tables(catalog)

    def add_tables(self, catalog: Catalog) -> None:
        """Also watch the tables of changed declarations. Tables that these no longer have stay watched."""
        self._tables = self._tables | {table.topic: table for table in catalog.tables.values()}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Poll once before the block begins, and then in the background."""
        await self._poll()
        task = asyncio.create_task(self._run())
        try:
            yield
        finally:
            task.cancel()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self._poll()

    async def _poll(self) -> None:
        if not (tables := list(self._tables.values())):
            return
        with self._housekeeping.attempt():
            deployment = await asyncio.to_thread(self._read_deployment)
            self._ingest.removed_topics = {
                one.topic for one in tables if deployment.is_removed(TABLE_PREFIX + one.name)
            }
            expiring = [table for table in tables if table.retention_ms or table.name in deployment.retentions]
            horizons = await asyncio.to_thread(self._read_horizons, expiring) if expiring else {}
            for validator in self._ingest.topics.values():
                validator.horizon_ms = horizons.get(validator.topic, 0)
                validator.row_time = self._tables[validator.topic].time if validator.horizon_ms else None

    def _read_deployment(self) -> DeploymentRecord:
        """Return the deployment record. Reading it needs a consumer, so it is only read again when its topic has grown."""
        topic = self._settings.kafka.topic(deployment_topic(self._settings.worker.group))
        end = self._admin.last_stable_offset((topic, 0)) if self._admin.find_partition_counts([topic]) else 0
        if end != self._deployment_end:
            self._deployment = read_deployment(self._settings)
            self._deployment_end = end
        return self._deployment

    def _read_horizons(self, tables: list[SqlTable]) -> dict[str, int]:
        """Return the latest horizon that any task has committed, by table topic. The other tasks reach it within moments."""
        topics = {self._deployment.division.name_task_topic(table.topic): table.topic for table in tables}
        horizons: dict[str, int] = {}
        for position in self._progress.positions(self._settings.worker.group, topics):
            topic = topics[position.topic]
            horizons[topic] = max(horizons.get(topic, 0), position.notes.horizon_ms)
        return horizons
