"""An app that is stopped while it starts leaves no event loop or socket to the garbage collector."""

import asyncio
import gc

import pytest
from aiokafka import AIOKafkaProducer

from fluvial.settings import KafkaSettings
from support.transport import app_for, eventually, fresh_topic, group_id, running

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


def reading_app(kafka: KafkaSettings, name: str):
    app = app_for(kafka, name, group_id())

    @app.agent(app.batch_topic(name))
    async def read(stream):
        async for batch in stream:
            batch.columns()

    return app


@pytest.mark.parametrize("after_seconds", [0.0, 0.02, 0.1, 0.3, 0.6, 1.0, 2.0])
async def test_interrupted_start_leaves_nothing_open(kafka: KafkaSettings, after_seconds: float) -> None:
    with fresh_topic(kafka) as name:
        app = reading_app(kafka, name)
        async with running(app):
            await asyncio.sleep(after_seconds)
        await eventually(lambda: asyncio.all_tasks() == {asyncio.current_task()})
        loops = [] if app._consumer is None else [app.consumer._thread.thread_loop]
        assert all(loop.is_closed() for loop in loops)
        del app, loops
        gc.collect()


async def test_stop_while_the_producer_connects_leaves_no_task(
    kafka: KafkaSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    connecting, connect = asyncio.Event(), AIOKafkaProducer.start

    async def connect_slowly(producer: AIOKafkaProducer) -> None:
        connecting.set()
        await asyncio.sleep(0.2)
        await connect(producer)

    monkeypatch.setattr(AIOKafkaProducer, "start", connect_slowly)
    with fresh_topic(kafka) as name:
        async with running(reading_app(kafka, name)):
            await connecting.wait()
        await eventually(lambda: asyncio.all_tasks() == {asyncio.current_task()})
