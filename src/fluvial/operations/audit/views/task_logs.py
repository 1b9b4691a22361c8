"""Counts the records in the packs of a task, as its ledger should: without those that a router has repeated."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter
from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.formats.packs import Pack, open_packs
from fluvial.base.transport.groups import GroupPosition
from fluvial.base.transport.offsets import PartitionId
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.checkpoints.reading import read_newest_manifests
from fluvial.stream_apps.log.sources import TopicSource
from fluvial.stream_apps.plan.views.step import TABLE_PREFIX


@dataclass(slots=True)
class TaskLog:
    """What one partition of a task topic contains.

    Attributes:
        generation: that of the routers whose packs the table takes now.
        counts: how many records and marks precede each of some offsets.
        dead_offsets: those of the dead letters of the table's topic, by its partitions.
        dead_packs: the offset of the pack of each that is in this task, by their partition and offset.
        former_records: those in the packs of other generations. The table may have taken any number of them.
    """

    generation: int
    counts: dict[int, int]
    dead_offsets: Mapping[int, Collection[int]]
    dead_packs: dict[tuple[int, int], int] = field(default_factory=dict)
    former_records: int = 0
    _next_offsets: dict[int, int] = field(default_factory=dict)

    async def read(self, kafka: KafkaSettings, position: GroupPosition, meter: ProgressMeter) -> None:
        """Add the log up to the last offset of ``counts``. Raises `TransportError` if Kafka does not answer."""
        end = min(max(self.counts), position.end)
        if end <= position.begin:
            return
        async with TopicSource(kafka, position.topic) as source:
            async for batch in source.read({position.partition: (position.begin, end)}):
                records = before_offset(batch.columns(), end)
                self.add(records)
                meter.add(len(records))

    def add(self, records: RecordColumns) -> None:
        """Count the next batch."""
        packed, _ = open_packs(records, records.topic)
        sizes = np.ones(len(records), np.int64)
        for offset, pack in packed.packs.items():
            sizes[records.offset.searchsorted(offset)] = self._count_new_records(pack, offset)
        for end in self.counts:
            self.counts[end] += int(sizes[records.offset < end].sum())

    def _count_new_records(self, pack: Pack, pack_offset: int) -> int:
        if pack.generation != self.generation:
            self.former_records += len(pack.entries)
            return 0
        count = 0
        for partition, offset in pack.entries[["partition", "offset"]].tolist():
            if offset < self._next_offsets.get(partition, 0):
                continue
            count += 1
            self._next_offsets[partition] = offset + 1
            if offset in self.dead_offsets.get(partition, ()):
                self.dead_packs[partition, offset] = pack_offset
        return count


def read_router_generations(settings: Settings) -> dict[PartitionId, int]:
    """Return the `TaskLog.generation` of each task, from the newest checkpoints. Blocking."""
    return {
        (place.topic, place.partition): component["history"].get("router_generation", 0)
        for place, manifest in read_newest_manifests(settings).items()
        for name, component in manifest.values["components"].items()
        if name.startswith(TABLE_PREFIX)
    }
