"""Restores the partitions that a worker is assigned, reloads them for a new revision, and drops those that it has lost.

Each partition has a `PartitionState` with a stage, which is restored from a snapshot. An added or rebuilt view starts from a seed
instead. The worker's factory creates the stages of the present revision, and a stage or checkpoint of an earlier revision is
"outdated".
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from faust.types import TP

from fluvial.base.transport.admin import TopicShape
from fluvial.base.transport.deployment import APPLY_HINT, DeploymentRecord
from fluvial.errors import CheckpointError, StorageUnavailableError
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.operators.protocol import ignore_progress
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.table_starts import build_table_starter
from fluvial.stream_apps.worker.tasks.checkpoint_writer import CheckpointWriter
from fluvial.stream_apps.worker.tasks.first_checkpoints import list_new_steps
from fluvial.stream_apps.worker.tasks.topic_guard import require_same_shape
from fluvial.stream_apps.worker.usage import USAGE

log = logging.getLogger(__name__)
_Snapshots = dict[StateId, dict[str, Any] | None]
_Seeds = dict[str, dict[str, Any]]

STORE_RETRY_SECONDS = 2.0
# A worker that is told to stop lets a restore run for so long, and then gives it up with an error.
SHORT_RESTORE_SECONDS = 5.0


@dataclass(slots=True)
class Assignment:
    """Adds, replaces and drops the states of a worker's partitions.

    Attributes:
        check_stores: is called in a thread before a partition starts without a checkpoint, and raises if it must not.
        check_columns: is called in a thread before each assignment, and raises if the worker must not go on.
        unused: the assigned partitions without a state, because nothing runs there any more.
    """

    context: WorkerContext
    checkpoints: CheckpointWriter
    check_stores: Callable[[], None] | None
    check_columns: Callable[[], None] | None
    unused: set[TP] = field(default_factory=set)
    # The running loads of checkpoints. If a rebalance interrupts `update`, their threads go on, and the next `update` uses the
    # files that they download.
    _loads: list[asyncio.Future[_Snapshots]] = field(default_factory=list)
    # The running restores, which outlast an interrupted `update` too. Converting the copies of a table's rows that views of
    # earlier releases have stored may take longer than the time between two rebalances.
    _restores: dict[TP, asyncio.Task[None]] = field(default_factory=dict)
    _has_checked_other_tables: bool = False

    def keep_only(self, tps: frozenset[TP]) -> None:
        """Drop the partitions that are no longer assigned, or whose topic was created again."""
        self.unused.clear()
        for tp in self._restores.keys() - tps:
            self._restores.pop(tp).cancel()
        for tp, state in list(self.context.states.items()):
            if tp not in tps or state.topic_id != self._topic_id(tp):
                self._drop(tp)

    def _drop(self, tp: TP) -> None:
        del self.context.states[tp]
        self.context.metrics.revoked(tp)

    async def update(self, tps: frozenset[TP]) -> None:
        """Restore the partitions that are new."""
        await self.wait_for_restores()
        if self.check_columns is not None:
            await asyncio.to_thread(self.check_columns)
        await self._drop_replaced_states()
        await self.checkpoints.store.register_storage(await self.checkpoints.publisher())
        new = [tp for tp in tps if tp not in self.context.states and tp.topic in self.context.factory.plans]
        groups = self._load_groups(new)
        lacks_checkpoints = False
        while group := await self._load_next(groups) if new else None:
            lacks_checkpoints |= any(snapshot is None for snapshot in group.values())
            for place in list(group):
                tp = TP(place.topic, place.partition)
                if self.context.factory.plans[tp.topic].tables:
                    self._restores[tp] = asyncio.create_task(self._restore_despite_outages(tp, group.pop(place)))
                    await self.wait_for_restores()
                else:
                    await self._restore(tp, group.pop(place))
        self._loads = [load for load in self._loads if not load.done()]
        if lacks_checkpoints and self.check_stores is not None:
            await asyncio.to_thread(self.check_stores)
        stages = {tp: stage for tp, stage in self.context.stages.items() if tp in new}
        for topic in sorted({tp.topic for tp in stages}):
            starts = {tp.partition: stage.live_offset for tp, stage in stages.items() if tp.topic == topic}
            log.info("%s: reading %s", topic, ", ".join(f"[{p}] from {at}" for p, at in sorted(starts.items())))

    async def _drop_replaced_states(self) -> None:
        """Drop the states that have had another owner meanwhile, who may have removed their files."""
        for place in await self.checkpoints.store.find_unlinked(list(map(self.checkpoints.id_of, self.context.states))):
            self._drop(TP(place.topic, place.partition))

    def _load_groups(self, tps: list[TP]) -> Iterator[_Snapshots]:
        """Yield the checkpoints of some partitions, and then check those of other topics that were read with them. Blocking."""
        store = self.checkpoints.store
        yield from store.load_in_groups([self.checkpoints.id_of(tp) for tp in tps])
        _require_same_sources(self.context.factory.plans, self.context.factory.deployment, store.list_known_manifests())
        if not self._has_checked_other_tables:
            self._check_other_tables(tps)
            self._has_checked_other_tables = True

    def _check_other_tables(self, own: list[TP]) -> None:
        """Raise an error if any table has got further partitions before this worker started. Blocking.

        The worker's `TopicGuard` notices partitions that are added later.

        A resize moves all tables as of the moment of that addition, and would publish the rows of later records again,
        with other ids.
        """
        factory = self.context.factory
        firsts = [TP(topic, 0) for topic, plan in factory.plans.items() if plan.tables and not plan.is_routed]
        places = [self.checkpoints.id_of(tp) for tp in firsts if tp not in own and factory.partitions[tp.topic] > 1]
        for place, manifest in self.checkpoints.store.read_manifests(places).items() if places else ():
            tp = TP(place.topic, place.partition)
            if manifest.values.get("topic_id") == self._topic_id(tp):
                self._check_identity(tp, manifest.values)

    async def _load_next(self, groups: Iterator[_Snapshots]) -> _Snapshots:
        if self._loads:
            await asyncio.wait(self._loads)
        self._loads.append(asyncio.ensure_future(asyncio.to_thread(lambda: next(groups, {}))))
        return await asyncio.shield(self._loads[-1])

    async def wait_for_restores(self) -> None:
        """Wait until all restores have ended, including those that an interrupted `update` has started."""
        for tp, task in list(self._restores.items()):
            await asyncio.wait([task])
            if self._restores.get(tp) is task:
                self._restores.pop(tp).result()

    def _require_assigned(self, tp: TP, task: asyncio.Task[None] | None, began_at: float) -> None:
        """Abort a restore if its partition was revoked, or if it delays the worker's stop. Called in the restore's thread."""
        delays_stop = self.context.app.should_stop and self.context.clients.clock() - began_at > SHORT_RESTORE_SECONDS
        if task is not None and (delays_stop or self._restores.get(tp) is not task):
            raise CheckpointError("the worker stops before its views are restored", hint="the next start restores them")

    async def _restore_despite_outages(self, tp: TP, snapshot: Mapping[str, Any] | None) -> None:
        while True:
            try:
                return await self._restore(tp, snapshot)
            except StorageUnavailableError as error:
                if self.context.app.should_stop:
                    raise
                log.warning("%s[%d] waits for the store: %s", *tp, error.message)
                await asyncio.sleep(STORE_RETRY_SECONDS)

    async def _restore(self, tp: TP, snapshot: Mapping[str, Any] | None) -> None:
        stage = self.context.factory.new_stage(tp.topic, tp.partition)
        if snapshot is not None and self._is_of_replaced_topic(stage, snapshot):
            log.warning("%s[%d]: ignoring a checkpoint that an outdated worker has written during a rebuild", *tp)
            snapshot = None
        if snapshot is not None:
            self._check_identity(tp, snapshot)
        stage.report_progress = partial(
            self._require_assigned, tp, self._restores.get(tp), self.context.clients.clock()
        )
        snapshot = await self._restore_stage(stage, snapshot, {})
        if not stage.branches:
            self.unused.add(tp)
            return
        stage.report_progress = ignore_progress
        is_stored = snapshot is None or snapshot.get("revision", 0) == self.context.factory.deployment.revision
        # Commands wait until checkpoints show a view at the end of the shuffle topic. A new view may begin at that end, so it
        # needs a checkpoint even if no record arrives.
        new_views = {view.name for view in stage.plan.views}.difference(snapshot["components"] if snapshot else ())
        is_stored = is_stored and not any(map(stage.rebuilds.first_offset, new_views))
        checkpointed = stage.next_offset if is_stored and not stage.codec.has_outdated_digests else -1
        self.context.states[tp] = PartitionState(
            stage, self._topic_id(tp), checkpointed=checkpointed, flushed_at=self.context.clients.clock()
        )
        self.context.states[tp].new_steps = list_new_steps(stage, snapshot)
        # The next checkpoint must not be postponed: commands take an outdated checkpoint for that of an outdated worker.
        if snapshot is not None:
            self.context.states[tp].postponed_since = float("-inf")
        self.context.metrics.assigned(stage)

    async def _restore_stage(
        self, stage: PartitionStage, snapshot: Mapping[str, Any] | None, loaded_seeds: _Seeds
    ) -> Mapping[str, Any] | None:
        """Restore a new stage. Return its snapshot, completed by the seeds and table states that ``snapshot`` lacks."""
        tp = TP(stage.plan.topic, stage.partition)
        stage.limit = self.context.pauses.limits.open(*tp)
        stage.limit.examined_before = 0  # `BatchPath` can read ahead to judge a batch with invalid records
        ended_names = stage.rebuilds.list_ended_operators(snapshot)
        stage.branches = [branch for branch in stage.branches if branch.step.name not in ended_names]
        factory = self.context.factory
        tables = build_table_starter(stage, snapshot, factory.settings, factory.table_logs)
        if tables is not None:
            snapshot = await asyncio.to_thread(tables.add_listed, self.checkpoints.store, self._shape_of(tp))
        if seed_names := stage.rebuilds.list_missing_seeds(snapshot):
            seeds = loaded_seeds | await self._load_seeds(tp, (name for name in seed_names if name not in loaded_seeds))
            snapshot = stage.rebuilds.with_seeds(snapshot, [seeds[name] for name in seed_names if name in seeds])
        if tables is not None:
            snapshot = await asyncio.to_thread(tables.add_first_states, snapshot)
        if snapshot is not None:
            for name in await asyncio.to_thread(stage.restore, snapshot):
                log.info("%s[%d]: %s has no checkpoint and begins at its first offset", *tp, name)
        return snapshot

    async def _load_seeds(self, tp: TP, names: Iterable[str]) -> _Seeds:
        places = [StateId(name, tp.partition, self.context.factory.settings.generation) for name in names]
        seeds = await asyncio.to_thread(self.checkpoints.store.load, places) if places else {}
        return {place.topic: seed for place, seed in seeds.items()}

    async def reload(self, state: PartitionState) -> None:
        """Give a partition a stage of the present factory, between two batches.

        Tables and views are restored from a snapshot, which shares their files. The runners of unchanged views move over
        as they are.
        """
        previous = state.stage
        factory = self.context.factory
        rebuilds = await asyncio.to_thread(factory.describe_rebuilds, *state.tp)
        seeds = await self._load_seeds(state.tp, rebuilds.list_seeds_since(previous.rebuilds))
        async with state.checkpointing, state.lock:
            if state.broken:
                return
            topic, number = state.tp
            snapshot, stage = await asyncio.to_thread(
                lambda: (previous.state(), factory.new_stage(topic, number, previous))
            )
            snapshot["read_offset"] = previous.live_offset  # all operators may be new, and so behind the consumer
            snapshot[USAGE] = previous.usage.report()
            for component in snapshot["components"].values():
                component["arrays"] = arrays_of(component["arrays"])
            await self._restore_stage(stage, snapshot, seeds)
            stage.unread_offsets = previous.unread_offsets
            if stage.branches:
                state.replace_stage(stage)
                self.context.metrics.assigned(stage)

    def list_outdated(self) -> list[PartitionState]:
        """Return the partitions whose stages are still those of an earlier revision."""
        return [
            one
            for one in self.context.states.values()
            if one.stage.rebuilds.deployment is not self.context.factory.deployment
        ]

    def drop_outdated(self) -> None:
        """Drop the partitions of `list_outdated`, after their hand-over."""
        for state in self.list_outdated():
            self._drop(state.tp)

    def _is_of_replaced_topic(self, stage: PartitionStage, snapshot: Mapping[str, Any]) -> bool:
        """Return whether a checkpoint is left over from a topic that a rebuild has deleted and created again.

        `fluvial apply` deletes such checkpoints. But a worker outside the consumer group, for which it cannot wait, may write
        one.
        """
        topic_ids = {snapshot.get("topic_id"), self._topic_id(TP(stage.plan.topic, stage.partition))}
        is_outdated = snapshot.get("revision", 0) < self.context.factory.deployment.revision
        return (
            all(topic_ids) and len(topic_ids) == 2 and is_outdated and not stage.rebuilds.current_components(snapshot)
        )

    def _check_identity(self, tp: TP, snapshot: Mapping[str, Any]) -> None:
        now = self._shape_of(tp)
        before = TopicShape(snapshot.get("topic_id", ""), snapshot.get("partitions", now.partitions))
        require_same_shape(tp.topic, before, now, since=f"the checkpoint of its partition {tp.partition}")

    def _shape_of(self, tp: TP) -> TopicShape:
        return TopicShape(self._topic_id(tp), self.context.factory.partitions[tp.topic])

    def _topic_id(self, tp: TP) -> str:
        return self.context.app.topic_ids.get(tp.topic, "")


def _require_same_sources(
    plans: Mapping[str, TopicPlan], deployment: DeploymentRecord, manifests: Mapping[StateId, Manifest]
) -> None:
    """Raise a `CheckpointError` if a step has states of its present generation, but only in topics that it does not read.

    Such a view was edited to read other topics, without `fluvial apply`. Each partition only compares the declarations with its
    own checkpoint. In the new topics, the view would look like a new one, and its rows would mix with the stored ones.
    """
    names = {step.name for plan in plans.values() for step in plan.steps}
    sources = {(step.name, topic) for topic, plan in plans.items() for step in plan.steps}
    places_by_step = defaultdict(list)
    for place, manifest in manifests.items():
        if place.generation != deployment.worker_generation or place.is_seed:
            continue
        for name, component in manifest.values["components"].items():
            if name in names and component.get("generation", place.generation) == deployment.generation(name):
                places_by_step[name].append(place)
    for name, places in places_by_step.items():
        if not any((name, place.topic) in sources for place in places):
            raise CheckpointError(
                f"{name} has changed since the last checkpoint of {places[0]}: it no longer reads that topic",
                hint=APPLY_HINT,
            )
