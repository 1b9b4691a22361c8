"""Reads a stored table outside a worker: its newest checkpoints, and the records that the log has after them.

Queries and commands use it. It follows the deployed division, even if the catalog has another one. It routes the records that no
router has copied yet in memory.

    with StoredTableReader(settings, catalog, "readings") as reader:
        for partition in reader.read().values():
            for rows in partition.table.scan():
                ...
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Self

import numpy as np

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.columnar.records import RecordColumns, before_offset
from fluvial.base.transport.admin import KafkaAdmin, TopicShape, partitions_of
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord, deployment_topic, read_deployment
from fluvial.base.transport.erased import (
    ERASED_TOPIC,
    NOTHING_ERASED,
    read_erased,
    read_skipped_by_views,
    select_records,
    without_erased,
)
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.base.transport.registry import open_registry
from fluvial.errors import CheckpointError, ProvisioningError, TransportError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.components import ComponentFollower, StoredComponent
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.checkpoints.opening import open_storage
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.stamps import StampWatcher
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.deployment.first_state import TableSources, begin_table, load_listed_state
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.routing.reading import read_merged
from fluvial.stream_apps.views.runtime.schedule import cut_batch
from fluvial.stream_apps.views.runtime.table_updates import TableUpdate, apply_slices, open_table
from fluvial.stream_apps.views.storage.segments import cache_segment
from fluvial.stream_apps.views.storage.workspace import open_workspace
from fluvial.stream_apps.views.tables.completeness import TableLacks, find_lacks
from fluvial.stream_apps.views.tables.stored import StoredTable
from fluvial.stream_apps.views.tables.unpacking import pad_offsets
from fluvial.stream_apps.worker.first_offsets import FirstOffsets, read_table_offsets
from fluvial.stream_apps.worker.operators.protocol import Flow, StageOutput, ignore_progress
from fluvial.stream_apps.worker.rebuilds import StageRebuilds, list_needed_seeds
from fluvial.stream_apps.worker.tasks.topic_guard import require_same_shape
from fluvial.stream_apps.worker.validation import decode_and_validate

# Disconnecting waits for the last fetch, which finds no records.
FETCH_WAIT_MS = 5


class DeletedRecordsError(CheckpointError):
    """Kafka has deleted records that no checkpoint of a table covers."""


@dataclass(frozen=True, slots=True)
class TablePartition:
    """The rows of a partition, after all records before ``next_offset``.

    Attributes:
        checkpoint: the snapshot with which it began, whose only component is the table's. Empty if there was none.
    """

    table: StoredTable
    next_offset: int
    checkpoint: Mapping[str, Any] = field(default_factory=dict)

    def fork(self) -> Self:
        """Return a partition whose table changes independently."""
        return replace(self, table=self.table.fork())


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read whose end offsets are fixed. Its reader must not be used until ``finish`` has applied the log up to them.

    Attributes:
        may_have_horizon: whether the declaration, the deployment or a checkpoint shows a present or previous retention.
        unstored_records: about how many records are not in a checkpoint, and need to be applied.
    """

    may_have_horizon: bool
    unstored_records: int
    finish: Callable[[], dict[int, TablePartition]]


