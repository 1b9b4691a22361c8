"""Brokers without MQTT 5 or shared subscriptions, brokers that require client certificates, and readiness."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest

from fluvial.errors import SettingsError
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge, SubscriptionFile
from fluvial.producers.gateway.mqtt_client import PublishPacket, parse_publishes
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from fluvial.services.gateway import _run_bridge
from fluvial.services.lifecycle import raise_open_file_limit
from fluvial.settings import GatewaySettings
from support.gateway_endpoints import Authority
from support.gateway_ingest import READINGS, HeldPublisher, RejectedMessages, ingest_service, published_readings
from support.mosquitto import Mosquitto
from support.proxy import Proxy
from support.transport import eventually

PLANTS = MqttRoute("plants/{sensor_id}/{metric}", READINGS)
SELECT_LIMIT = 1024


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Mosquitto]:
    mosquitto = Mosquitto(tmp_path)
    mosquitto.start()
    yield mosquitto
    mosquitto.stop()


@asynccontextmanager
async def bridged(url: str, **options: Any) -> AsyncIterator[tuple[HeldPublisher, BridgeCounts]]:
    """Run a bridge in the background."""
    publisher, counts, stop = HeldPublisher(), BridgeCounts(), asyncio.Event()
    service = ingest_service(publisher, clock_ms=lambda: time.time_ns() // 1_000_000)
    named = {"client_id": "c", "group": "g", **options}
    bridge = MqttBridge(service, [PLANTS], RejectedMessages(), counts, url=url, **named)
    running = asyncio.create_task(bridge.run(stop))
    try:
        yield publisher, counts
    finally:
        stop.set()
        await running


def test_packets_of_mqtt_3_have_no_properties() -> None:
    one = b"\x33\x09\x00\x03a/b\x00\x0721"
    assert parse_publishes(one * 2, 0, paho.MQTTv311) == (
        [PublishPacket("a/b", b"21", 7, 1, repeated=False, retained=True)] * 2,
        22,
    )


@pytest.mark.parametrize("options", [{"version": "3.1.1"}, {"group": ""}])
async def test_plain_subscription_keeps_its_session_and_ignores_retained_messages(
    broker: Mosquitto, options: dict[str, Any]
) -> None:
    with broker.client() as client:
        client.publish("plants/s/old", "1", qos=1, retain=True).wait_for_publish(30)
        async with bridged(broker.url, **options) as (publisher, counts):
            assert counts.problem is not None
            await eventually(lambda: counts.problem is None)
            client.publish("plants/s/t", "2", qos=1).wait_for_publish(30)
            await eventually(lambda: len(publisher.records) == 1)
        client.publish("plants/s/t", "3", qos=1).wait_for_publish(30)
        async with bridged(broker.url, **options) as (later, counts):
            await eventually(lambda: len(later.records) == 1 and counts.messages.counts.get(("ignored",)) == 1)
    assert [e["value"] for e in published_readings(publisher) + published_readings(later)] == [2, 3]


async def test_client_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.signed("broker")
    broker = Mosquitto(
        tmp_path, listener=f"cafile {authority.ca}\ncertfile {certificate}\nkeyfile {key}\nrequire_certificate true"
    )
    broker.start()
    try:
        url = broker.url.replace("mqtt://", "mqtts://")
        own = authority.signed("gateway")
        async with bridged(url, ca=str(authority.ca), certificate=own) as (_, counts):
            await eventually(lambda: counts.problem is None)
    finally:
        broker.stop()
    with pytest.raises(SettingsError, match="mqtt_cert"):
        async with bridged(url, ca=str(authority.ca), certificate=(tmp_path / "none", tmp_path / "none")):
            pass


def occupy_low_descriptors(files: ExitStack) -> None:
    """Open files until each new descriptor is too high for select(), as in a gateway with many connections."""
    while files.enter_context(open(os.devnull)).fileno() < SELECT_LIMIT:  # noqa: SIM115 – the stack closes it
        pass


async def test_bridge_names_the_cause_of_an_outage_and_reconnects_with_many_open_files(
    broker: Mosquitto, caplog: pytest.LogCaptureFixture
) -> None:
    raise_open_file_limit(4 * SELECT_LIMIT)
    with ExitStack() as files:
        async with bridged(broker.url) as (publisher, counts):
            await eventually(lambda: counts.problem is None)
            broker.stop()
            await eventually(lambda: "Connection refused" in (counts.problem or ""))
            occupy_low_descriptors(files)
            broker.start()
            await eventually(lambda: counts.problem is None)
            with broker.client() as client:
                client.publish("plants/s/t", "2", qos=1).wait_for_publish(30)
            await eventually(lambda: len(publisher.records) == 1)
    assert "connection lost (the broker " in caplog.text
    assert caplog.text.count("cannot connect to the MQTT broker 127.0.0.1") == 1


async def test_log_names_the_error_that_has_ended_a_connection(
    broker: Mosquitto, caplog: pytest.LogCaptureFixture
) -> None:
    with Proxy(("127.0.0.1", broker.port)) as proxy:
        async with bridged(f"mqtt://127.0.0.1:{proxy.port}") as (_, counts):
            await eventually(lambda: counts.problem is None)
            proxy.reset()
            await eventually(lambda: "connection lost" in caplog.text)
    assert "Connection reset by peer" in caplog.text


async def test_lost_session_is_logged(broker: Mosquitto, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    subscriptions = SubscriptionFile(tmp_path / "subscriptions")
    for client_id, is_lost in (("c", False), ("c", False), ("unknown", True)):
        async with bridged(broker.url, client_id=client_id, subscriptions=subscriptions) as (_, counts):
            await eventually(lambda: counts.problem is None)
        assert ("no longer has this gateway's session" in caplog.text) == is_lost


async def test_primary_host_needs_a_sparkplug_route() -> None:
    service = ingest_service(HeldPublisher())
    gateway = GatewaySettings(mqtt_url="mqtt://nowhere:1", mqtt_routes="zigbee2mqtt", mqtt_sparkplug_host="fluvial")
    with pytest.raises(SettingsError, match="no route reads Sparkplug data"):
        async with _run_bridge(service, service.topics, BridgeCounts(), gateway, RejectedMessages(), asyncio.Event()):
            pass
