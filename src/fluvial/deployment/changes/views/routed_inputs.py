"""Decides which stored rows and records make up a routed table after a change, and what it lacks then.

`fluvial plan` and `fluvial apply` both use this. Each task consists of its stored rows, then its "tail" (the rest of its
partition of the task topic), and then its further records in the origin.

A tail only adds marks, and records that the origin has lost. So a task can do without its tail: deletions and erasures, together
called "corrections", also leave marks in the origin, from which they can be repeated.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import cached_property

import numpy as np

from fluvial.base.formats.columnar.records import RecordColumns
from fluvial.base.formats.packs import open_packs
from fluvial.base.transport.erased import AnnouncedDeletion, read_deletions
from fluvial.base.transport.messages import columns_of
from fluvial.deployment.changes.views.corrections import Correction, read_deletion, read_erasures
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition
from fluvial.deployment.changes.views.table_inputs import PartitionInput, TableInputs, read_with_archive
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.views.messages.deletion_marks import DeletionMark, read_deletion_marks
from fluvial.stream_apps.views.messages.marks import read_erasure_marks
from fluvial.stream_apps.views.routing.merging import Merged, RecordMerge
from fluvial.stream_apps.views.routing.reading import read_merged
from fluvial.stream_apps.views.tables.completeness import TableLacks
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.origin_offsets import count_between, find_greatest_offsets, find_least_offsets


def choose_inputs_class(table: SqlTable) -> type[TableInputs]:
    """Return the class for the division of a table."""
    return RoutedInputs if table.division.is_routed else TableInputs


class RoutedInputs(TableInputs):
    """The inputs of a routed table. "Log" means its task topic, but ``recipe.log`` says what became of the origin.

    The base class `TableInputs` documents the fields, and the members that have no docstring here.
    """

    @property
    def has_same_log(self) -> bool:
        return not self.deployed.has_other_topic and not self.recipe.has_lost_task_log

    @property
    def has_same_origin(self) -> bool:
        return self.recipe.keeps_rows and not self.deployed.has_other_origin

    @cached_property
    def available_offsets(self) -> list[int]:
        return list(self.deployed.log.first_offsets)

    def has_tail(self, deployed: DeployedPartition) -> bool:
        """Return whether the task topic has the records that directly follow a task's stored rows."""
        log = self.deployed.log
        number = deployed.number
        if not self.has_same_log or number >= len(log.end_offsets) or not self.recipe.keeps_rows:
            return False
        # Without a state, it is not known which packs count, or by which key they were routed.
        if number not in self.deployed.snapshots and (self.last_rebuild.raised_by or self.recipe.redistributes):
            return False
        return log.first_offsets[number] <= deployed.next_offset <= log.end_offsets[number]

    @cached_property
    def rereads_origin(self) -> bool:
        """Whether the origin replaces all stored rows. It cannot replace some, as events do not store their origin offsets."""
        if not self.recipe.rereads or self.last_rebuild.keeps_below or any(self.available_origin_offsets):
            return False
        partitions = self.deployed.partitions
        has_deletions = any(one.history.deletions for one in partitions)
        return not has_deletions and not any(asyncio.run(self._has_removal(one)) for one in partitions)

    @cached_property
    def partitions(self) -> list[PartitionInput]:
        return list(map(self._choose_input, self.deployed.partitions))

    @cached_property
    def skipped_records(self) -> int:
        if not self.has_same_origin:
            return sum(self.deployed.origin_log.first_offsets) if self.recipe.log == "recreated" else 0
        reached_offsets = [asyncio.run(self._find_reached_offsets(one)) for one in self.deployed.partitions]
        return count_between(find_least_offsets(reached_offsets), self.available_origin_offsets)

    def find_obstacle(self) -> str:
        if all(map(self.has_tail, self.deployed.partitions)):
            return super().find_obstacle()
        return f"{self.table.task_topic} lacks records that it has not stored"

    def list_missed_deletions(self) -> list[AnnouncedDeletion]:
        table = self.table
        since_ms = 0.0
        if self.recipe.restored is not None and self.deployed.is_undone:  # only those after the undone write stay
            since_ms = min((write.time_ms for write in self.recipe.restored.undone_writes), default=math.inf)
        return [
            deletion
            for deletion, correction in self._later_deletions
            if correction is None
            or not all(isinstance(one, DeletionMark) and one.fits(table) for one in correction.marks)
            if deletion.time_ms >= since_ms and deletion.statement not in self.last_rebuild.undone_deletions
        ]

    def find_lacks(self, view: PlannedView | None = None) -> TableLacks:
        return self._find_lacks([*self._list_histories(view), TableHistory(missing_records=self.skipped_records)])

    def choose_forks(self, view: PlannedView) -> dict[int, DeployedPartition]:
        """Return a view's own copies of the table. A rebuild uses none, because they would ignore the new routers' packs."""
        return {} if self.recipe.is_rebuilt else super().choose_forks(view)

    def list_origin_starts(self) -> list[int] | None:
        if not self.has_same_origin:
            return None
        stored_offsets = find_least_offsets(one.history.origin_offsets for one in self.partitions)
        return list(find_greatest_offsets([stored_offsets, self.available_origin_offsets]))

    @cached_property
    def corrections(self) -> list[Correction]:
        """The deletions and erasures to repeat from the origin, in their order. It includes undone deletions."""
        corrections = [correction for _, correction in self._later_deletions if correction is not None]
        restored = self.recipe.restored
        if (first_offsets := self.list_origin_starts()) is not None:
            # Only archives and restored rows can still have erased ids. Kafka's records with such ids are listed, and skipped.
            reads_archive = count_between(first_offsets, self.deployed.origin_log.first_offsets)
            if reads_archive or (restored is not None and restored.is_before_erasure):
                topic = self.table.topic
                corrections += asyncio.run(read_erasures(self.settings, topic, self.deployed.origin_log, first_offsets))
        return sorted(corrections, key=lambda correction: sum(correction.offsets))

    @cached_property
    def _later_deletions(self) -> list[tuple[AnnouncedDeletion, Correction | None]]:
        """The ``DELETE`` statements that the stored rows and their tails may lack, each with its correction if that was found."""
        deployed = self.deployed
        if all(map(self.has_tail, deployed.partitions)) and not deployed.is_replaced:
            return []
        deletions = [one for one in read_deletions(self.settings.kafka) if one.table == self.table.name]
        return [(one, asyncio.run(read_deletion(self, one))) for one in deletions if not self._is_stored(one)]

    def _is_stored(self, deletion: AnnouncedDeletion) -> bool:
        place = deletion.place
        return place is not None and all(
            one.history.origin_id == place.topic_id and count_between(place.done_offsets, one.history.origin_offsets)
            for one in self.partitions
        )

    async def read_origin(self, first_offsets: Sequence[int], end_offsets: Sequence[int]) -> AsyncIterator[Merged]:
        """Yield records of the origin and its archive, in the order of a router."""
        topic = self.table.topic
        log = self.deployed.origin_log
        if not count_between(first_offsets, log.first_offsets):
            async for merged in read_merged(self.settings.kafka, topic, first_offsets, end_offsets):
                yield merged
            return
        merge = RecordMerge(topic, first_offsets)
        merge.set_ends(end_offsets)
        async with AsyncExitStack() as stack:
            readers = [
                await stack.enter_async_context(aclosing(read_with_archive(self.settings, topic, log, number, bounds)))
                for number, bounds in enumerate(zip(first_offsets, end_offsets, strict=True))
            ]
            while merge or merge.count_unfetched():
                for number in merge.list_needed_partitions():
                    merge.add(await anext(readers[number], columns_of(topic, number, (), end_offsets[number])))
                merge.set_ends(end_offsets)
                yield merge.take()

    def _choose_input(self, deployed: DeployedPartition) -> PartitionInput:
        history = self._convert_history(deployed)
        if self.rereads_origin:
            empty_history = TableHistory(horizon_ms=history.horizon_ms, event_base=history.event_base)
            return PartitionInput(deployed, deployed.next_offset, empty_history)
        first = self._find_least_offset(deployed)
        if first < deployed.next_offset:
            history = self._drop_later_periods(history, deployed, first)
        return PartitionInput(deployed, first, history)

    def _find_least_offset(self, deployed: DeployedPartition) -> int:
        """Return the first offset of the task topic from which packs can replace a task's stored rows."""
        table = self.table
        loses_primary_key = "primary key" in self.deployed.description and not table.primary_key
        if not self.recipe.rereads or loses_primary_key or not self.has_tail(deployed) or self.deployed.is_replaced:
            return deployed.next_offset
        seeds = [one for one in self.last_rebuild.inputs if one.topic == table.task_topic]
        seed_offsets = [one.first_offsets[deployed.number] for one in seeds if one.first_offsets]
        first = max(self.available_offsets[deployed.number], deployed.history.repeated_before, *seed_offsets)
        return min(self.skip_deletions(deployed, first), deployed.next_offset)

    def _read_tail(self, deployed: DeployedPartition) -> aclosing[AsyncGenerator[RecordColumns]]:
        return aclosing(
            self.read(deployed.number, deployed.next_offset, self.deployed.log.end_offsets[deployed.number])
        )

    async def _read_first_timestamp(self, number: int, first: int, end: int) -> float:
        """Return when the origin received the first record in a range of packs. The table's history uses the origin's times."""
        table = self.table
        async with aclosing(self.read(number, first, end)) as batches:
            async for records in batches:
                unpacked = open_packs(records, table.topic)[0].records
                if len(timestamps := unpacked.timestamp[unpacked.offset >= first << table.division.slot_bits]):
                    return int(timestamps[0])
        return float("inf")

    async def _has_removal(self, deployed: DeployedPartition) -> bool:
        """Return whether a tail has the mark of a deletion or an erasure, which the origin lacks."""
        if self.has_tail(deployed):
            async with self._read_tail(deployed) as batches:
                async for records in batches:
                    mark_rows = np.flatnonzero(records.value.length < 0)
                    offsets = [*read_deletion_marks(records), *read_erasure_marks(records, mark_rows)]
                    if max(offsets, default=-1) >= deployed.next_offset:
                        return True
        return False

    async def _find_reached_offsets(self, deployed: DeployedPartition) -> Sequence[int]:
        """Return the origin offsets to which a tail leads without a gap, if the origin itself does not have the records."""
        history = deployed.history
        offsets = history.origin_offsets
        if not self.has_tail(deployed) or not count_between(offsets, self.available_origin_offsets):
            return offsets
        async with self._read_tail(deployed) as batches:
            async for records in batches:
                packed, _ = open_packs(records, self.table.topic)
                for pack in packed.packs.values():
                    has_gap = count_between(offsets, pack.first_offsets.tolist())
                    if pack.generation == history.router_generation and not has_gap:
                        offsets = find_greatest_offsets([offsets, pack.next_offsets.tolist()])
        return offsets
