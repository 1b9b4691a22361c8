"""Decides when a worker writes the checkpoints of its partitions, and writes them in the background.

A checkpoint is first sent to Kafka, and then confirmed. Confirming finds out whether another owner of the partition has fenced
this writer, in which case the checkpoint is sent again. Regular checkpoints are limited to a share of the CPU time, and are more
frequent while `fluvial apply` waits for a rebuild. This module also starts the removal of the files that no checkpoint needs.
`worth_a_checkpoint` and `small_groups` choose and group the checkpoints for the hand-over of partitions at a rebalance.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from faust.types import TP

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.transport.commit_notes import NO_CHECKPOINT
from fluvial.base.transport.publisher import Publisher
from fluvial.errors import (
    FluvialError,
    LostFileError,
    LostStateError,
    OutdatedStorageError,
    StorageError,
    StorageUnavailableError,
    UnknownFormatError,
)
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.removal import SWEEP_SECONDS
from fluvial.stream_apps.checkpoints.store import MAX_ATTEMPTS, CheckpointStore, contested_error
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.seals import SEAL
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.usage import USAGE

log = logging.getLogger(__name__)

# Below this size, checkpoints are cheap: every revoked partition gets one.
LARGE_STATE_BYTES = 256 << 20
# In a hand-over, the checkpoints of so much state are written concurrently.
GROUP_BYTES = 32 << 20
# Writing this much of a checkpoint takes about as long as processing a record again.
BYTES_PER_RECORD = 1_000
# The share of CPU time that checkpoints may take; if they would take more, they are written less often.
CHECKPOINT_SHARE = 0.05
# The share during a rebuild, whose rows reach Cassandra only when `fluvial apply` has seen a checkpoint for each repartition.
AWAITED_SHARE = 0.25
# After this time, partitions that would be slow to recover get a checkpoint regardless of that share.
LONG_PAUSE_SECONDS = 60.0
# While a view sorts a backlog, most of its files are temporary. So its partition waits up to this long for the end.
MAX_POSTPONED_SECONDS = 180.0
STORAGE_RETRY_SECONDS = 2.0
# The interval of checkpoints during a rebuild, by which `fluvial apply` follows it. Expensive ones are still written less often.
PROGRESS_SECONDS = 2.0
_FILES_STAY = "unused files stay for now"


@dataclass(slots=True)
class CheckpointWriter:
    """Writes the checkpoints of one worker, with the publisher that ``publisher`` returns."""

    context: WorkerContext
    store: CheckpointStore
    publisher: Callable[[], Awaitable[Publisher]]
    _cost: float = 0.0
    _last_round_at: float = 0.0
    _last_round_cost: float = 0.0
    _paused_at: float = 0.0

    def start_timers(self) -> None:
        """Let the app write checkpoints and remove unused files regularly."""
        tasks = self.context.tasks
        seconds = self.context.factory.settings.checkpoint_seconds
        tasks.repeat("checkpoints", seconds, partial(self.write_if_due, CHECKPOINT_SHARE), NO_CHECKPOINT)
        if seconds > PROGRESS_SECONDS:
            tasks.repeat("progress", PROGRESS_SECONDS, self._write_during_rebuilds, NO_CHECKPOINT)
        tasks.repeat("files", SWEEP_SECONDS, self.tend_files, _FILES_STAY)

    async def _write_during_rebuilds(self) -> None:
        deployment = self.context.factory.deployment
        if any(map(deployment.is_held, deployment.rebuilds)):
            has_backlog = any(state.stage.is_backlog for state in self.context.list_unpaused_states())
            await self.write_if_due(CHECKPOINT_SHARE if has_backlog else AWAITED_SHARE)

    def id_of(self, tp: TP) -> StateId:
        """Return the id of a partition's checkpoints."""
        return StateId(tp.topic, tp.partition, self.context.factory.settings.generation)

    async def write_if_due(self, cpu_share: float) -> None:
        """Write the checkpoints of all partitions, unless they would take more than ``cpu_share`` of the CPU time.

        Raises:
            FluvialError: Kafka does not answer, or another worker keeps writing checkpoints of a partition.
        """
        now = self.context.clients.clock()
        states = [state for state in self.context.list_states() if not _postpone(state, now)]
        try:
            if now >= self._last_round_at + self._last_round_cost / cpu_share:
                self._cost = 0.0
                await self.write_each(states)
                self._last_round_at = self.context.clients.clock()
                self._last_round_cost = self._cost
            elif now >= self._paused_at + LONG_PAUSE_SECONDS:
                await self.write_each(worth_a_checkpoint(states))
            else:
                return
        except (LostStateError, OutdatedStorageError, UnknownFormatError) as e:  # no later checkpoint would succeed
            await asyncio.shield(self.context.app.fail_stop(e))
        except LostFileError as e:  # another owner has removed it, and has left a checkpoint that does not need it
            await asyncio.shield(self.context.app.fail_stop(LostStateError(e.message, hint="start the worker again")))
        self._paused_at = self.context.clients.clock()

    async def write_each(self, states: Iterable[PartitionState]) -> None:
        """Send checkpoints one after the other, because each copies its state, and confirm them together.

        Raises:
            FluvialError: Kafka does not answer, or another worker keeps writing checkpoints of a partition.
        """
        remaining = list(states)
        for _ in range(MAX_ATTEMPTS):
            try:
                await self._send_each(remaining)
            except Exception:
                await self.confirm(remaining)  # or one failing partition would keep all others from their clean-up
                raise
            remaining = await self.confirm(remaining)
            if not remaining:
                return
        raise contested_error(self.id_of(remaining[0].tp))

    async def _send_each(self, states: Iterable[PartitionState]) -> None:
        errors = []
        for state in states:
            try:
                await self.send(state)
            except Exception as error:
                # Partitions without new files don't need the storage, and an unexpected error may be that of one view.
                if isinstance(error, FluvialError) and not isinstance(error, StorageError):
                    raise
                errors.append(error)
        if errors:
            raise errors[0]

    async def tend_files(self) -> None:
        """Remove unused files, after protecting those that the partitions need.

        If another writer has replaced a partition's checkpoints, its files would be removed. So it gets a new one, even if idle.
        """
        states = {self.id_of(state.tp): state for state in self.context.list_states()}
        if not states or self.context.app.failure is not None:
            return
        unlinked_states = [states[place] for place in await self.store.find_unlinked(states)]
        for state in unlinked_states:
            state.checkpointed = -1
        await self.write_each(unlinked_states)
        await self.store.remove_unused_files(await self.publisher(), states)

    async def finish(self) -> None:
        """End a bounded run: write all checkpoints, and remove the unused files of earlier runs."""
        await self.write_each(self.context.list_states())
        housekeeping = Housekeeping(log, _FILES_STAY)
        with housekeeping.attempt():
            await self.tend_files()
        with housekeeping.attempt():
            await self.store.remover.leave_notes(await self.publisher())

    async def write(self, state: PartitionState) -> None:
        """Send and confirm the checkpoint of one partition, and retry for as long as the storage is unavailable."""
        while True:
            try:
                return await self.write_each([state])
            except StorageUnavailableError as error:
                if self.context.app.should_stop:
                    raise
                log.warning("%s waits for the storage: %s", self.id_of(state.tp), error)
                await asyncio.sleep(STORAGE_RETRY_SECONDS)

    async def confirm(self, states: Iterable[PartitionState]) -> list[PartitionState]:
        """Confirm the sent checkpoints. Return the partitions that need another one, because their writer is fenced."""
        by_place = {self.id_of(state.tp): state for state in states if state in self.context.list_states()}
        if not by_place or self.context.app.failure is not None:
            return []
        fenced_states = [by_place[place] for place in await self.store.confirm(await self.publisher(), by_place)]
        for state in fenced_states:
            state.checkpointed = -1
        return fenced_states

    async def send(self, state: PartitionState) -> None:
        """Send the checkpoint of a partition that has advanced, once Kafka has acknowledged the output that it covers.

        Raises:
            FluvialError: Kafka does not acknowledge the checkpoint.
        """
        if state not in self.context.list_states():  # it has moved to another worker meanwhile
            return
        async with state.checkpointing:
            has_changed = state.stage.next_offset != state.checkpointed
            # While a branch is behind or paused, the others advance without a change of that offset.
            is_uneven = state.stage.next_offset < state.stage.live_offset
            place = self.id_of(state.tp)
            if state.is_revoked or not (has_changed or is_uneven):
                self.store.hurry_lists(place)
            if not has_changed and not is_uneven and not self.store.is_moving_files(place):
                return
            async with state.lock:
                if state.broken:
                    return
                covers = state.stage.next_offset
                erasures = sum(branch.operator.erasures for branch in state.stage.branches)
                since = time.perf_counter()
                snapshot, cpu_seconds = await asyncio.to_thread(self._take_snapshot, state.stage)
                snapshot["topic_id"] = state.topic_id
                snapshot["partitions"] = self.context.partitions[state.stage.plan.topic]
                snapshot[SEAL] = state.seal
                if state.stage.usage.meters and self.context.clients.measures_costs:
                    snapshot[USAGE] = state.stage.usage.report()
                stalled = time.perf_counter() - since
                covered = set(state.unfinished)
            if covered:
                await asyncio.wait(covered)
            if self.context.app.failure is not None or state not in self.context.list_states():
                return
            try:
                if erasures != state.checkpointed_erasures:
                    self.store.hurry_lists(place)
                    # The last two checkpoints are kept, and an idle partition would never replace the one with erased data.
                    await self.store.write(await self.publisher(), place, covers, snapshot)
                written = await self.store.send(await self.publisher(), place, covers, snapshot)
            except FluvialError:
                self.context.metrics.checkpoint_failed(place.topic)
                raise
            state.checkpointed = covers
            state.postponed_since = None
            state.checkpointed_erasures = erasures
            self.context.metrics.checkpoint(state.stage, covers, written.bytes, stalled)
            self._cost += cpu_seconds + written.cpu_seconds
            log.debug(
                "%s: checkpoint at %d: %d of %d blocks, %d bytes, stalled %.0f ms",
                place,
                covers,
                written.changed,
                written.blocks,
                written.bytes,
                1000 * stalled,
            )

    def _take_snapshot(self, stage: PartitionStage) -> tuple[dict[str, Any], float]:
        """Return the state of a stage, and the CPU seconds that this has taken."""
        before = self.context.clients.cpu_clock()
        return stage.state(), self.context.clients.cpu_clock() - before


