"""A reader of logs neither hides the cancellation of its task nor causes one."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
from aiokafka import AIOKafkaClient
from aiokafka.errors import NodeNotReadyError

from fluvial.base.transport import reading
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings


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


@pytest.mark.parametrize("failed_fetches", [0, 1, 3])
async def test_reader_keeps_its_error_and_disconnects_while_brokers_are_away(monkeypatch, failed_fetches):
    monkeypatch.setattr(AIOKafkaClient, "bootstrap", AsyncMock())
    monkeypatch.setattr(AIOKafkaClient, "close", AsyncMock())
    monkeypatch.setattr(AIOKafkaClient, "send", AsyncMock(side_effect=NodeNotReadyError))
    other_tasks = asyncio.all_tasks()

    async def read():
        async with reading.LogReader(KafkaSettings(brokers="127.0.0.1:1"), {"topic"}) as reader:
            fetcher = reader._open._fetcher
            fetcher._retry_backoff = 3600
            for node in range(failed_fetches):
                fetcher._pending_tasks.add(
                    asyncio.create_task(fetcher._proc_fetch_request(Mock(), node, Mock(topics=[])))
                )
            raise TransportError("no leader")

    (error,) = await asyncio.gather(read(), return_exceptions=True)

    assert isinstance(error, TransportError)
    AIOKafkaClient.close.assert_awaited_once()
    assert asyncio.all_tasks() == other_tasks
