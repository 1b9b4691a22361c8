"""Sparkplug nodes, a real mosquitto and the bridge: births and data at QoS 0, as specified."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from threading import RLock
from typing import Any

import paho.mqtt.client as paho
import pytest

from fluvial.base.formats.avro.schema import load_schema, read_datum
from fluvial.producers.gateway import mqtt, sparkplug
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from fluvial.producers.gateway.sparkplug import BirthFile
from fluvial.schemas import sparkplug_pb2 as pb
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


class Node:
    """An edge node. The index of a metric is its alias. It responds to rebirth requests until it restarts."""

    def __init__(self, client: paho.Client, *metrics: str, bd_seq: int = 0) -> None:
        self._client, self._metrics, self._bd_seq, self._seq = client, metrics, bd_seq, 0
        self.requests: list[Any] = []
        self._lock = RLock()  # requests arrive in the client's thread
        client.on_message = self._on_message
        client.subscribe("spBv1.0/g/NCMD/n")

    def _on_message(self, client: paho.Client, userdata: Any, message: paho.MQTTMessage) -> None:
        self.requests.append(pb.Payload.FromString(message.payload))
        self.birth()

    def _publish(self, kind: str, *metrics: Any) -> None:
        with self._lock:
            message = pb.Payload(timestamp=time.time_ns() // 1_000_000, seq=self._seq, metrics=metrics)
            self._client.publish(f"spBv1.0/g/{kind}/n", message.SerializeToString(), qos=0)
            self._seq = (self._seq + 1) % 256

    def birth(self) -> None:
        """Publish the names of the aliases, without values."""
        names = [pb.Payload.Metric(name=name, alias=i, datatype=10) for i, name in enumerate(self._metrics)]
        with self._lock:
            self._seq = 0
            self._publish("NBIRTH", pb.Payload.Metric(name="bdSeq", datatype=4, long_value=self._bd_seq), *names)

    def send(self, name: str, value: float) -> None:
        """Publish a value with its alias only."""
        self._publish("NDATA", pb.Payload.Metric(alias=self._metrics.index(name), double_value=value))

    async def restart(self) -> None:
        """End the earlier session like its last will, and publish a birth. Return when the broker has both."""
        death = pb.Payload(metrics=[pb.Payload.Metric(name="bdSeq", datatype=4, long_value=self._bd_seq - 1)])
        self._client.publish("spBv1.0/g/NDEATH/n", death.SerializeToString(), qos=1)
        self.birth()
        await asyncio.to_thread(self._client.publish("restarted", qos=1).wait_for_publish, 30)


class Gateway:
    """Consecutive bridges that share their files."""

    def __init__(self, folder: Path) -> None:
        self.publisher, self.rejected, self._births = HeldPublisher(), RejectedMessages(), folder / "births"

    @asynccontextmanager
    async def bridging(self, url: str, **options: Any) -> AsyncIterator[BridgeCounts]:
        """Run a bridge in the background."""
        counts, stop = BridgeCounts(), asyncio.Event()
        ours = ingest_service(self.publisher, clock_ms=lambda: time.time_ns() // 1_000_000)
        self.bridge = MqttBridge(
            ours, [MqttRoute("spBv1.0/#", READINGS)], self.rejected, counts, url=url, client_id="c", group="g",
            births=BirthFile(self._births), **options,
        )  # fmt: skip
        running = asyncio.create_task(self.bridge.run(stop))
        try:
            await eventually(lambda: counts.connected)
            yield counts
        finally:
            stop.set()
            await running

    def collect(self) -> list[tuple[str, float]]:
        """Return metric and value of the published readings."""
        schema = load_schema("fluvial.iot.SensorReading")
        events = [read_datum(value or b"", schema) for _, _, value in self.publisher.records]
        return [(e["metric"], e["value"]) for e in events]

    async def take_temperature(self, node: Node) -> None:
        """Return when the bridge has subscribed and knows the node's aliases."""
        while not self.collect():
            node.send("temperature", 20.0)
            await asyncio.sleep(0.1)
        node.send("temperature", 21.0)
        await eventually(lambda: ("temperature", 21.0) in self.collect())


async def test_names_are_correct_after_a_node_restarts_while_the_gateway_is_stopped(
    broker: Mosquitto, tmp_path: Path
) -> None:
    gateway = Gateway(tmp_path)
    with broker.client() as client:
        async with gateway.bridging(broker.url):
            await gateway.take_temperature(Node(client, "temperature", "pressure"))
        node = Node(client, "pressure", "temperature", bd_seq=1)
        await node.restart()
        async with gateway.bridging(broker.url):
            node.send("pressure", 1013.0)
            node.send("temperature", 22.0)
            await eventually(lambda: ("temperature", 22.0) in gateway.collect())
    assert {value for name, value in gateway.collect() if name == "pressure"} == {1013.0}
    assert {value for name, value in gateway.collect() if name == "temperature"} == {20.0, 21.0, 22.0}
    assert (len(node.requests), gateway.rejected) == (1, [])
    assert node.requests[0].timestamp == node.requests[0].metrics[0].timestamp > 0


