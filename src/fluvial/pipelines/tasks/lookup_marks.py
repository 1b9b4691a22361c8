"""The worker's background task that reads new versions of lookups, and marks their position in its partitions (R101)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from weakref import WeakKeyDictionary

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.publisher import Publisher
from fluvial.pipelines.operators.lookup.enrichment import Lookups, mark_record
from fluvial.pipelines.operators.lookup.table import LookupTable
from fluvial.pipelines.operators.windows.in_stage import lacks_versions
from fluvial.stream_apps.worker.stage import PartitionStage

POLL_SECONDS = 1.0


class LookupMarker:
    """Writes a mark into each partition whose pipelines lack versions. A repeated mark does no harm."""

    def __init__(
        self,
        lookups: Lookups,
        stages: Callable[[], Iterable[PartitionStage]],
        publisher: Callable[[], Awaitable[Publisher]],
    ) -> None:
        self._lookups = lookups
        self._stages = stages
        self._publisher = publisher
        # The positions of the marks that Kafka has acknowledged, by lookup: a backlog may precede them.
        self._marked = WeakKeyDictionary[PartitionStage, dict[str, int]]()

    async def mark_new_versions(self) -> None:
        """Return when Kafka has acknowledged the marks for all versions that exist now.

        Raises:
            FluvialError: a server does not answer, or refuses a mark.
        """
        for table in self._lookups.tables.values():
            await asyncio.to_thread(self._lookups.read_new, table)
            position = table.end
            stages = [stage for stage in self._stages() if self._lacks_mark(stage, table, position)]
            publisher = await self._publisher()
            deliveries = []
            for stage in stages:
                mark = mark_record(stage.plan, stage.partition, table, position)
                deliveries.append(await publisher.publish_records(stage.plan.topic, [mark]))
            for stage, delivery in zip(stages, deliveries, strict=True):
                await delivery
                self._marked.setdefault(stage, {})[table.lookup.name] = position
                failpoints.hit("worker.after-lookup-mark")

    def _lacks_mark(self, stage: PartitionStage, table: LookupTable, position: int) -> bool:
        is_marked = self._marked.get(stage, {}).get(table.lookup.name, 0) >= position
        return not is_marked and lacks_versions(stage, table, position)
