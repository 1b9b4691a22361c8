"""A trigger starts its work at once, and loses no cause that arrives meanwhile."""

import asyncio
from contextlib import closing

import pytest

from fluvial.base.transport.triggers import Trigger
from fluvial.testing.loop import Trace, VirtualLoop


def test_work_starts_at_once_and_causes_during_it_share_one_more_call():
    starts = []

    async def work():
        starts.append(loop.time())
        await asyncio.sleep(2)

    async def fire_at(*times):
        trigger = Trigger(work, pause_seconds=1)
        for time in times:
            loop.call_at(time, trigger.fire)
        serving = asyncio.create_task(trigger.serve())
        await asyncio.sleep(100)
        serving.cancel()
        await asyncio.wait([serving])

    with closing(VirtualLoop(Trace(), max_steps=100)) as loop:
        loop.run_until_complete(fire_at(10, 10.5, 11, 50))

    assert starts == [10, 13, 50]


def test_a_burst_has_brief_pauses_but_keeps_the_rate():
    starts = []

    async def work():
        starts.append(loop.time())
        if not 20 < loop.time() < 50:
            trigger.fire()

    async def serve():
        for time in (10, 50):
            loop.call_at(time, trigger.fire)
        serving = asyncio.create_task(trigger.serve())
        await asyncio.sleep(52.5)
        serving.cancel()
        await asyncio.wait([serving])

    trigger = Trigger(work, pause_seconds=1, burst=2)
    with closing(VirtualLoop(Trace(), max_steps=1_000)) as loop:
        loop.run_until_complete(serve())

    assert starts[:5] == pytest.approx([10, 10.1, 10.2, 11, 12])
    assert starts[-5:] == pytest.approx([50, 50.1, 50.2, 51, 52])
