"""A worker hands over its partitions in time, even if their checkpoints take too long or fail."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from faust.types import TP

from fluvial.errors import PublishError
from fluvial.stream_apps.tasks.catch_up import CatchUpReader
from fluvial.stream_apps.tasks.checkpoint_writer import LONG_PAUSE_SECONDS, CheckpointWriter
from fluvial.stream_apps.worker import Worker


def partition(megabytes: int, new_records: int) -> Any:
    stage = SimpleNamespace(state_bytes=lambda: megabytes << 20, next_offset=10**9 + new_records)
    return SimpleNamespace(working=set(), unfinished=set(), stage=stage, checkpointed=10**9)


async def never_ends(held: Any) -> None:
    await asyncio.Event().wait()


async def fails(held: Any) -> None:
    raise PublishError("not acknowledged")


@pytest.mark.parametrize("checkpoint", [never_ends, fails])
async def test_partitions_are_handed_over_without_a_checkpoint(
    checkpoint: Any, caplog: pytest.LogCaptureFixture
) -> None:
    published = asyncio.Event()
    tp = TP("readings", 0)
    held = partition(megabytes=1, new_records=1)
    held.unfinished.add(asyncio.create_task(published.wait()))
    held.unfinished.copy().pop().add_done_callback(held.unfinished.discard)
    worker: Any = SimpleNamespace(
        _states={tp: held},
        _checkpoints=SimpleNamespace(write=checkpoint),
        _catch_up=CatchUpReader(None, None, None),
        app=SimpleNamespace(drain_seconds=0.1),
    )
    revoking = asyncio.create_task(Worker._on_revoked(worker, frozenset({tp})))
    await asyncio.sleep(0)
    assert not revoking.done()  # the output must be in Kafka first
    published.set()
    await revoking
    assert ("no time left" if checkpoint is never_ends else "not acknowledged") in caplog.text


async def test_waiting_for_the_last_batches_leaves_less_time_for_checkpoints(caplog: pytest.LogCaptureFixture) -> None:
    tp, state, drain_seconds = TP("readings", 0), partition(megabytes=1, new_records=1), 0.1
    last_batch = asyncio.create_task(asyncio.sleep(drain_seconds))
    state.unfinished.add(last_batch)
    last_batch.add_done_callback(state.unfinished.discard)
    worker: Any = SimpleNamespace(
        _states={tp: state},
        _checkpoints=SimpleNamespace(write=lambda state: asyncio.sleep(drain_seconds / 2)),
        _catch_up=CatchUpReader(None, None, None),
        app=SimpleNamespace(drain_seconds=drain_seconds),
    )
    await Worker._on_revoked(worker, frozenset({tp}))
    assert "no time left" in caplog.text


@pytest.mark.parametrize(("megabytes", "new_records", "expected"), [(10, 1, 1), (1000, 1000, 0), (1000, 10**7, 1)])
async def test_large_state_is_only_written_if_that_saves_time(megabytes: int, new_records: int, expected: int) -> None:
    states = {TP("readings", 0): partition(megabytes, new_records)}
    worker: Any = SimpleNamespace(
        _catch_up=CatchUpReader(None, None, None),
        _states=states,
        _checkpoints=SimpleNamespace(write=AsyncMock(return_value=None)),
        app=SimpleNamespace(drain_seconds=60),
    )
    await Worker._on_revoked(worker, frozenset(states))
    assert worker._checkpoints.write.await_count == expected


@pytest.mark.parametrize(("megabytes", "most_at_once"), [(1, 6), (10, 3), (40, 1)])
async def test_checkpoints_of_small_states_are_written_concurrently(megabytes: int, most_at_once: int) -> None:
    states = {TP("readings", number): partition(megabytes, new_records=1) for number in range(6)}
    writing, counts = set(), []

    async def write(state: Any) -> None:
        writing.add(id(state))
        counts.append(len(writing))
        await asyncio.sleep(0)
        writing.remove(id(state))

    worker: Any = SimpleNamespace(
        _catch_up=CatchUpReader(None, None, None),
        _states=states,
        _checkpoints=SimpleNamespace(write=write),
        app=SimpleNamespace(drain_seconds=60),
    )
    await Worker._on_revoked(worker, frozenset(states))
    assert (len(counts), max(counts)) == (6, most_at_once)


async def test_busy_partition_gets_a_checkpoint_during_a_long_pause() -> None:
    quiet, busy = partition(1000, 1000), partition(1000, 10**7)
    clients = SimpleNamespace(clock=lambda: LONG_PAUSE_SECONDS)
    writer: Any = SimpleNamespace(
        states=lambda: [quiet, busy], clients=clients, _paused_at=0, _not_before=3600, write_each=AsyncMock()
    )
    await CheckpointWriter.write_if_due(writer)
    await CheckpointWriter.write_if_due(writer)
    writer.write_each.assert_awaited_once_with([busy])