class StoredTableReader:
    """Reads one table. Blocking, and not thread-safe.

    The reader keeps its state, so a second read only processes the checkpoints and records that were written since the first. The
    tables that earlier reads have returned do not change. Methods raise a `FluvialError` if a server does not answer, or the
    checkpoints are damaged.

    Attributes:
        check: is called often during a read, which it can end with an exception.
    """

    def __init__(self, settings: Settings, catalog: Catalog, name: str) -> None:
        worker = settings.worker
        self._settings = settings
        self._use_catalog(catalog, name)
        self._checkpoint_topic = settings.kafka.topic(checkpoint_topic(worker.group))
        # The API and commands often have the settings of the workers, but not their disk.
        cache_dir = worker.view_cache_dir if os.access(worker.view_cache_dir, os.W_OK) else ""
        self._workspace = open_workspace(cache_dir, worker.view_memory_mb, worker.view_disk_mb)
        self._admin = KafkaAdmin.connect(settings.kafka)
        self._resources = ExitStack()
        self._registry = self._resources.enter_context(open_registry(settings.registry))
        self._avro_schema = catalog.schema_of(self._topic)
        self._decoder = Decoder(self._avro_schema, self._registry)
        self._deployment = DeploymentRecord(worker.generation)
        self.check: Callable[[], None] = ignore_progress
        self._shapes: Mapping[str, TopicShape] = {}
        self._control_ends: Mapping[tuple[str, int], int] = {}
        self._erased = NOTHING_ERASED
        self._rebuilds: list[StageRebuilds] = []
        self._follower: ComponentFollower
        self._store: CheckpointStore
        self._stamps: StampWatcher
        self._first_offsets: FirstOffsets | None = None
        # By partition: the newest checkpoint with its offset in the checkpoint topic, and what `read` has made of it.
        self._checkpointed: dict[int, tuple[int | None, TablePartition]] = {}
        self._current: dict[int, TablePartition] = {}
        # ``_current`` plus the unrouted records, at made-up offsets. It is emptied whenever ``_current`` changes.
        self._ahead: dict[int, TablePartition] = {}

    def _use_catalog(self, catalog: Catalog, name: str) -> None:
        self._catalog = catalog
        self._step = TableStep(catalog.tables[name])
        self._topic = self._step.table.task_topic
        self._plan = catalog.plans(name)[self._topic]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. The tables that were read stay usable."""
        self._resources.close()

    def read(self) -> dict[int, TablePartition]:
        """Return all partitions, with all records that were acknowledged before the call.

        Raises:
            DeletedRecordsError: some of them are neither in a checkpoint nor in the log.
            CheckpointError: the table or its topic has changed, and needs `fluvial apply`.
        """
        while True:
            division = self._catalog.division
            try:
                return self.begin_read().finish()
            except CheckpointError, TransportError, ProvisioningError:
                # A resize may have deleted the topics and checkpoints meanwhile.
                self.check()
                if not self._shapes or read_deployment(self._settings).division == division:
                    raise
                self._follow_deployment()

    def begin_read(self) -> PendingRead:
        """Load the checkpoints and fix the end offsets: the quick part of `read`. It may fail during a resize."""
        task_ends = self._begin_task_read()
        table = self._step.table
        origin_places = partitions_of({table.topic: self._shapes[table.topic].partitions})
        origin_ends = self._admin.last_stable_offsets(origin_places) if self._plan.is_routed else {}

        def finish() -> dict[int, TablePartition]:
            partitions = self._finish_task_read(task_ends)
            return self._add_unrouted(partitions, origin_ends) if self._plan.is_routed else partitions

        has_retention = bool(table.retention_ms or self._deployment.retentions.get(table.name))
        has_horizon = any(partition.table.history.horizon_ms for partition in self._current.values())
        if self._plan.is_routed:
            stored_offsets = min(sum(partition.table.history.origin_offsets) for partition in self._current.values())
        else:
            stored_offsets = sum(partition.next_offset for partition in self._current.values())
        return PendingRead(
            has_retention or has_horizon, sum((origin_ends or task_ends).values()) - stored_offsets, finish
        )

    def read_tasks(self) -> dict[int, TablePartition]:
        """Return all partitions without the unrouted records. Only these rows have the ids and offsets that workers give them."""
        return self._finish_task_read(self._begin_task_read())

    def _begin_task_read(self) -> dict[int, int]:
        """Return the end offset of each task."""
        partitions = self.read_checkpoints()
        ends = self._admin.last_stable_offsets((self._topic, number) for number in partitions)
        for number, partition in partitions.items():
            self._require_unchanged(self._current.setdefault(number, partition), ends[self._topic, number])
        return {number: ends[self._topic, number] for number in partitions}

    def _finish_task_read(self, end_offsets: Mapping[int, int]) -> dict[int, TablePartition]:
        self._advance(end_offsets, lambda _: self.check())
        return {number: self._current[number].fork() for number in end_offsets}

    def follow_log(self, observe: Callable[[TableUpdate], None]) -> None:
        """Call ``observe`` with the effect of the records since the last `read_tasks`, even if a newer checkpoint has them."""
        ends = self._admin.last_stable_offsets((self._topic, number) for number in self._current)
        self._advance({number: end for (_, number), end in ends.items()}, observe)

    def read_checkpoints(self) -> dict[int, TablePartition]:
        """Return all partitions as their newest checkpoints have them, without comparing these with declaration and log.

        A partition without one has the state with which a worker would begin; see `first_state`.
        """
        checkpoint_ends = self._follow_deployment()
        stored = self._follower.poll(checkpoint_ends, self.check)
        self._stamps.check()
        generation = self._deployment.generation(self._step.name)
        numbers = range(self._shapes[self._topic].partitions)
        for number in numbers:
            candidates = [one for one in stored.get(number, ()) if one.values["generation"] == generation]
            newest_offset = candidates[0].offset if candidates else None
            if number not in self._checkpointed or self._checkpointed[number][0] != newest_offset:
                self.check()
                self._checkpointed[number] = newest_offset, self._restore(number, candidates)
                self._current.pop(number, None)
                self._ahead = {}
        return {number: self._checkpointed[number][1].fork() for number in numbers}

    def find_lacks(self, tables: Sequence[StoredTable]) -> TableLacks:
        """Return which records and columns are missing from ``tables``, the partitions that this reader has returned."""
        return find_lacks(self._step.table, self._avro_schema, [table.history for table in tables], self._registry)

    def _follow_deployment(self) -> dict[int, int]:
        """Begin again if there was a rebuild, a resize or an erasure, and return the ends of the checkpoint topic."""
        kafka = self._settings.kafka
        control_topics = [kafka.topic(ERASED_TOPIC), kafka.topic(deployment_topic(self._settings.worker.group))]
        table_topics = {self._topic, self._plan.origin_topic}
        shapes = self._admin.topic_shapes([*sorted(table_topics), self._checkpoint_topic, *control_topics])
        counts = {topic: shape.partitions for topic, shape in shapes.items() if topic not in table_topics}
        ends = self._admin.end_offsets(partitions_of(counts))
        control_ends = {place: end for place, end in ends.items() if place[0] in control_topics}
        if not shapes or (shapes, control_ends) != (self._shapes, self._control_ends):
            self._deployment = read_deployment(self._settings)
            if self._deployment.division != self._catalog.division:
                self._use_catalog(self._catalog.with_division(self._deployment.division), self._step.table.name)
                return self._follow_deployment()
            if missing := {*table_topics, self._checkpoint_topic} - shapes.keys():
                raise self._admin.explain_missing(min(missing))
            self._checkpointed.clear()
            self._current.clear()
            self._first_offsets = None
            self._read_erasures(shapes[self._topic].partitions)
            self._follower = self._open_follower(counts[self._checkpoint_topic])
            self._shapes = shapes
            self._control_ends = control_ends
        return {number: end for (topic, number), end in ends.items() if topic == self._checkpoint_topic}

    def _open_follower(self, partitions: int) -> ComponentFollower:
        settings = self._settings
        store = CheckpointStore(
            settings.kafka, self._checkpoint_topic, partitions, storage=open_storage(settings, self._admin)
        )
        store.segments.keep = partial(cache_segment, settings.worker)
        self._store = store
        self._stamps = StampWatcher(store.storage, partial(read_topic, settings.kafka, self._checkpoint_topic))
        topics = [self._topic, *list_needed_seeds(self._deployment, self._topic)]
        return ComponentFollower(self._stamps.read, store.segments, self._step.name, topics, settings.worker.generation)

    def _read_erasures(self, partitions: int) -> None:
        kafka = self._settings.kafka
        name = self._step.name
        if generation := self._settings.worker.generation:
            self._erased = read_erased(kafka, [self._topic], below_generation=generation)
        skipped = read_skipped_by_views(kafka, [self._plan.origin_topic], {name: self._deployment.generation(name)})
        self._rebuilds = [
            StageRebuilds(self._plan, number, self._deployment, skipped_by_views=skipped)
            for number in range(partitions)
        ]

    def _restore(self, number: int, candidates: Sequence[StoredComponent]) -> TablePartition:
        table = open_table(self._step.table, self._workspace, number)
        if candidates:
            snapshot = self._follower.load(number % self._shapes[self._checkpoint_topic].partitions, candidates)
        elif not (snapshot := self._find_first_state(number)):
            return TablePartition(table, self._rebuilds[number].first_offset(self._step.name))
        component = snapshot["components"][self._step.name]
        table.restore(component["arrays"])
        return TablePartition(table, component["next_offset"], snapshot)

    def _find_first_state(self, number: int) -> dict[str, Any]:
        """Return a snapshot of a partition without a checkpoint. It is empty if the log is whole, or a seed is missing."""
        step = self._step
        rebuilds = self._rebuilds[number]
        if listed := load_listed_state(self._store, step, number, self._shapes[self._topic].id, rebuilds):
            component, shape = listed
            return {"topic_id": shape.id, "partitions": shape.partitions, "components": {step.name: component}}
        [log_start] = self._admin.first_offsets([(self._topic, number)]).values()
        if not log_start or rebuilds.list_missing_seeds(None):
            return {}
        if self._first_offsets is None:
            self._first_offsets, _ = read_table_offsets(self._settings, {self._topic: self._plan}, self._deployment)
        place = StateId(self._topic, number, self._settings.worker.generation)
        checkpoint = self._store.load([place]).get(place) or {}
        sources = TableSources(
            step,
            number,
            self._workspace,
            StageRebuilds(self._plan, number, self._deployment, first_offsets=self._first_offsets),
            log_start,
            load_checkpoint=lambda: checkpoint,
            list_schema_ids=partial(self._registry.list_schema_ids, self._plan.origin_topic),
            report_progress=self.check,
        )
        # A worker may have stored the table a moment ago, and dropped the copies.
        own_state = rebuilds.current_components(checkpoint).get(step.name) if checkpoint else None
        return {**checkpoint, "components": {step.name: begin_table(sources, own_state)}}

    def _require_unchanged(self, partition: TablePartition, end_offset: int) -> None:
        name = self._step.table.name
        number = partition.table.partition
        checkpoint = partition.checkpoint
        now = self._shapes[self._topic]
        before = TopicShape(checkpoint.get("topic_id", ""), checkpoint.get("partitions", now.partitions))
        require_same_shape(self._topic, before, now, since=f"the checkpoint of table {name}")
        if checkpoint and checkpoint["components"][self._step.name]["fingerprint"] != self._step.digest:
            raise CheckpointError(f"table {name} is stored with another time, identity or primary key", hint=APPLY_HINT)
        if not checkpoint and self._rebuilds[number].list_missing_seeds(None):
            raise CheckpointError(f"table {name} has no checkpoint of its rebuild", hint=APPLY_HINT)
        if partition.next_offset > end_offset:
            raise CheckpointError(
                f"{self._topic}[{number}] has lost records that table {name} has stored", hint=APPLY_HINT
            )

    def _advance(self, end_offsets: Mapping[int, int], observe: Callable[[TableUpdate], None]) -> None:
        """Apply the log up to ``end_offsets``. Each batch is kept at once, so that an interrupted read is not in vain."""
        ranges = {
            number: (partition.next_offset, end_offsets[number])
            for number, partition in self._current.items()
            if partition.next_offset < end_offsets[number]
        }
        if not ranges:
            return
        self._require_records(self._topic, {number: first for number, (first, _) in ranges.items()})
        self._ahead = {}
        _run_to_end(self._read_log(ranges, observe))

    def _require_records(self, topic: str, needed_offsets: Mapping[int, int]) -> None:
        for (_, number), first in self._admin.first_offsets((topic, number) for number in needed_offsets).items():
            if first > (needed := needed_offsets[number]):
                raise DeletedRecordsError(
                    f"Kafka has deleted offsets {needed:,} to {first - 1:,} of {topic}[{number}], "
                    f"which table {self._step.table.name} has not stored",
                    hint="start the workers, and wait for a checkpoint; `fluvial plan` shows what can be restored",
                )

    def _add_unrouted(
        self, partitions: dict[int, TablePartition], stable_ends: Mapping[tuple[str, int], int]
    ) -> dict[int, TablePartition]:
        table = self._step.table
        shape = self._shapes[table.topic]
        places = partitions_of({table.topic: shape.partitions})
        self._ahead = self._ahead or partitions
        histories = [partition.table.history for partition in self._ahead.values()]
        stored_shape = TopicShape(histories[0].origin_id, shape.partitions)
        require_same_shape(table.topic, stored_shape, shape, since=f"the checkpoint of table {table.name}")
        by_task = [history.origin_offsets for history in histories]
        if not all(by_task):  # such a task begins where the log does
            log_starts = self._admin.first_offsets(places)
            by_task = [offsets or tuple(log_starts[place] for place in places) for offsets in by_task]
        firsts = np.min([pad_offsets(offsets, len(places))[: len(places)] for offsets in by_task], axis=0)
        ends = np.array([stable_ends[place] for place in places])
        if (firsts > ends).any():
            raise CheckpointError(f"{table.topic} has lost records that table {table.name} has stored", hint=APPLY_HINT)
        if (firsts < ends).any():
            self._require_records(table.topic, dict(enumerate(firsts.tolist())))
            _run_to_end(self._route(firsts.tolist(), ends.tolist(), histories[0].router_generation))
        return {number: partition.fork() for number, partition in self._ahead.items()}

    async def _route(self, firsts: Sequence[int], ends: Sequence[int], generation: int) -> None:
        table = self._step.table
        packer = Packer(table, self._avro_schema, self._registry, firsts, generation)
        async with aclosing(read_merged(self._settings.kafka, table.topic, firsts, ends)) as rounds:
            async for merged in rounds:
                for pack in packer.pack_merged(merged):
                    assert pack.partition is not None
                    partition = self._ahead[pack.partition]
                    record = PlainRecord(partition.next_offset, self._settings.clients.now_ms(), pack.key, pack.value)
                    records = columns_of(self._topic, pack.partition, [record], record.offset + 1)
                    self._ahead[pack.partition] = self._apply(partition, records, lambda _: self.check())

    async def _read_log(self, ranges: Mapping[int, tuple[int, int]], observe: Callable[[TableUpdate], None]) -> None:
        async with open_log_reader(self._settings.kafka, {self._topic}, wait_ms=FETCH_WAIT_MS) as log:
            async for batch in read_batches(log, self._topic, ranges):
                self.check()
                _, end = ranges[batch.partition]
                records = before_offset(batch.columns(), end)
                self._current[batch.partition] = self._apply(self._current[batch.partition], records, observe)

    def _apply(
        self, partition: TablePartition, records: RecordColumns, observe: Callable[[TableUpdate], None]
    ) -> TablePartition:
        """Do with a batch what the stage of a worker does."""
        records = select_records(records, np.flatnonzero(records.offset >= partition.next_offset))
        records = without_erased(records, self._erased)
        batch, _ = decode_and_validate(
            records,
            self._decoder,
            self._plan,
            max_ahead_ms=int(self._settings.worker.max_ahead_seconds * 1000),
        )
        batch = self._rebuilds[records.partition].skip_erased(self._step.name, batch)
        flow = Flow(records, batch, records.next_offset, StageOutput())
        table = partition.table.fork()
        for update in apply_slices(table, flow, cut_batch(flow, ())):
            observe(update)
        return replace(partition, table=table, next_offset=records.next_offset)


def _run_to_end(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine, also if the calling thread has an event loop, as in a notebook."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1, "fluvial-table") as pool:
            return pool.submit(asyncio.run, work).result()
    return asyncio.run(work)