def _postpone(state: PartitionState, now: float) -> bool:
    """Put off the regular checkpoint of a partition if that saves uploads, and return whether it does."""
    working = (branch for branch in state.stage.branches if branch.pause is None)
    if not any(branch.operator.has_temporary_files for branch in working) or state.has_new_erasures:
        return False
    if state.postponed_since is None:
        state.postponed_since = now
    return now < state.postponed_since + MAX_POSTPONED_SECONDS


def worth_a_checkpoint(states: Collection[PartitionState]) -> list[PartitionState]:
    """Leave out large states whose records since the last checkpoint are quicker to repeat than to store."""
    sizes = [state.stage.state_bytes() for state in states]
    if sum(sizes) < LARGE_STATE_BYTES:
        return list(states)
    return [
        state
        for state, size in zip(states, sizes, strict=True)
        if (state.stage.catch_up_offset - state.checkpointed) * BYTES_PER_RECORD >= size
    ]


def small_groups(states: Iterable[PartitionState]) -> Iterator[list[PartitionState]]:
    """Yield groups whose copies may be in memory at the same time. A large state is a group of its own."""
    group: list[PartitionState] = []
    group_bytes = 0
    for state in states:
        size = state.stage.state_bytes()
        if group and group_bytes + size > GROUP_BYTES:
            yield group
            group = []
            group_bytes = 0
        group.append(state)
        group_bytes += size
    if group:
        yield group
