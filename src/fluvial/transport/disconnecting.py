"""Stops an aiokafka consumer completely, also while a broker is away."""

import asyncio

from aiokafka import AIOKafkaConsumer


async def stop_consumer(consumer: AIOKafkaConsumer) -> None:
    """Stop a consumer. Raises `asyncio.CancelledError` only if the caller is cancelled.

    aiokafka cancels its own tasks, and then awaits them. One that has not begun, or that waits to repeat a request, passes
    the cancellation on. That would end the caller without an error, and leave the connections open.
    """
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
