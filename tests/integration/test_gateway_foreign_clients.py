"""Standard clients with a real gateway, MQTT broker and Kafka: grpcurl, curl, mosquitto_pub."""

import base64
import gzip
import io
import json
import shutil
import struct
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import fastavro
import httpx
import pytest

from fluvial.base.formats.avro.schema import load_schema
from fluvial.deployment.provision.deployment import provision
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_process import GatewayProcess
from support.logged_sensors import READINGS as TOPIC
from support.logged_sensors import LoggedSensors
from support.mosquitto import PROGRAM as MOSQUITTO
from support.mosquitto import Mosquitto
from support.waiting import until

pytestmark = pytest.mark.integration

SERVICE = "fluvial.v1.Ingest"
ROUTES = "plants/{site}/{sensor_id}/{metric}=iot.readings, packs/{site}=iot.readings, spBv1.0/#=iot.readings"


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mosquitto | None]:
    if MOSQUITTO is None:
        yield None
        return
    mosquitto = Mosquitto(tmp_path_factory.mktemp("mosquitto"))
    mosquitto.start()
    yield mosquitto
    mosquitto.stop()


@pytest.fixture(scope="module")
def gateway(
    cluster_settings: Settings, broker: Mosquitto | None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[GatewayProcess]:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    bridge = {"FLUVIAL_GATEWAY__MQTT_URL": broker.url, "FLUVIAL_GATEWAY__MQTT_ROUTES": ROUTES} if broker else {}
    process = GatewayProcess(s, tmp_path_factory.mktemp("gateway"), **bridge)
    process.start()
    yield process
    process.close()


@pytest.fixture(scope="module")
def key(gateway: GatewayProcess) -> str:
    return gateway.keys.add("foreign", (TOPIC,))


@pytest.fixture
def sensor(gateway: GatewayProcess) -> str:
    return f"foreign-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def log(cluster_settings: Settings, gateway: GatewayProcess) -> LoggedSensors:
    return LoggedSensors(cluster_settings)


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed")
    return path


def values(log: LoggedSensors, sensor: str) -> list[tuple[str, float]]:
    return [(e["metric"], e["value"]) for e in log.events(sensor)]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def reading(sensor: str, value: float, **more: Any) -> dict[str, Any]:
    return {"sensor_id": sensor, "metric": "t", "event_time": now_ms(), "value": value, **more}


# grpcurl, which finds the service only by reflection


@pytest.fixture
def grpcurl(gateway: GatewayProcess, key: str) -> Callable[..., Any]:
    path = program("grpcurl")

    def call(*arguments: str, data: Any = None, api_key: str | None = key, code: int = 0) -> Any:
        authorization = ["-H", f"authorization: Bearer {api_key}"] if api_key else []
        body = ["-d", json.dumps(data)] if data is not None else []
        result = subprocess.run(
            [path, "-plaintext", *authorization, *body, gateway.grpc_target, *arguments],
            capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip
        assert result.returncode == code, result.stderr
        return result.stdout if code == 0 else result.stderr

    return call


def test_grpcurl_finds_the_service_and_its_health(grpcurl: Callable[..., Any]) -> None:
    assert {SERVICE, "grpc.health.v1.Health"} <= set(grpcurl("list").split())
    described = grpcurl("describe", SERVICE)
    assert "rpc Publish ( .fluvial.v1.PublishRequest ) returns ( .fluvial.v1.PublishResponse )" in described
    assert "rpc Stream ( stream .fluvial.v1.PublishRequest )" in described
    assert "double value = 5" in grpcurl("describe", "fluvial.v1.SensorReading")
    for service in ("", SERVICE):
        assert json.loads(grpcurl("grpc.health.v1.Health/Check", data={"service": service})) == {"status": "SERVING"}


def test_grpcurl_publishes_typed_events_and_avro(
    grpcurl: Callable[..., Any], cluster_settings: Settings, sensor: str, log: LoggedSensors
) -> None:
    events = [
        {"sensor_id": sensor, "metric": "t", "event_time_ms": now_ms(), "value": 1.5},
        {"sensor_id": sensor, "metric": "", "event_time_ms": now_ms(), "value": 2.5},
    ]
    response = json.loads(
        grpcurl(f"{SERVICE}/Publish", data={"batch_id": "b", "topic": TOPIC, "readings": {"events": events}})
    )
    assert response == {
        "batch_id": "b", "accepted": 1, "rejected": [{"index": 1, "kind": "invalid", "reason": "metric: empty"}],
    }  # fmt: skip
    latest = httpx.get(f"{cluster_settings.registry.url}/subjects/{TOPIC}-value/versions/latest", timeout=60).json()
    out = io.BytesIO()
    schema = fastavro.parse_schema(load_schema("fluvial.iot.SensorReading"))
    fastavro.schemaless_writer(out, schema, {**reading(sensor, 3.5), "site": "", "unit": None, "sequence": None})
    avro = {"schema_id": latest["id"], "events": [base64.b64encode(out.getvalue()).decode()]}
    assert json.loads(grpcurl(f"{SERVICE}/Publish", data={"topic": TOPIC, "avro": avro})) == {"accepted": 1}
    assert values(log, sensor) == [("t", 1.5), ("t", 3.5)]


def test_grpcurl_streams_and_is_rejected_without_a_key(
    grpcurl: Callable[..., Any], sensor: str, log: LoggedSensors
) -> None:
    error = grpcurl(f"{SERVICE}/Publish", data={"topic": TOPIC}, api_key=None, code=64 + 16)
    assert "Code: Unauthenticated" in error
    assert "Code: PermissionDenied" in grpcurl(
        f"{SERVICE}/Publish", data={"topic": "social.posts", "posts": {}}, code=64 + 7
    )
    event = {"sensor_id": sensor, "metric": "t", "event_time_ms": now_ms(), "value": 1.0}
    response = grpcurl(f"{SERVICE}/Stream", data={"batch_id": "s", "topic": TOPIC, "readings": {"events": [event]}})
    assert json.loads(response) == {"batch_id": "s", "accepted": 1}
    assert values(log, sensor) == [("t", 1.0)]


# curl


@pytest.fixture
def curl(gateway: GatewayProcess, key: str, tmp_path: Path) -> Callable[..., tuple[int, dict[str, str], Any]]:
    path = program("curl")

    def post(
        body: bytes, content_type: str, *headers: str, topic: str = TOPIC, api_key: str | None = key
    ) -> tuple[int, dict[str, str], Any]:
        (tmp_path / "body").write_bytes(body)
        header_lines = [f"Content-Type: {content_type}", *headers]
        if api_key:
            header_lines.append(f"Authorization: Bearer {api_key}")
        result = subprocess.run(
            [path, "-sS", "--max-time", "30", "-D", str(tmp_path / "head"), "--data-binary", f"@{tmp_path / 'body'}",
             *(part for n in header_lines for part in ("-H", n)), f"{gateway.http_url}/v1/topics/{topic}/events"],
            capture_output=True, timeout=300, check=True,
        )  # fmt: skip
        first, *lines = (tmp_path / "head").read_text().strip().split("\n\n")[-1].splitlines()
        response_headers = {k.lower(): v.strip() for k, _, v in (line.partition(":") for line in lines)}
        return int(first.split()[1]), response_headers, json.loads(result.stdout)

    return post


def test_curl_sends_every_format(
    curl: Callable[..., tuple[int, dict[str, str], Any]], sensor: str, log: LoggedSensors
) -> None:
    lines = "\n".join(json.dumps(reading(sensor, float(i))) for i in range(3)).encode()
    assert curl(lines, "application/x-ndjson")[2]["accepted"] == 3
    assert curl(gzip.compress(lines), "application/x-ndjson", "Content-Encoding: gzip")[2]["accepted"] == 3
    cloud_events = [{"specversion": "1.0", "id": "1", "source": "/p7", "type": "r", "data": reading(sensor, 3.0)}]
    assert curl(json.dumps(cloud_events).encode(), "application/cloudevents-batch+json")[2]["accepted"] == 1
    senml = [{"bn": f"{sensor}:", "n": "temp", "u": "Cel", "v": 4.0}, {"n": "hum", "u": "%RH", "v": 5.0, "t": -1}]
    assert curl(json.dumps(senml).encode(), "application/senml+json")[2] == {"accepted": 2, "rejected": []}
    repeated = [("t", 0.0), ("t", 1.0), ("t", 2.0)]
    assert values(log, sensor) == [*repeated, *repeated, ("t", 3.0), ("temp", 4.0), ("hum", 5.0)]


def test_repeated_curl_request_is_processed_once(
    curl: Callable[..., tuple[int, dict[str, str], Any]], sensor: str, log: LoggedSensors
) -> None:
    body, name = json.dumps(reading(sensor, 1.0)).encode(), f"Idempotency-Key: {uuid.uuid4()}"
    first, second = (curl(body, "application/json", name) for _ in range(2))
    assert [a[0] for a in (first, second)] == [200, 200]
    assert "idempotent-replayed" not in first[1]
    assert second[1]["idempotent-replayed"] == "true"
    assert values(log, sensor) == [("t", 1.0)]


def test_curl_gets_errors_as_problem_details(curl: Callable[..., tuple[int, dict[str, str], Any]]) -> None:
    responses = [
        curl(b"{", "application/json"),
        curl(b"{}", "application/json", api_key=None),
        curl(b"{}", "application/json", topic="social.posts"),
        curl(b"{}", "application/json"),
        curl(b" " * (9 << 20), "application/json"),
        curl(b"rubbish", "application/json", "Content-Encoding: zstd"),
    ]
    assert [f[0] for f in responses] == [400, 401, 403, 422, 413, 400]
    for status, headers, problem in responses:
        assert headers["content-type"] == "application/problem+json"
        assert (problem["status"], problem["type"].startswith("urn:fluvial:problem:")) == (status, True)


# mosquitto_pub


@pytest.fixture
def mosquitto_pub(broker: Mosquitto | None, gateway: GatewayProcess, tmp_path: Path) -> Callable[..., None]:
    path = program("mosquitto_pub")
    if broker is None:
        pytest.skip("mosquitto is not installed")

    def publish(topic: str, payload: bytes, qos: int = 1) -> None:
        (tmp_path / "payload").write_bytes(payload)
        subprocess.run(
            [path, "-h", "127.0.0.1", "-p", str(broker.port), "-V", "mqttv5", "-q", str(qos), "-t", topic,
             "-f", str(tmp_path / "payload")],
            timeout=30, check=True,
        )  # fmt: skip

    return publish


def wait_for_values(log: LoggedSensors, sensor: str, n: int) -> list[tuple[str, float]]:
    until(lambda: len(values(log, sensor)) >= n, 300)
    return values(log, sensor)


def test_mosquitto_pub_sends_json_and_senml(
    mosquitto_pub: Callable[..., None], gateway: GatewayProcess, sensor: str, log: LoggedSensors
) -> None:
    mosquitto_pub(f"plants/p7/{sensor}/t", b"1.5")
    mosquitto_pub(f"plants/p7/{sensor}/t", json.dumps({"value": 2.5, "event_time": now_ms(), "sequence": 1}).encode())
    mosquitto_pub(f"plants/p7/{sensor}/t", b'{"value": "warm"}')
    mosquitto_pub("packs/p8", json.dumps([{"n": f"{sensor}:hum", "v": 3.5}]).encode())
    assert wait_for_values(log, sensor, 3) == [("t", 1.5), ("t", 2.5), ("hum", 3.5)]
    assert [e["site"] for e in log.events(sensor)] == ["p7", "p7", "p8"]

    def metrics_text() -> str:
        return httpx.get(f"{gateway.http_url}/metrics", timeout=60).text

    # A message is counted after its invalid events have been written to disk.
    until(lambda: 'fluvial_gateway_mqtt_messages_total{outcome="rejected"} 1.0' in metrics_text(), 120)
    assert "fluvial_gateway_mqtt_connected 1.0" in metrics_text()


def test_mosquitto_pub_sends_sparkplug_encoded_by_hand(
    mosquitto_pub: Callable[..., None], gateway: GatewayProcess, log: LoggedSensors
) -> None:
    node = f"n{uuid.uuid4().hex[:12]}"

    def publish(kind: str, seq: int, *metrics: bytes) -> None:
        mosquitto_pub(f"spBv1.0/g/{kind}/{node}", sparkplug(seq, *metrics), qos=0)

    while not values(log, f"g/{node}"):  # the gateway has not subscribed yet
        publish("NBIRTH", 0, metric(1, "level", 10, 1.0))
    publish("NDATA", 1, metric(1, None, None, 2.0))
    publish("NDATA", 5, metric(1, None, None, 3.0))
    publish("NBIRTH", 0, metric(1, "level", 10, 4.0))
    until(lambda: ("level", 4.0) in values(log, f"g/{node}"), 300)
    assert list(dict.fromkeys(values(log, f"g/{node}"))) == [("level", float(i)) for i in range(1, 5)]
    assert "fluvial_gateway_sparkplug_gaps_total 3.0" in httpx.get(f"{gateway.http_url}/metrics", timeout=60).text


def varint(n: int) -> bytes:
    out = b""
    while n > 127:
        out, n = out + bytes([n & 127 | 128]), n >> 7
    return out + bytes([n])


def metric(alias: int, name: str | None, datatype: int | None, value: float) -> bytes:
    """Encode a metric with the field numbers of the protocol's sparkplug_b.proto."""
    label = b"" if name is None else b"\x0a" + varint(len(name)) + name.encode()
    dtype = b"" if datatype is None else b"\x20" + varint(datatype)
    body = label + b"\x10" + varint(alias) + b"\x18" + varint(now_ms()) + dtype + b"\x69" + struct.pack("<d", value)
    return b"\x12" + varint(len(body)) + body


def sparkplug(seq: int, *metrics: bytes) -> bytes:
    return b"\x08" + varint(now_ms()) + b"".join(metrics) + b"\x18" + varint(seq)
