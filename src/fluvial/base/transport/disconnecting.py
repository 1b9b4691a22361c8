"""Stops an aiokafka consumer completely, also while a broker is away."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from aiokafka import AIOKafkaClient, AIOKafkaConsumer


async def stop_consumer(consumer: AIOKafkaConsumer) -> None:
    """Stop a consumer. Raises `asyncio.CancelledError` only if the caller is cancelled.

    aiokafka cancels its own tasks, and then awaits them. One that has not begun, or that waits to repeat a request, passes
    the cancellation on. That would end the caller without an error, and leave the connections open.
    """
    consumer._client.close = partial(_close_without_waiting, consumer._client, consumer._client.close)
    stopping = asyncio.create_task(consumer.stop())
    await asyncio.gather(stopping, return_exceptions=True)
    if not stopping.cancelled():
        stopping.result()
        return
    if fetcher := consumer._fetcher:
        tasks = [fetcher._fetch_task, *fetcher._pending_tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    await consumer._client.close()


async def _close_without_waiting(client: AIOKafkaClient, close: Callable[[], Awaitable[None]]) -> None:
    """Close a client, after aborting its connections that have an unanswered request.

    A broker only confirms the end of TLS once it has answered that request, which may be a long fetch.
    """
    for connection in client._conns.values():
        if connection._requests and connection._writer is not None:
            connection._writer.transport.abort()
    await close()
