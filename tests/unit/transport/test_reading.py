"""A reader of logs does not keep its task from being cancelled."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

from fluvial.settings import KafkaSettings
from fluvial.transport import reading


async def test_a_task_that_is_cancelled_while_its_reader_disconnects_ends(monkeypatch):
    is_stopping, may_stop, has_stopped = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def stop():
        is_stopping.set()
        with suppress(asyncio.CancelledError):  # as aiokafka does
            await may_stop.wait()
        has_stopped.set()

    async def read():
        async with reading.LogReader(KafkaSettings(), {"topic"}):
            pass

    monkeypatch.setattr(reading, "AIOKafkaConsumer", lambda **_: Mock(start=AsyncMock(), stop=stop))
    monkeypatch.setattr(reading, "enable_batches", Mock())
    task = asyncio.create_task(read())
    await is_stopping.wait()
    task.cancel()
    may_stop.set()
    await asyncio.wait([task])
    assert task.cancelled()
    assert has_stopped.is_set()
