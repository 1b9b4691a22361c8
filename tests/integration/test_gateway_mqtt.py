"""The gateway's MQTT bridge with a real broker and Kafka: no message that the broker accepted is lost."""

import json
import time
import uuid
from collections.abc import Iterator

import paho.mqtt.client as paho
import pytest

from fluvial.deployment.provision.deployment import provision
from fluvial.schemas import sparkplug_pb2 as pb
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_process import GatewayProcess
from support.logged_sensors import LoggedSensors
from support.mosquitto import Mosquitto
from support.waiting import until

pytestmark = pytest.mark.integration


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
    send(publisher, f"plants/p7/{sensor}/temp", b"rubbish \xff")
    gateway.start()
    for i in range(400, 600):
        send(publisher, f"plants/p7/{sensor}/temp", reading(i))
    until(lambda: {e["sequence"] for e in log.events(sensor)} == set(range(600)), 300)
    events = log.events(sensor)
    assert {(e["site"], e["metric"]) for e in events} == {("p7", "temp")}
    unique = list(dict.fromkeys(e["sequence"] for e in events))
    assert unique == list(range(600))
    rejected_file = gateway.folder / "mqtt.rejected.ndjson"
    # The file is written after Kafka has acknowledged the valid events.
    until(lambda: rejected_file.exists() and rejected_file.read_text().endswith("\n"), 120)
    (rejected,) = rejected_file.read_text().splitlines()
    assert json.loads(rejected)["reason"] == "not JSON"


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
