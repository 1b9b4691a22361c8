"""The bridge and a real mosquitto with broken connections: each message is delivered once."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.errors import FluvialError
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge, SubscriptionFile
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from fluvial.services import gateway as services
from fluvial.settings import GatewaySettings
from support.gateway_ingest import READINGS, HeldPublisher, RejectedMessages, ingest_service
from support.mosquitto import Mosquitto
from support.proxy import Proxy
from support.transport import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Mosquitto]:
    mosquitto = Mosquitto(tmp_path)
    mosquitto.start()
    yield mosquitto
    mosquitto.stop()


@pytest.fixture
def client(broker: Mosquitto) -> Iterator[paho.Client]:
    with broker.client() as client:
        yield client


def bridge_of(
    publisher: HeldPublisher, url: str, pattern: str = "plants/{sensor_id}/{metric}", **options: Any
) -> MqttBridge:
    ours = ingest_service(publisher, clock_ms=lambda: time.time_ns() // 1_000_000)
    named = {"client_id": "c", "group": "g", **options}
    return MqttBridge(ours, (MqttRoute(pattern, READINGS),), RejectedMessages(), BridgeCounts(), url=url, **named)


@asynccontextmanager
async def bridged(publisher: HeldPublisher, *arguments: str, **options: Any) -> AsyncIterator[MqttBridge]:
    """Run a bridge in the background."""
    bridge, stop = bridge_of(publisher, *arguments, **options), asyncio.Event()
    running = asyncio.create_task(bridge.run(stop))
    try:
        yield bridge
    finally:
        stop.set()
        await running


def published_count(publisher: HeldPublisher, sensor: str) -> int:
    """Return how many readings of a sensor were published."""
    return sum(key == sensor.encode() for _, key, _ in publisher.records)


class Device:
    """Sends bare numbers to a bridge, through a proxy that can break its connection to the broker."""

    def __init__(self, client: paho.Client, proxy: Proxy, publisher: HeldPublisher) -> None:
        self._client, self._publisher = client, publisher
        self.url = f"mqtt://127.0.0.1:{proxy.port}"

    async def send(self, sensor: str, n: int) -> None:
        """Return once the broker has them."""
        for i in range(n):
            await asyncio.to_thread(self._client.publish(f"plants/{sensor}/t", str(i), qos=1).wait_for_publish, 30)

    async def queue_fifty(self, bridge: MqttBridge) -> None:
        """Make Kafka unavailable, and wait until 50 numbers of sensor s are queued in the bridge."""
        while not published_count(self._publisher, "first"):  # not subscribed yet
            await self.send("first", 1)
            await asyncio.sleep(0.1)
        self._publisher.hold()
        await self.send("s", 50)
        await eventually(lambda: bridge._queued_messages >= 50)

    async def last(self) -> None:
        """Send one more number, and wait until it is published."""
        await self.send("last", 1)
        await eventually(lambda: published_count(self._publisher, "last") == 1)


async def test_numbers_count_once_if_connections_break_while_kafka_is_unavailable(
    broker: Mosquitto, client: paho.Client
) -> None:
    publisher = HeldPublisher()
    with Proxy(("127.0.0.1", broker.port)) as proxy:
        device = Device(client, proxy, publisher)
        async with bridged(publisher, device.url) as bridge:
            await device.queue_fifty(bridge)
            for n in range(2, 5):
                await eventually(lambda: bridge._queued_messages >= 50)
                proxy.reset()
                await eventually(lambda n=n: bridge._connection == n)  # type: ignore[misc]
            publisher.release()
            await device.last()
            assert published_count(publisher, "s") == 50
            assert bridge._queued_messages <= 1


async def test_numbers_count_once_if_kafka_acknowledges_while_the_broker_is_unavailable(
    broker: Mosquitto, client: paho.Client
) -> None:
    publisher = HeldPublisher()
    with Proxy(("127.0.0.1", broker.port)) as proxy:
        device = Device(client, proxy, publisher)
        async with bridged(publisher, device.url) as bridge:
            await device.queue_fifty(bridge)
            proxy.refuse()
            await eventually(lambda: not bridge._counts.connected)
            publisher.release()
            await eventually(lambda: published_count(publisher, "s") == 50 and not bridge._queued_messages)
            proxy.restore()
            await device.last()
            assert published_count(publisher, "s") == 50


async def test_subscriptions_of_earlier_routes_are_ended(
    broker: Mosquitto, client: paho.Client, tmp_path: Path
) -> None:
    subscriptions = SubscriptionFile(tmp_path / "subscriptions")

    async def wait_until_subscribed(publisher: HeldPublisher, topic: str) -> None:
        before = len(publisher.records)
        while len(publisher.records) == before:  # not subscribed yet
            client.publish(f"{topic}/first/t", "1", qos=1)
            await asyncio.sleep(0.1)

    async def send_twenty(publisher: HeldPublisher) -> int:
        for i in range(20):
            client.publish("plants/s/t", str(i), qos=1)
        client.publish("plants/last/t", "1", qos=1)
        await eventually(lambda: published_count(publisher, "last") > 0)
        return published_count(publisher, "s")

    first, second, one, other = (HeldPublisher() for _ in range(4))
    async with bridged(first, broker.url, subscriptions=subscriptions):
        await wait_until_subscribed(first, "plants")
    async with bridged(second, broker.url, group="h", subscriptions=subscriptions):
        await wait_until_subscribed(second, "plants")
        assert await send_twenty(second) == 20
    async with (
        bridged(one, broker.url, "trees/{sensor_id}/{metric}", group="h", subscriptions=subscriptions),
        bridged(other, broker.url, client_id="d", group="h"),
    ):
        await wait_until_subscribed(one, "trees")
        await wait_until_subscribed(other, "plants")
        assert await send_twenty(other) == 20


async def test_equal_numbers_at_the_same_time_are_separate_readings(broker: Mosquitto, client: paho.Client) -> None:
    publisher = HeldPublisher()
    async with bridged(publisher, broker.url):
        while not publisher.records:  # not subscribed yet
            client.publish("plants/first/t", "1", qos=1)
            await asyncio.sleep(0.1)
    for payload in ("21.5", '[{"n": "t", "v": 21.5}, {"n": "t", "v": 21.5}]'):
        for _ in range(50):
            client.publish("plants/s/t", payload, qos=1).wait_for_publish(30)
    async with bridged(publisher, broker.url):
        await eventually(lambda: published_count(publisher, "s") == 150)
    events = [read_datum(value or b"", load_schema("fluvial.iot.SensorReading")) for _, _, value in publisher.records]
    assert len({(e["event_time"], e["sequence"]) for e in events if e["sensor_id"] == "s"}) == 150


async def test_gateway_stops_promptly_while_kafka_does_not_acknowledge(
    broker: Mosquitto, client: paho.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(services, "BRIDGE_SECONDS", 0.1)
    publisher, counts = HeldPublisher(), BridgeCounts()
    publisher.hold()
    service = ingest_service(publisher, clock_ms=lambda: time.time_ns() // 1_000_000, ack_timeout_seconds=600.0)
    ours = GatewaySettings(
        mqtt_url=broker.url,
        mqtt_routes="plants/{sensor_id}/{metric}=iot.readings",
        mqtt_subscriptions=tmp_path / "subscriptions",
    )
    async with asyncio.timeout(60):
        async with services._run_bridge(
            service, dict(service.topics), counts, ours, RejectedMessages(), asyncio.Event()
        ):
            while not publisher.held:  # not subscribed yet
                client.publish("plants/s/t", "1", qos=1)
                await asyncio.sleep(0.1)
    assert not counts.connected


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
async def test_bridge_with_a_dead_thread_ends_with_an_error(broker: Mosquitto, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []

    def broken(*_: object) -> None:
        threads.append(threading.current_thread())
        raise RuntimeError

    monkeypatch.setattr(MqttBridge, "_on_connect", broken)
    with pytest.raises(FluvialError, match="has failed"):
        async with asyncio.timeout(60):
            await bridge_of(HeldPublisher(), broker.url).run(asyncio.Event())
    # paho forgets its thread before that has reported the exception, which would then fail the next test.
    await asyncio.to_thread(threads[0].join)
