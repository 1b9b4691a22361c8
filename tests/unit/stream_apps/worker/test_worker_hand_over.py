"""A worker hands over its partitions in time, even if their batches or checkpoints take too long or fail."""

import asyncio
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.timeouts import running_timeout
from fluvial.errors import PublishError
from fluvial.operations.backups.table_progress import CHECKPOINT_WAIT_SECONDS
from fluvial.operations.running.waiting import STUCK_SECONDS
from fluvial.stream_apps.worker.batches.admission import UNFINISHED_BATCHES, Admission
from fluvial.stream_apps.worker.hand_over import HandOver
from fluvial.stream_apps.worker.isolation import catch_up
from fluvial.stream_apps.worker.isolation.suspended import Pause, SuspendedOperator
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.tasks.checkpoint_writer import (
    LONG_PAUSE_SECONDS,
    MAX_POSTPONED_SECONDS,
    CheckpointWriter,
)


def partition(megabytes: int = 1, new_records: int = 1) -> PartitionState:
    stage = Mock(state_bytes=lambda: megabytes << 20, catch_up_offset=10**9 + new_records, partition=0, branches=[])
    stage.plan.topic = "readings"
    return PartitionState(stage, "", checkpointed=10**9)


def new_hand_over(send: Any, drain_seconds: float = 60, stall_seconds: float = 120) -> Any:
    context = Mock(app=AsyncMock(drain_seconds=drain_seconds))
    context.factory.settings.stall_seconds = stall_seconds
    return HandOver(context, AsyncMock(send=send), AsyncMock())


async def never_ends(*_: Any) -> None:
    await asyncio.Event().wait()


async def test_failed_checkpoint_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with new_hand_over(AsyncMock(side_effect=PublishError("not acknowledged"))) as hand_over:
        await hand_over.revoke([partition()])
    assert "not acknowledged" in caplog.text


async def test_slow_checkpoint_keeps_its_locks_after_the_time_limit(caplog: pytest.LogCaptureFixture) -> None:
    async def send(state: PartitionState) -> None:
        async with state.checkpointing:
            await never_ends()

    state = partition()
    async with new_hand_over(send, drain_seconds=0.5) as hand_over:
        await hand_over.revoke([state])
        assert state.checkpointing.locked()
    assert "readings[0] waiting in a checkpoint" in caplog.text


@pytest.mark.parametrize("tasks", ["working", "unfinished"])
async def test_slow_batch_costs_only_its_own_checkpoint(tasks: str, caplog: pytest.LogCaptureFixture) -> None:
    slow = partition()
    idle = partition()
    batch = start_task(never_ends(), getattr(slow, tasks))
    send = AsyncMock(return_value=None)
    async with new_hand_over(send, drain_seconds=0.5) as hand_over:
        await hand_over.revoke([slow, idle])
        send.assert_awaited_once_with(idle)
        assert "readings[0] waiting in never_ends > Event.wait" in caplog.text

        resuming = asyncio.create_task(hand_over.resume([slow]))
        await asyncio.sleep(0)
        assert slow.is_revoked
        batch.cancel()
        await resuming
        assert not slow.is_revoked


async def test_stuck_batch_stops_the_worker_after_the_hand_over() -> None:
    state = partition()
    start_task(never_ends(), state.working)
    failures = asyncio.Queue()
    async with new_hand_over(AsyncMock(), drain_seconds=0.01, stall_seconds=0.1) as hand_over:
        hand_over._context.app.fail_stop = failures.put
        await hand_over.revoke([state])
        assert "in a hand-over: readings[0] waiting in never_ends" in str(await failures.get())


async def test_batch_that_waits_for_its_admission_does_not_delay_a_hand_over() -> None:
    admission = Admission(Mock(unfinished=UNFINISHED_BATCHES), is_flowing=Mock(side_effect=[True, False]))
    await asyncio.wait_for(admission.admit(Mock(size_bytes=1)), 60)


