"""The router of one table. In a loop, it reads the topic's ends, fetches, merges, and publishes a pack for every task.

`extension` runs it in a worker. The router's "position" is the offsets up to which all tasks have got their packs.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import numpy as np

from fluvial.base.diagnostics import failpoints
from fluvial.base.formats.columnar.records import I64, RecordColumns
from fluvial.base.formats.division import MAX_PACK_BYTES, PACK_SCHEMA
from fluvial.base.transport.admin import KafkaAdmin, TopicShape, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT
from fluvial.base.transport.gaps import Gap, GapPolicy
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.registry import Registry
from fluvial.errors import CheckpointError, ProvisioningError
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.messages.forwarded_marks import read_forwarded_marks
from fluvial.stream_apps.views.routing.mark_queue import MarkQueue
from fluvial.stream_apps.views.routing.merging import RecordMerge
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.routing.positions import read_stored_offsets, router_group
from fluvial.stream_apps.views.routing.reading import MergeReader
from fluvial.stream_apps.views.tables.history import TableHistory
from fluvial.stream_apps.views.tables.unpacking import pad_offsets
from fluvial.stream_apps.worker.tasks.topic_guard import require_same_shape

log = logging.getLogger(__name__)

# Under traffic, records collect for this long, because each round costs every task a batch.
ROUND_SECONDS = 0.1
# A worker without spare time has about one epoch per second. Its tasks need no records while they compute that.
BUSY_REST_SECONDS = 0.7
# In a backlog, packs collect up to these limits. One fetch may let few records leave the merge, and each task gets only a part.
TASK_ROUND_BYTES = 8 << 20
MAX_ROUND_BYTES = 32 << 20
MAX_ROUND_SECONDS = 5.0
# Without records, it looks for added partitions at this interval.
IDLE_SECONDS = 2.0
REQUEST_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Route:
    """What a router works with. ``schema`` is the table's Avro schema, and ``history`` is from one task at the router's start."""

    settings: Settings
    registry: Registry
    table: SqlTable
    schema: Mapping[str, Any]
    history: TableHistory
    gaps: GapPolicy


class Router:
    """Copies a table's records to its tasks. ``publish`` must keep their order, and return when Kafka has acknowledged them.

    Attributes:
        position: by partition, the offsets up to which Kafka has acknowledged packs for all tasks. It is empty until it is known.
        has_advanced: is set with each new position.
        is_urgent: set it to end the pause between two rounds.
        has_spare_time: tells whether its process has CPU time to spare.
        unrouted: how many offsets it was behind in its last round.
        open_transactions: the first offsets of the open transactions that it had reached in its last round.
        round_ended_at: when its last round ended, or else when it was created, in epoch seconds.
    """

    def __init__(self, route: Route, publish: Callable[[list[ProducerRecord]], Awaitable[None]]) -> None:
        self.route = route
        self._publish = publish
        self._topic = route.table.topic
        self._admin = KafkaAdmin.connect(route.settings.kafka, REQUEST_SECONDS)
        self._packer = Packer(route.table, route.schema, route.registry, (), route.history.router_generation)
        self._packer.origin_id = route.history.origin_id
        self._packer.max_pack_bytes = min(route.settings.kafka.max_request_bytes, MAX_PACK_BYTES)
        self._marks = MarkQueue()
        self.position: list[int] = []
        self.has_advanced = asyncio.Event()
        self.is_urgent = asyncio.Event()
        self.has_spare_time: Callable[[], bool] = lambda: True
        self.unrouted = 0
        self.open_transactions: Mapping[PartitionId, int] = {}
        self.round_ended_at = self.route.settings.clients.wall_clock()

    async def run(self) -> None:
        """Route until it is cancelled. It can run again after an error.

        Raises:
            MissingOffsetsError: Kafka has deleted records that were not routed.
            CheckpointError: the topic was created again, or has lost its newest records.
            FluvialError: a server fails.
        """
        self._marks = MarkQueue()
        needed_offsets, first_offsets = await asyncio.to_thread(self._find_start)
        if not np.array_equal(needed_offsets, first_offsets):
            for offsets in (needed_offsets, first_offsets):  # the tasks count what lies between two packs as missing
                self._packer.next_offsets = offsets
                await self._publish(self._packer.pack([]))
        self._packer.next_offsets = first_offsets
        self._note_position()
        reader = MergeReader(self.route.settings.kafka, self._topic, first_offsets.tolist(), self._collect_marks)
        reader.parse = self._packer.parse
        async with reader.log:
            while True:
                await self._run_round(reader)
                self.open_transactions = reader.open_transactions
                self.round_ended_at = self.route.settings.clients.wall_clock()

    async def _run_round(self, reader: MergeReader) -> None:
        self.is_urgent.clear()
        if not await self._fetch_first_records(reader):
            return
        if not (records := await self._collect_round(reader)):
            return
        await self._publish(records)
        failpoints.hit("worker.between-publish-and-ack")
        self._note_position()
        if not (self.unrouted or self._marks):
            ends_with_mark = records[-1].value is None
            await self._rest(BUSY_REST_SECONDS if ends_with_mark else ROUND_SECONDS)

    async def _fetch_first_records(self, reader: MergeReader) -> bool:
        """Return whether there is anything to route. An idle router waits in a fetch, which saves reading the end offsets."""
        partitions = range(len(reader.merge.fetched_offsets))
        if self._is_idle(reader.merge) and await reader.fetch(partitions, IDLE_SECONDS):
            return True
        await self._read_to_ends(reader)
        return not self._is_idle(reader.merge)

    def _is_idle(self, merge: RecordMerge) -> bool:
        # Marks behind a transaction need the end offsets from their own time, so a waiting router must keep reading end offsets.
        is_waiting = self._marks or merge.open_transactions
        return not is_waiting and np.array_equal(merge.fetched_offsets, self._packer.next_offsets)

    async def _rest(self, max_seconds: float) -> None:
        """Let records collect for `ROUND_SECONDS`, or for longer while the process is busy."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max_seconds):
                while not self.is_urgent.is_set():
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self.is_urgent.wait(), ROUND_SECONDS)
                    if self.has_spare_time():
                        return

    async def _collect_round(self, reader: MergeReader) -> list[ProducerRecord]:
        """Return the next packs, and the marks that follow them."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + MAX_ROUND_SECONDS
        free_bytes = min(TASK_ROUND_BYTES * self.route.table.division.tasks, MAX_ROUND_BYTES)
        packs: list[ProducerRecord] = []
        while True:
            # Only a second look at the ends shows that nothing earlier than the new records is missing.
            await self._read_to_ends(reader)
            new_packs = await asyncio.to_thread(self._pack_next, reader.merge)
            packs += new_packs
            free_bytes -= sum(len(pack.value or b"") for pack in new_packs)
            marks = self._marks.take_due(self._packer.next_offsets.tolist())
            is_done = not (self.unrouted or self._marks) or reader.merge.awaits_transaction
            if marks or is_done or free_bytes <= 0 or clock() >= deadline:
                # So the packs of a task arrive together.
                return [*sorted(packs, key=attrgetter("partition")), *marks]

    def _pack_next(self, merge: RecordMerge) -> list[ProducerRecord]:
        merged = merge.take()
        has_news = self.unrouted or not np.array_equal(merged.next_offsets, self._packer.next_offsets)
        self.unrouted = merge.count_backlog()
        if merge.awaits_transaction and not has_news:
            return []
        return self._packer.pack_merged(merged, self.unrouted)

    async def _read_to_ends(self, reader: MergeReader) -> None:
        ends = await asyncio.to_thread(self._read_ends)
        reader.merge.set_ends(ends)
        self._marks.note_ends(ends)
        await reader.fill()

    def _read_ends(self) -> list[int]:
        """Read the ends of the topic.

        They include open transactions, whose records may be earlier than those that can be read.
        """
        if (shape := self._admin.topic_shapes([self._topic]).get(self._topic)) is None:
            raise ProvisioningError(f"topic {self._topic} was deleted", hint=APPLY_HINT)
        before = TopicShape(self._packer.origin_id, shape.partitions)
        require_same_shape(self._topic, before, shape, since=f"table {self.route.table.name} has first read it")
        self._packer.origin_id = shape.id
        ends = self._admin.end_offsets(partitions_of({self._topic: shape.partitions}))
        return [ends[place] for place in sorted(ends)]

    def _collect_marks(self, records: RecordColumns) -> RecordColumns:
        self._marks.extend(read_forwarded_marks(records, self.route.table, self.route.history.router_generation))
        return records

    def _note_position(self) -> None:
        position = self._packer.next_offsets.tolist()
        if self._marks:
            position[0] = min(position[0], self._marks.first_offset)
        self.position = position
        self.has_advanced.set()

    # --- the start

    def _find_start(self) -> tuple[I64, I64]:
        """Return the offsets from which the tasks may need records, and the offsets from which Kafka still has them."""
        route = self.route
        generation = route.history.router_generation
        self._packer.schema_id = route.registry.schema_id(f"{route.table.task_topic}-value", PACK_SCHEMA)
        self._read_ends()
        progress = GroupProgress(route.settings.kafka, REQUEST_SECONDS, self._admin)
        positions = progress.positions(router_group(route.settings, route.table), [self._topic])
        log_starts = np.array([at.begin for at in positions], np.int64)
        commits = [at.committed if at.revision == generation else -1 for at in positions]
        known: list[Sequence[int]] = [self.position, commits if max(commits, default=-1) >= 0 else []]
        known.append(route.history.router_start)
        task_places = partitions_of({route.table.task_topic: route.table.division.tasks})
        if not any(self._admin.end_offsets(task_places).values()) and not route.history.origin_offsets:
            known = []  # the commits may be those for a replaced topic of that name
        elif (_unite(known, len(positions))[: len(positions)] < log_starts).any() or not any(known):
            known.append(read_stored_offsets(route.settings, route.table, generation))
        offsets = _unite(known, len(positions))
        if any(known):
            # After the offsets were read: another router may be running.
            bounds = zip(offsets.tolist(), log_starts.tolist(), self._read_ends(), strict=False)
            self._require_records([Gap(self._topic, number, *own) for number, own in enumerate(bounds)])
        return offsets, np.maximum(offsets, pad_offsets(log_starts, len(offsets)))

    def _require_records(self, starts: Sequence[Gap]) -> None:
        policy = self.route.gaps
        refused_gaps = []
        for start in starts:
            if start.wanted > start.end:
                raise CheckpointError(str(start), hint=APPLY_HINT)
            if not start.lost:
                policy.accepted.settle(start.topic, start.partition)
            elif policy.accepts(start):
                log.error("Continuing at offset %d, as requested: %s", start.first, start)
            else:
                refused_gaps.append(start)
        if refused_gaps:
            raise policy.error(refused_gaps)


def _unite(positions: Sequence[Sequence[int]], partitions: int) -> I64:
    """Return the greatest offset of each partition, and at least 0."""
    partitions = max([partitions, *map(len, positions)])
    united: I64 = np.stack([pad_offsets(position, partitions) for position in ((), *positions)]).max(axis=0)
    return united
