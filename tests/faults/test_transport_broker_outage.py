"""Workers, publishers and offset queries wait during a broker outage and then continue."""

import asyncio
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.transport.app import BatchApp
from fluvial.base.transport.publisher import Publisher
from fluvial.errors import PublishError
from fluvial.operations.cluster import LocalCluster
from fluvial.settings import KafkaSettings
from support import ask_positions
from support.batch_worker import exit_status, log_of, worker
from support.messages import read_to_end
from support.transport import app_for, committed, eventually, fresh_topic, group_id, produce, running

pytestmark = [
    pytest.mark.extended,
    pytest.mark.integration,
    pytest.mark.faults,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


def collecting(kafka: KafkaSettings, topic: str, group: str) -> tuple[BatchApp, list[int]]:
    """Return an app and the list of offsets that it processes."""
    app, seen = app_for(kafka, topic, group), list[int]()

    @app.agent(app.batch_topic(topic))
    async def collect(stream):
        async for batch in stream:
            seen.extend(batch.columns().offset.tolist())

    return app, seen


async def test_clients_continue_after_an_outage_and_can_be_stopped_during_it(
    own_broker: LocalCluster, tmp_path: Path
) -> None:
    kafka, group, stop, file = own_broker.settings.kafka, group_id(), tmp_path / "stop", tmp_path / "finished"
    n = 1000
    values = Spans(np.zeros(n, np.uint8), np.arange(n), np.ones(n, np.int64))
    with fresh_topic(kafka) as read, fresh_topic(kafka) as written:
        produce(kafka, read, [b"before"] * 10)
        app, seen = collecting(kafka, read, group)
        command = [sys.executable, ask_positions.__file__, kafka.brokers, group_id(), read, str(stop)]
        async with running(app), Publisher(kafka) as publisher:
            await (await publisher.publish(written, None, values))
            await eventually(lambda: len(seen) == 10)
            with (
                subprocess.Popen(command, stderr=subprocess.DEVNULL) as position_client,  # noqa: ASYNC220 -- returns immediately
                worker(kafka, read, group_id(), file, "work") as stopped,
                ExitStack() as cleanup,
            ):
                cleanup.callback(position_client.kill)  # after a failure, it would never end
                await eventually(lambda: "Worker ready" in log_of(file))
                await asyncio.to_thread(own_broker.stop_server, "kafka-1")
                try:
                    deliveries = [await publisher.publish(written, None, values) for _ in range(20)]
                    stopped.send_signal(signal.SIGTERM)
                    assert await exit_status(stopped) == 0
                finally:
                    await asyncio.to_thread(own_broker.start_server, "kafka-1")
                for delivery in deliveries:
                    await delivery
                await asyncio.to_thread(produce, kafka, read, [b"after"] * 10)
                await eventually(lambda: committed(kafka, group, read) == [20])
                stop.touch()
                assert await asyncio.to_thread(position_client.wait, 60) == 0
        assert seen == list(range(20))
        app, seen = collecting(kafka, written, group_id())
        async with running(app):
            await eventually(lambda: len(seen) >= 21 * n)
        assert seen == list(range(21 * n))


@pytest.mark.trial
async def test_gapless_records_have_no_gap_after_an_outage_of_three_minutes(own_broker: LocalCluster) -> None:
    """Records expire after two minutes. Later ones must not reach the log without them."""
    kafka, published = own_broker.settings.kafka, 0
    with fresh_topic(kafka) as topic:
        with suppress(PublishError):
            async with Publisher(kafka, gapless=True) as publisher:
                await (await publisher.publish(topic, None, spans_from_strings(["0"])))
                await asyncio.to_thread(own_broker.stop_server, "kafka-1")
                back = time.monotonic() + 180
                try:
                    while time.monotonic() < back:
                        published += 1
                        with suppress(PublishError):
                            await publisher.publish(topic, None, spans_from_strings([str(published)]))
                        await asyncio.sleep(1)
                finally:
                    await asyncio.to_thread(own_broker.start_server, "kafka-1")
        values = [m.value() for m in read_to_end(kafka, topic, 1)]
        assert values == [b"%d" % n for n in range(len(values))]
        assert publisher.fatal is not None
    assert published > 100