async def test_names_are_correct_after_a_node_restarts_while_the_connection_is_broken(
    broker: Mosquitto, tmp_path: Path
) -> None:
    gateway = Gateway(tmp_path)
    with Proxy(("127.0.0.1", broker.port)) as proxy, broker.client() as client:
        async with gateway.bridging(f"mqtt://127.0.0.1:{proxy.port}") as counts:
            await gateway.take_temperature(Node(client, "temperature", "pressure"))
            proxy.refuse()
            await eventually(lambda: not counts.connected)
            node = Node(client, "pressure", "temperature", bd_seq=1)
            await node.restart()
            proxy.restore()
            await eventually(lambda: counts.connected)
            node.send("pressure", 1013.0)
            await eventually(lambda: ("pressure", 1013.0) in gateway.collect())
    assert {value for name, value in gateway.collect() if name == "temperature"} == {20.0, 21.0}
    assert gateway.rejected == []


async def test_waiting_data_is_stored_with_the_rejected_messages_at_shutdown(broker: Mosquitto, tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    with broker.client() as client:
        node = Node(client, "temperature")
        client.unsubscribe("spBv1.0/g/NCMD/n")
        async with gateway.bridging(broker.url) as counts:
            while not counts.waiting:  # not subscribed yet
                node.send("temperature", 20.0)
                await asyncio.sleep(0.1)
    assert gateway.collect() == []
    assert {(m.topic, m.reason) for m in gateway.rejected} == {
        ("spBv1.0/g/NDATA/n", "unknown alias 0: no birth has named it")
    }
    assert counts.messages.counts == {("delivered",): 0, ("rejected",): len(gateway.rejected)}


async def test_stopping_bridge_delivers_the_data_that_it_has_received(broker: Mosquitto, tmp_path: Path) -> None:
    gateway = Gateway(tmp_path)
    with broker.client() as client:
        node = Node(client, "temperature")
        async with gateway.bridging(broker.url):
            await gateway.take_temperature(node)
            gateway.publisher.hold()
            node.send("temperature", 22.0)
            await eventually(lambda: gateway.publisher.held == 1)
            node.send("temperature", 23.0)
            await eventually(lambda: bool(gateway.bridge._received))
            asyncio.get_running_loop().call_soon(gateway.publisher.release)  # after the stop
    assert gateway.collect()[-2:] == [("temperature", 22.0), ("temperature", 23.0)]


async def test_expired_data_is_rejected_while_no_messages_arrive(
    broker: Mosquitto, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sparkplug, "MAX_PENDING_MS", 500)
    monkeypatch.setattr(mqtt, "CHECK_SECONDS", 0.1)
    gateway = Gateway(tmp_path)
    with broker.client() as client:
        node = Node(client, "temperature")
        client.unsubscribe("spBv1.0/g/NCMD/n")
        async with gateway.bridging(broker.url) as counts:
            while not counts.waiting:  # not subscribed yet
                node.send("temperature", 20.0)
                await asyncio.sleep(0.1)
            await eventually(lambda: bool(gateway.rejected) and not counts.waiting)


async def test_nodes_learn_whether_their_primary_host_is_online(broker: Mosquitto, tmp_path: Path) -> None:
    states: list[dict[str, Any]] = []
    with broker.client() as client:
        client.on_message = lambda *found: states.append(json.loads(found[-1].payload))
        client.subscribe("spBv1.0/STATE/fluvial", qos=1)
        gateway = Gateway(tmp_path)
        async with gateway.bridging(broker.url, sparkplug_host="fluvial"):
            await eventually(lambda: bool(states) and time.time() * 1000 > states[0]["timestamp"] + 1)
            # As the last will of an earlier connection.
            client.publish("spBv1.0/STATE/fluvial", b'{"online": false, "timestamp": 1}', qos=1, retain=True)
            await eventually(lambda: len(states) >= 3)
        await eventually(lambda: len(states) >= 4)
    assert [s["online"] for s in states] == [True, False, True, False]
    # A later time would make nodes ignore the last will of this connection.
    assert states[0]["timestamp"] == states[2]["timestamp"] <= states[3]["timestamp"]
    assert gateway.rejected == []
