"""Small batches run one after the other, but a stuck one stops neither the others nor the event loop."""

import asyncio
import threading
from unittest import mock

import pytest

from fluvial.stream_apps.worker.batches.threads import BatchThreads


@pytest.fixture
def turns():
    threads = BatchThreads()
    with threads.pool, threads.own_thread:
        yield threads


async def run_in_turn(turns, work):
    async with turns.taking_turn(1):
        return await turns.run_alone(work)


async def test_short_batches_share_one_thread(turns, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.worker.batches.threads.MAX_TURN_SECONDS", 3600)
    threads = await asyncio.gather(*(run_in_turn(turns, threading.get_ident) for _ in range(5)))
    assert len(set(threads) - {threading.get_ident()}) == 1


async def test_a_stuck_batch_loses_its_turn(turns, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.worker.batches.threads.MAX_TURN_SECONDS", 0.01)
    released = threading.Event()
    was_released, _ = await asyncio.gather(
        run_in_turn(turns, lambda: released.wait(30)), run_in_turn(turns, released.set)
    )
    assert was_released


@pytest.mark.parametrize(("view_count", "seconds"), [(1, 2), (12, 2), (100, 10)])
async def test_a_turn_is_longer_with_many_views(turns, view_count, seconds):
    loop = asyncio.get_running_loop()
    with mock.patch.object(loop, "call_later", wraps=loop.call_later) as call_later:
        async with turns.taking_turn(view_count):
            assert call_later.call_args.args[0] == seconds
