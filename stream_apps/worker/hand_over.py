"""Hands over a worker's partitions at a rebalance or a stop: finishes the batches that have begun, and writes checkpoints.

The whole consumer group waits for a hand-over, but it only saves work: the next owner can continue from any checkpoint. And one
batch can take very long, since a restored view repeats every refresh since its checkpoint. So at its time limit, a hand-over lets
the group go on. Running batches are not cancelled, because that would release the lock of a partition that a thread still uses.
They end in the background, which is harmless, because output may be repeated. Only work that makes no progress stops the worker.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

from fluvial.base.diagnostics.running_code import format_thread_stacks
from fluvial.base.transport.lag import CHECKS_PER_STALL, build_stall_error
from fluvial.base.transport.stall_clock import StallClock
from fluvial.errors import FluvialError
from fluvial.stream_apps.worker.context import WorkerContext
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.tasks.checkpoint_writer import CheckpointWriter, small_groups, worth_a_checkpoint

log = logging.getLogger(__name__)

# The part of the app's time limit that a hand-over uses.
HAND_OVER_SHARE = 0.8
REPORT_SECONDS = 10.0


class PartitionDroppedError(Exception):
    """Ends a long batch of a partition that the worker no longer has."""


class HandOver(AbstractAsyncContextManager["HandOver"]):
    """The hand-overs of one worker. As an async context manager, it cancels their remaining work at the end."""

    def __init__(
        self,
        context: WorkerContext,
        checkpoints: CheckpointWriter,
        stop_reading: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        """``stop_reading`` stops the readers other than the app's consumer."""
        self._context = context
        self._checkpoints = checkpoints
        self._stop_reading = stop_reading
        self._stall_seconds = context.factory.settings.stall_seconds
        # The tasks of hand-overs, and those of the batches that were still running at a time limit.
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def revoke(self, states: Sequence[PartitionState]) -> None:
        """Return when the partitions have checkpoints of all that they have processed, or at the time limit."""
        limit = HAND_OVER_SHARE * self._context.app.drain_seconds
        deadline = asyncio.get_running_loop().time() + limit
        for state in states:
            state.is_revoked = True
            state.waiting_is_due.set()
        stopping = start_task(self._stop_reading(), self._tasks)
        writing = start_task(self._write_checkpoints(states, deadline), self._tasks)
        start_task(self._watch(states, {stopping, writing}), self._tasks)
        finished, unfinished = await asyncio.wait([stopping, writing], timeout=limit)
        for task in finished:
            task.result()
        if unfinished:
            waits = _describe_waits(states, unfinished)
            log.warning("the hand-over ends after %.0f s, so the next owner may repeat work: %s", limit, waits)
        for state in states:
            for task in state.working:
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def resume(self, states: Sequence[PartitionState]) -> None:
        """Let partitions that are assigned again take batches. First wait for their earlier batches, which move the offsets."""
        while tasks := _list_tasks([state for state in states if state.is_revoked]):
            await asyncio.wait(tasks)  # `_watch` limits this wait
        for state in states:
            state.is_revoked = False

    async def _write_checkpoints(self, states: Sequence[PartitionState], deadline: float) -> None:
        """Write the checkpoints of idle partitions first, so that a slow partition delays only its own checkpoint."""
        loop = asyncio.get_running_loop()
        remaining = list(states)
        while remaining and loop.time() < deadline:
            idle_states = [state for state in remaining if not _list_tasks([state])]
            if not idle_states:
                await asyncio.wait(_list_tasks(remaining), return_when=asyncio.FIRST_COMPLETED)
                continue
            remaining = [state for state in remaining if state not in idle_states]
            for group in small_groups(state for state in worth_a_checkpoint(states) if state in idle_states):
                if loop.time() < deadline:
                    await self._write_group(group)

    async def _write_group(self, states: Sequence[PartitionState]) -> None:
        try:
            # Concurrently: each checkpoint takes several round trips to Kafka.
            errors = await asyncio.gather(*map(self._checkpoints.send, states), return_exceptions=True)
            await self._checkpoints.write_each(await self._checkpoints.confirm(states))
            for error in filter(None, errors):
                raise error
        except FluvialError as e:
            log.warning("revoked partitions have no new checkpoint: %s", e)

    async def _watch(self, states: Sequence[PartitionState], steps: set[asyncio.Task[None]]) -> None:
        """Log what a hand-over waits for, also after its time limit, and stop the worker if its batches are stalled."""
        interval = min(REPORT_SECONDS, self._stall_seconds / CHECKS_PER_STALL)
        clock = StallClock()
        standing_seconds = 0.0
        while (batches := _list_tasks(states)) or steps:
            earlier_progress = self._context.slow_progress
            finished, unfinished = await asyncio.wait(batches | steps, timeout=interval)
            steps = steps - finished
            states = [state for state in states if state.is_revoked]
            standing_seconds += clock.count(interval)
            if not batches or finished or self._context.slow_progress != earlier_progress:
                standing_seconds = 0.0
            if standing_seconds >= self._stall_seconds:
                log.error("a hand-over is stalled:\n%s", format_thread_stacks())
                error = build_stall_error(
                    f"no progress for {self._stall_seconds:.0f} s in a hand-over: {_describe_waits(states, steps)}",
                    self._stall_seconds,
                    hint="check Kafka with `fluvial status`; raise worker.stall_seconds if one batch can take so long",
                )
                await asyncio.shield(self._context.app.fail_stop(error))  # stopping the app cancels this task
                return
            if unfinished:
                log.warning("the hand-over is slow: %s", _describe_waits(states, steps))


def _list_tasks(states: Collection[PartitionState]) -> set[asyncio.Task[None]]:
    return {task for state in states for task in state.working | state.unfinished}


def _describe_waits(states: Sequence[PartitionState], steps: Collection[asyncio.Task[None]]) -> str:
    """Return, for example, "rides[0], rides[1] waiting in BatchScheduler._handle > BatchPath.process > BatchThreads.run"."""
    waiters = defaultdict(set)
    for state in states:
        partition = f"{state.tp.topic}[{state.tp.partition}]"
        for task in _list_tasks([state]):
            waiters[_describe_calls(task)].add(partition)
        if state.checkpointing.locked():
            waiters["a checkpoint"].add(partition)
    for step in steps:
        waiters[_describe_calls(step)].add("the worker")
    return "; ".join(
        sorted(f"{', '.join(sorted(names))} waiting in {calls}" for calls, names in waiters.items() if calls)
    )


def _describe_calls(task: asyncio.Task[None]) -> str:
    """Return the coroutines that a task is in, the outermost first."""
    names = []
    awaited: object = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None):
        names.append(frame.f_code.co_qualname)
        awaited = getattr(awaited, "cr_await", None)
    return " > ".join(names)
