"""Stops the tasks that a resize replaces, and brings their state to one moment, from which it can be moved.

`ReplacedTasks` writes a seal into each of their partitions, and waits for the workers to stop there. It then settles the tasks:
it loads their checkpoints into this process, replays the records up to the seals, and finishes a last epoch in memory. It also
watches for erasures, because a copy of the state would keep the erased id.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from itertools import zip_longest
from typing import NamedTuple

from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.formats.record_batches import header_values
from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.base.transport.groups import GroupProgress
from fluvial.base.transport.offsets import PartitionId
from fluvial.base.transport.publisher import Publisher
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.operations.apply.loading.loader import restore_stages
from fluvial.operations.apply.loading.states import read_states
from fluvial.operations.apply.moving.settling import Settler, Stages
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.opening import open_checkpoints
from fluvial.stream_apps.checkpoints.reading import CheckpointFollower
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.views.messages.marks import ERASURE_HEADER, mark_record
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.routing.reading import read_merged
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.worker.encoding import TopicEncoders, encode_output
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns, EncodedRecords, StageOutput
from fluvial.stream_apps.worker.output import publish_output
from fluvial.stream_apps.worker.publishing import wait_for_deliveries
from fluvial.stream_apps.worker.seals import SEAL, SEAL_HEADER, find_seal
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory

POLL_SECONDS = 0.1
# A fetch beyond the end of one read delays the next, while the views wait.
FETCH_WAIT_MS = 5
# Longer than it takes the group to replace a worker that has died.
SEAL_SECONDS = 120.0
# Workers get this long to finish the epoch in which their tables were sealed.
LAST_EPOCH_SECONDS = 5.0
# Far longer than an erasure takes from a table to its last view.
ERASURE_MS = 300_000
AGAIN_HINT = "run `fluvial apply` again"
_Offsets = Mapping[PartitionId, int]


class Settled(NamedTuple):
    """Tasks that have all records up to one broker time.

    Attributes:
        origin_offsets: where the topic of each table continues, by the table's name.
        last_output: what they have computed behind the seals. It is not published yet.
    """

    stages: Stages
    origin_offsets: Mapping[str, Sequence[int]]
    last_output: Sequence[EncodedColumns | EncodedRecords]


class ReplacedTasks:
    """The tasks before a resize. Methods raise `FluvialError`.

    ``factory`` makes stages with their tables and views, for the partition counts of their checkpoints.
    """

    def __init__(self, settings: Settings, factory: StageFactory, writers: TopicEncoders, registry: Registry) -> None:
        self._settings = settings
        self._factory = factory
        self._writers = writers
        self._registry = registry
        self._admin = KafkaAdmin.connect(settings.kafka)
        #: The caller connects it.
        self.reader = open_log_reader(settings.kafka, factory.plans, wait_ms=FETCH_WAIT_MS)
        self._store = open_checkpoints(settings)
        self._places = partitions_of({topic: factory.partitions[topic] for topic in factory.plans})
        self._state_ids = [StateId(*place, settings.worker.generation) for place in self._places]
        self._tables = [step.table for plan in factory.plans.values() for step in plan.tables]
        self._table_places = [place for place in self._places if factory.plans[place[0]].tables]
        self._searched_offsets = self._admin.last_stable_offsets(self._table_places)
        self._output: list[EncodedColumns | EncodedRecords] = []

    def load(self) -> Stages:
        """Return the stages of the newest checkpoints. Blocking."""
        states = read_states(self._settings, self._factory.partitions)
        # A checkpoint may have read further than its tables and views, for a step that is gone.
        return restore_stages(self._factory, {place: {**state, "read_offset": 0} for place, state in states.items()})

    async def require_no_erasure(self) -> None:
        """Check that no erasure has begun since this object was created. The copied files would keep its id."""
        ends = self._admin.last_stable_offsets(self._table_places)
        if await self._has_erasure(self._searched_offsets, ends):
            raise ChangeError("an erasure has interrupted the resize", hint=f"let it end; then {AGAIN_HINT}")
        self._searched_offsets = ends

    async def has_recent_erasure(self) -> bool:
        """Return whether an erasure from before this object may still be on its way through the views. It connects the reader."""
        begins = self._find_offsets(self._table_places, self._settings.clients.now_ms() - ERASURE_MS)
        deployed = read_deployed(self._settings, self._factory.plans)
        for topic, partition in self._table_places:
            checkpoint = deployed.checkpoints_of(topic).get(partition)
            unprocessed = max(checkpoint.next_offset if checkpoint else 0, deployed.log(topic).first_offsets[partition])
            begins[topic, partition] = min(begins[topic, partition], unprocessed)
        async with self.reader:
            return await self._has_erasure(begins, self._searched_offsets)

    async def _has_erasure(self, begins: _Offsets, ends: _Offsets) -> bool:
        async for records in self._read(begins, ends):
            if (marks := header_values(records, ERASURE_HEADER)) is not None and (marks.length >= 0).any():
                return True
        return False

    # --- seals

    async def seal(self, publisher: Publisher, number: int) -> None:
        """Write a seal into each partition.

        The partitions of tables come first, so that the workers can finish their epoch. With their warm caches, they are quicker
        than `settle`.
        """
        shuffled_places = [place for place in self._places if place not in self._table_places]
        await self._write_seals(publisher, self._table_places, number)
        await self._wait_until_processed({topic for topic, _ in shuffled_places})
        await self._write_seals(publisher, shuffled_places, number)

    async def _write_seals(self, publisher: Publisher, places: Sequence[PartitionId], number: int) -> None:
        header = SEAL_HEADER + self._settings.worker.group
        plans = self._factory.plans
        seals = [
            EncodedRecords(topic, [mark_record(plans[topic], partition, header, b"%d" % number)])
            for topic, partition in places
        ]
        await wait_for_deliveries(await publish_output(seals, publisher))

    async def _wait_until_processed(self, topics: Collection[str]) -> None:
        """Return when the workers have committed all records of some topics, or after `LAST_EPOCH_SECONDS`."""
        group = self._settings.worker.group
        progress = GroupProgress(self._settings.kafka, admin=self._admin)
        deadline = self._settings.clients.clock() + LAST_EPOCH_SECONDS
        while topics and self._admin.describe_group(group).members and progress.lag(group, topics):
            if self._settings.clients.clock() > deadline:
                return
            await asyncio.sleep(POLL_SECONDS)

    async def wait_until_stopped(self) -> None:
        """Return when the workers have checkpoints at the seals, or no worker is left.

        Workers that know no seals would read on.
        """
        store = self._store
        partitions = self._admin.partition_counts([store.topic])[store.topic]
        follower = CheckpointFollower(self._settings.kafka, store.topic, partitions, self._state_ids)
        lifted_seal = self._factory.deployment.lifted_seal
        deadline = self._settings.clients.clock() + SEAL_SECONDS
        while self._admin.describe_group(self._settings.worker.group).members:
            stopped = {place for place, one in follower.poll().items() if one.values.get(SEAL, 0) > lifted_seal}
            if not (running := [place for place in self._state_ids if place not in stopped]):
                return
            if self._settings.clients.clock() > deadline:
                raise ChangeError(
                    f"the worker of {running[0]} does not stop for the resize",
                    hint=f"check that it has this release and keeps up, with `fluvial status`; then {AGAIN_HINT}",
                )
            await asyncio.sleep(POLL_SECONDS)

    # --- the last records

    async def settle(self, publisher: Publisher, grown_at_ms: int | None) -> Settled:
        """Publish the records that a worker could still publish, and finish the rest in memory.

        The tables get the records up to the last seal, but none from ``grown_at_ms`` on. That is the broker time from which
        producers have used added partitions, if there are any.
        """
        settler = Settler(self.load(), self._writers, self._collect)
        # After the load, so that the shuffle topic has all that the checkpoints of its senders cover.
        ends = self._admin.end_offsets(self._places)
        seal_offsets, sealed_at_ms = await self._find_seals(settler.stages, ends)
        end_ms = sealed_at_ms + 1
        if grown_at_ms is not None:
            end_ms = min(end_ms, grown_at_ms)
            limits = self._find_offsets(self._table_places, grown_at_ms)
            seal_offsets |= {place: min(seal_offsets[place], limit) for place, limit in limits.items()}
        async for records in self._read_on(settler.stages, seal_offsets):
            settler.replay(records)
            await wait_for_deliveries(await publish_output(self._output, publisher))
            self._output = []
        shuffled_ends = {place: end for place, end in ends.items() if place not in self._table_places}
        async for records in self._read_on(settler.stages, shuffled_ends):
            settler.replay(records)
        origin_offsets = {table.name: await self._top_up(settler, table, end_ms) for table in self._tables}
        settler.drain()
        return Settled(settler.stages, origin_offsets, self._output)

    def _collect(self, stage: PartitionStage, output: StageOutput) -> None:
        self._output += encode_output(output, stage.plan, self._writers)

    async def _find_seals(self, stages: Stages, ends: _Offsets) -> tuple[dict[PartitionId, int], int]:
        """Return the offset of the first seal in each partition, and the latest time among those of tables."""
        offsets: dict[PartitionId, int] = {}
        time_ms = 0
        async for records in self._read({place: stage.live_offset for place, stage in stages.items()}, ends):
            place = (records.topic, records.partition)
            seal = find_seal(records, self._settings.worker.group, self._factory.deployment.lifted_seal)
            if seal is not None and place not in offsets and seal.offset >= stages[place].live_offset:
                offsets[place] = seal.offset
                if place in self._table_places:
                    time_ms = max(time_ms, int(records.timestamp[records.offset.searchsorted(seal.offset)]))
        for topic, partition in sorted(stages.keys() - offsets.keys()):
            raise ChangeError(
                f"a worker has not stopped at the seal in {topic}[{partition}]",
                hint=f"stop the workers of earlier releases, and any other `fluvial apply`; then {AGAIN_HINT}",
            )
        return offsets, time_ms

    async def _top_up(self, settler: Settler, table: SqlTable, end_ms: int) -> list[int]:
        """Give a table the records before a time, so that all tables end at the same time.

        Return the offsets at which the table's own topic continues.
        """
        first_offsets = read_logs(self._settings, [table.topic])[table.topic].first_offsets
        origins = partitions_of({table.topic: len(first_offsets)})
        ends = self._find_offsets(origins, end_ms)
        stages = settler.stages
        if not table.division.is_routed:
            async for records in self._read_on(stages, {place: ends[place] for place in origins if place in stages}):
                settler.replay(records)
            return [stages[place].live_offset if place in stages else 0 for place in origins]
        tasks = (stage for (topic, _), stage in stages.items() if topic == table.task_topic)
        histories = [operator.table.history for stage in tasks for operator in stage.operators_of(TableOperator)]
        # A router may have been stopped between the packs of two tasks.
        by_task = [history.origin_offsets or first_offsets for history in histories]
        by_origin = list(zip_longest((ends[place] for place in origins), *by_task, fillvalue=0))
        begins = [min(of_tasks) for _, *of_tasks in by_origin]
        next_offsets = list(map(max, by_origin))
        schema = self._factory.decoders[table.task_topic].reader_schema
        packer = Packer(table, schema, self._registry, begins, histories[0].router_generation)
        async for merged in read_merged(self._settings.kafka, table.topic, begins, next_offsets):
            for pack in packer.pack_merged(merged):
                settler.append(table.task_topic, pack.partition or 0, [pack], end_ms)
        return next_offsets

    def _find_offsets(self, places: Sequence[PartitionId], time_ms: int) -> dict[PartitionId, int]:
        """Return the offsets after the records before a time."""
        ends = self._admin.last_stable_offsets(places)
        later_records = self._admin.first_since(dict.fromkeys(places, time_ms))
        return ends | {place: min(offset, ends[place]) for place, (offset, _) in later_records.items()}

    def _read_on(self, stages: Stages, ends: _Offsets) -> AsyncIterator[RecordColumns]:
        """Yield the records that some stages lack: up to the ``ends``, and at least up to the offset of their foremost view."""
        begins = {place: stages[place].next_offset for place in ends}
        return self._read(begins, {place: max(end, stages[place].live_offset) for place, end in ends.items()})

    async def _read(self, begins: _Offsets, ends: _Offsets) -> AsyncIterator[RecordColumns]:
        unread = [place for place, end in ends.items() if begins[place] < end]
        for topic in sorted({topic for topic, _ in unread}):
            ranges = {place[1]: (begins[place], ends[place]) for place in unread if place[0] == topic}
            async for batch in read_batches(self.reader, topic, ranges):
                yield before_offset(batch.columns(), ends[topic, batch.partition])
