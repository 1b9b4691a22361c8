"""An app uses the event loop that starts it, whatever other threads did before.

Faust binds an app to the loop of the first thread that reads `app.loop`, and creates one if that thread has none. Such a loop
never runs: the app would join its group, but never fetch or stop.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from fluvial.base.transport import app as transport
from fluvial.base.transport.app import BatchApp, BatchTopic, batch_app
from fluvial.base.transport.lag import GroupMetrics
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings


@pytest.fixture
def app() -> BatchApp:
    app = batch_app("g", KafkaSettings(), topics=[BatchTopic("t")])

    @app.agent(app.batch_topic("t"))
    async def read(stream: Any) -> None:
        async for batch in stream:
            batch.columns()

    return app


@pytest.mark.parametrize(
    "probe",
    [lambda metrics: list(metrics.partition_status()), GroupMetrics.not_ready_reason],
    ids=["metrics", "readiness"],
)
async def test_probe_before_the_start_leaves_the_app_unchanged(
    app: BatchApp, probe: Callable[[GroupMetrics], Any]
) -> None:
    attributes_before = dict(vars(app))
    await asyncio.to_thread(probe, GroupMetrics(app))
    assert vars(app) == attributes_before
    assert app.loop is asyncio.get_running_loop()


async def test_start_binds_the_app_to_the_running_loop(app: BatchApp, monkeypatch: pytest.MonkeyPatch) -> None:
    def end_the_start(*_: Any) -> None:
        raise TransportError("no answer", hint="wait")

    monkeypatch.setattr(transport, "verify_topics", end_the_start)
    app.loop = idle_loop = asyncio.new_event_loop()
    idle_loop.close()
    with pytest.raises(TransportError, match="no answer"):
        await app.start()
    assert app._fetcher.loop is asyncio.get_running_loop()
    app.consumer._thread.thread_loop.close()
