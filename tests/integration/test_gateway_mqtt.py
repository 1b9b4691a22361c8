"""The gateway's MQTT bridge with a real broker and Kafka: no message that the broker accepted is lost."""

import json
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
import pytest

from fluvial.deployment.provision.deployment import provision
from fluvial.schemas import sparkplug_pb2 as pb
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_process import GatewayProcess
from support.logged_sensors import LoggedSensors
from support.mosquitto import Mosquitto
from support.settings import configured
from support.view_deployments import deployed_views
from support.waiting import until

pytestmark = pytest.mark.integration

ROOMS = """CREATE TABLE rooms (room VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, celsius DOUBLE, tenant VARCHAR)
WITH (key = 'room', time = 'seen');
CREATE MATERIALIZED VIEW warmest AS SELECT room, max(celsius) AS celsius FROM rooms GROUP BY room;"""


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mosquitto]:
    mosquitto = Mosquitto(tmp_path_factory.mktemp("mosquitto"))
    mosquitto.start()
    yield mosquitto
    mosquitto.stop()


@pytest.fixture(scope="module")
def gateway(
    cluster_settings: Settings, broker: Mosquitto, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[GatewayProcess]:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    process = GatewayProcess(
        s,
        tmp_path_factory.mktemp("gateway"),
        FLUVIAL_GATEWAY__MQTT_URL=broker.url,
        FLUVIAL_GATEWAY__MQTT_ROUTES="plants/{site}/{sensor_id}/{metric}=iot.readings, spBv1.0/#=iot.readings",
    )
    process.start()
    yield process
    process.close()


@pytest.fixture
def publisher(broker: Mosquitto, gateway: GatewayProcess) -> Iterator[paho.Client]:
    with broker.client() as client:
        yield client


def send(client: paho.Client, topic: str, payload: str | bytes) -> None:
    client.publish(topic, payload, qos=1).wait_for_publish(30)


def wait_for(log: LoggedSensors, sensor: str, n: int) -> list[dict[str, object]]:
    until(lambda: len(log.events(sensor)) >= n, 300)
    return log.events(sensor)


def test_messages_accepted_by_the_broker_reach_kafka_despite_a_killed_gateway(
    cluster_settings: Settings, gateway: GatewayProcess, publisher: paho.Client
) -> None:
    sensor, log = f"mqtt-{uuid.uuid4().hex[:12]}", LoggedSensors(cluster_settings)
    now_ms = time.time_ns() // 1_000_000

    def reading(i: int) -> str:
        return json.dumps({"value": i, "event_time": now_ms + i, "sequence": i})

    for i in range(200):
        send(publisher, f"plants/p7/{sensor}/temp", reading(i))
    wait_for(log, sensor, 1)
    gateway.kill()
    for i in range(200, 400):
        send(publisher, f"plants/p7/{sensor}/temp", reading(i))
    gateway.start()
    for i in range(400, 600):
        send(publisher, f"plants/p7/{sensor}/temp", reading(i))
    until(lambda: {e["sequence"] for e in log.events(sensor)} == set(range(600)), 300)
    events = log.events(sensor)
    assert {(e["site"], e["metric"]) for e in events} == {("p7", "temp")}
    unique = list(dict.fromkeys(e["sequence"] for e in events))
    assert unique == list(range(600))


def test_invalid_messages_are_dead_letters(cluster_settings: Settings, broker: Mosquitto, tmp_path: Path) -> None:
    def list_letters() -> list[dict[str, Any]]:
        return list(map(json.loads, run("dead-letters", "list", "rooms", "--format", "json").out.splitlines()))

    bridge = {"mqtt_url": broker.url, "mqtt_routes": "rooms/{room}=rooms", "mqtt_client_id": "rooms"}
    with (
        deployed_views(configured(cluster_settings, gateway=bridge), tmp_path, ROOMS) as views,
        closing(GatewayProcess(views.settings, tmp_path)) as gateway,
        broker.client() as client,
    ):
        run = views.commands.run
        gateway.start()
        send(client, "rooms/hall", '[{"celsius": 20}, {"celsius": "warm"}]')
        send(client, "rooms/attic", '{"celsius": "warm", "tenant": "ada"}')
        for payload in (b"rubbish \xff", b"rubbish \xff", b"x" * (3 << 20)):
            send(client, "rooms/cellar", payload)
        until(lambda: len(list_letters()) == 5, 120)
        assert gateway.terminate() == 0
        run("run", "--until-caught-up")
        assert run("sql", "SELECT room, celsius FROM rooms", "--format", "csv").out.split()[1:] == ['"hall",20']
        assert "5 open dead letters of rooms" in run("status", code=None).out
        run("audit")

        (letter,) = (one for one in list_letters() if one["key"] == "hall")
        assert letter["headers"] == [{"name": "mqtt-topic", "value": "rooms/hall"}]
        shown = json.loads(run("dead-letters", "show", "rooms", f"0:{letter['offset']}", "--format", "json").out)
        assert bytes.fromhex(shown["payload"]) == b'[{"celsius": 20}, {"celsius": "warm"}]'
        assert "it is an MQTT message" in run("dead-letters", "redrive", "rooms", "--unchecked", "--yes", code=1).err

        run("erase", "--key", "tenant=ada", "--yes")
        assert sorted(one["key"] for one in list_letters()) == ["cellar"] * 3 + ["hall"]
        run("dead-letters", "discard", "--stage", "receive", "--reason", "tested", "--yes")
        assert "open dead letter" not in run("status", code=None).out


def test_sparkplug_births_and_data_become_readings(
    cluster_settings: Settings, gateway: GatewayProcess, publisher: paho.Client
) -> None:
    node, log = f"n{uuid.uuid4().hex[:12]}", LoggedSensors(cluster_settings)
    now_ms = time.time_ns() // 1_000_000
    rebirth_requests: list[bytes] = []
    publisher.on_message = lambda client, userdata, message: rebirth_requests.append(message.payload)
    publisher.subscribe(f"spBv1.0/g/NCMD/{node}")

    def publish(kind: str, seq: int, value: float, **metric: object) -> None:
        m = pb.Payload.Metric(alias=4, double_value=value, **metric)  # type: ignore[arg-type]
        payload = pb.Payload(timestamp=now_ms + int(value), seq=seq, metrics=[m]).SerializeToString()
        publisher.publish(f"spBv1.0/g/{kind}/{node}", payload, qos=0)

    while not log.events(f"g/{node}"):  # the gateway has not subscribed yet
        publish("NBIRTH", 0, 0.0, name="level")
    publish("NDATA", 1, 1.0)
    publish("NDATA", 3, 3.0)
    until(lambda: bool(rebirth_requests), 300)
    command = pb.Payload.FromString(rebirth_requests[0])
    assert (command.metrics[0].name, command.HasField("timestamp")) == ("Node Control/Rebirth", True)
    publish("NBIRTH", 0, 4.0, name="level")
    until(lambda: len({e["value"] for e in log.events(f"g/{node}")}) == 4, 300)
    assert list(dict.fromkeys((e["metric"], e["value"]) for e in log.events(f"g/{node}"))) == [
        ("level", 0.0), ("level", 1.0), ("level", 3.0), ("level", 4.0),
    ]  # fmt: skip