async def test_catch_up_stops_although_its_client_suppresses_a_cancellation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(*_: Any) -> None:
        with suppress(asyncio.CancelledError):
            await never_ends()
        await never_ends()

    monkeypatch.setattr(catch_up, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(catch_up.CatchUpReader, "_run", read)
    reader = catch_up.CatchUpReader(AsyncMock(), Mock(), AsyncMock())
    await reader.start({partition().tp: Mock(is_catching_up=True)})
    await asyncio.sleep(0)
    await asyncio.wait_for(reader.stop(), 60)


async def test_suspension_does_not_use_up_a_time_limit() -> None:
    async with running_timeout(0.1):
        asyncio.get_running_loop().call_soon(time.sleep, 0.2)
        for _ in range(3):
            await asyncio.sleep(0.001)
    with pytest.raises(TimeoutError):
        async with running_timeout(0.01):
            await never_ends()


@pytest.mark.parametrize(("megabytes", "new_records", "expected"), [(10, 1, 1), (1000, 1000, 0), (1000, 10**7, 1)])
async def test_large_state_is_only_written_if_that_saves_time(megabytes: int, new_records: int, expected: int) -> None:
    send = AsyncMock(return_value=None)
    async with new_hand_over(send) as hand_over:
        await hand_over.revoke([partition(megabytes, new_records)])
    assert send.await_count == expected


@pytest.mark.parametrize(("megabytes", "most_at_once"), [(1, 6), (10, 3), (40, 1)])
async def test_checkpoints_of_small_states_are_written_concurrently(megabytes: int, most_at_once: int) -> None:
    writing, counts = set(), []

    async def send(state: PartitionState) -> None:
        writing.add(state)
        counts.append(len(writing))
        await asyncio.sleep(0)
        writing.remove(state)

    async with new_hand_over(send) as hand_over:
        await hand_over.revoke([partition(megabytes) for _ in range(6)])
    assert (len(counts), max(counts)) == (6, most_at_once)


async def test_busy_partition_gets_a_checkpoint_during_a_long_pause() -> None:
    quiet, busy = partition(1000, 1000), partition(1000, 10**7)
    clients = SimpleNamespace(clock=lambda: LONG_PAUSE_SECONDS)
    writer: Any = SimpleNamespace(
        context=Mock(list_states=lambda: [quiet, busy], clients=clients),
        _paused_at=0,
        _last_round_at=0,
        _last_round_cost=180,
        write_each=AsyncMock(),
    )
    await CheckpointWriter.write_if_due(writer, 0.05)
    await CheckpointWriter.write_if_due(writer, 0.05)
    writer.write_each.assert_awaited_once_with([busy])


@pytest.mark.parametrize(("is_backlog", "checkpoints"), [(False, 1), (True, 0)])
async def test_costly_checkpoint_does_not_hold_up_the_end_of_a_rebuild(is_backlog: bool, checkpoints: int) -> None:
    writer: Any = SimpleNamespace(
        context=Mock(list_states=list, clients=SimpleNamespace(clock=lambda: 10)),
        _paused_at=0,
        _last_round_at=0,
        _last_round_cost=2,
        write_each=AsyncMock(),
    )
    writer.write_if_due = partial(CheckpointWriter.write_if_due, writer)
    writer.context.factory.deployment = DeploymentRecord(rebuilds={"totals": Rebuild("", 1, is_held=True)})
    writer.context.list_unpaused_states = lambda: [SimpleNamespace(stage=SimpleNamespace(is_backlog=is_backlog))]
    await CheckpointWriter._write_during_rebuilds(writer)
    assert writer.write_each.await_count == checkpoints


def test_commands_wait_for_a_postponed_checkpoint() -> None:
    assert min(CHECKPOINT_WAIT_SECONDS, STUCK_SECONDS) > MAX_POSTPONED_SECONDS + LONG_PAUSE_SECONDS


async def test_sorted_backlog_does_not_postpone_the_checkpoint_of_an_erasure() -> None:
    state = partition()
    state.stage.branches = [Mock(operator=Mock(has_temporary_files=True, erasures=1), pause=None)]
    writer = Mock(_last_round_at=0, _last_round_cost=0, write_each=AsyncMock())
    writer.context.list_states.return_value = [state]
    writer.context.clients.clock.return_value = 0
    await CheckpointWriter.write_if_due(writer, 0.05)
    writer.write_each.assert_awaited_with([state])


@pytest.mark.parametrize("is_in_lane", [False, True])
async def test_checkpoint_waits_for_the_end_of_a_sorted_backlog_but_not_for_ever(is_in_lane: bool) -> None:
    operator = Mock(has_temporary_files=True, erasures=0, shares=None)
    if is_in_lane:  # as in a rebuild
        operator = SuspendedOperator(operator, {operator.name: {}})
    sorting, other = partition(), partition()
    sorting.stage.branches = [Mock(operator=operator, pause=None)]
    other.stage.branches = [Mock(operator=operator, pause=Pause("its sort will not end soon", 0, 2.0))]
    writer = Mock(_last_round_at=0, _last_round_cost=0, write_each=AsyncMock())
    writer.context.list_states.return_value = [sorting, other]
    for now, expected in ((0, [other]), (60, [other]), (MAX_POSTPONED_SECONDS, [sorting, other])):
        writer.context.clients.clock.return_value = now
        await CheckpointWriter.write_if_due(writer, 0.05)
        writer.write_each.assert_awaited_with(expected)
