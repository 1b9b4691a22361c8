"""Messages at QoS 0 are counted by topic filter and logged, since no broker keeps them."""

import asyncio
import logging
import time
from pathlib import Path

import pytest

from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge, QosZeroMonitor
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from support.gateway_ingest import READINGS, HeldPublisher, RejectedMessages, ingest_service
from support.mosquitto import Mosquitto
from support.transport import eventually

PLANTS, NODES = MqttRoute("plants/{sensor_id}/{metric}", READINGS), MqttRoute("spBv1.0/#", READINGS)


def test_messages_are_counted_by_topic_filter_and_reported_once_an_hour(caplog: pytest.LogCaptureFixture) -> None:
    counts, now = BridgeCounts(), [100.0]
    qos_zero = QosZeroMonitor(counts, lambda: now[0])
    for seconds in (0.0, 1.0, 3598.0, 1.0):
        now[0] += seconds
        qos_zero.received({PLANTS: 2, NODES: 1})
    assert counts.qos_zero.counts == {("plants/+/+",): 8, ("spBv1.0/#",): 4}
    warnings = [r.getMessage() for r in caplog.records]
    assert [w.split(": ")[1] for w in warnings] == ["messages for plants/+/+ arrive at QoS 0"] * 2


@pytest.mark.parametrize(("granted", "published"), [(0, 1), (2, 0), (2, 1)])
async def test_lower_of_published_and_granted_qos_counts(
    granted: int, published: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    broker, publisher, counts, stop = (
        Mosquitto(tmp_path, max_qos=granted),
        HeldPublisher(),
        BridgeCounts(),
        asyncio.Event(),
    )
    broker.start()
    try:
        ours = ingest_service(publisher, clock_ms=lambda: time.time_ns() // 1_000_000)
        bridge = MqttBridge(ours, [PLANTS], RejectedMessages(), counts, url=broker.url, client_id="c", group="g")
        running = asyncio.create_task(bridge.run(stop))
        with broker.client() as client:
            while not publisher.records:  # not subscribed yet
                client.publish("plants/s/t", "1", qos=min(granted, published))
                await asyncio.sleep(0.1)
        stop.set()
        await running
    finally:
        broker.stop()
    is_zero = min(granted, published) == 0
    assert bool(counts.qos_zero.counts) == is_zero
    assert ("messages for plants/+/+ arrive at QoS 0" in caplog.text) == is_zero
    assert ("grants QoS 0 instead of 1 for $share/g/plants/+/+" in caplog.text) == (granted == 0)


async def test_undelivered_messages_at_qos_0_are_counted_as_dropped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    broker, publisher, counts = Mosquitto(tmp_path), HeldPublisher(), BridgeCounts()
    broker.start()
    try:
        ours = ingest_service(publisher, clock_ms=lambda: time.time_ns() // 1_000_000)
        bridge = MqttBridge(ours, [PLANTS], RejectedMessages(), counts, url=broker.url, client_id="c", group="g")
        publisher.hold()
        running = asyncio.create_task(bridge.run(asyncio.Event()))
        with broker.client() as client:
            while not publisher.held:  # not subscribed yet
                client.publish("plants/s/t", "1", qos=0)
                await asyncio.sleep(0.1)
            for _ in range(5):
                client.publish("plants/s/t", "1", qos=0)
            client.publish("plants/s/t", "1", qos=1)
            await eventually(lambda: bool(bridge._received) and bridge._received[-1].qos == 1)
            lost = bridge._queued_messages - 1
        running.cancel()
        await asyncio.wait({running})
    finally:
        broker.stop()
    assert lost >= 6
    assert counts.messages.counts == {("dropped",): lost}
    assert f"{lost} messages at QoS 0 are lost" in caplog.text
