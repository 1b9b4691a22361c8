"""The gateway with a real Kafka: acknowledged events are in Kafka, even if the gateway is killed."""

import json
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import httpx
import pytest

from fluvial.client import Client, sender
from fluvial.deployment.provision.deployment import provision
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from support.gateway_process import GatewayProcess
from support.logged_sensors import READINGS as TOPIC
from support.logged_sensors import LoggedSensors

pytestmark = pytest.mark.integration

EVENTS = f"/v1/topics/{TOPIC}/events"


@pytest.fixture(scope="module")
def gateway(cluster_settings: Settings, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayProcess]:
    s = cluster_settings
    provision(s.kafka, s.registry, s.cassandra, s.worker.group, load_catalog(s))
    process = GatewayProcess(cluster_settings, tmp_path_factory.mktemp("gateway"))
    process.start()
    yield process
    process.close()


@pytest.fixture(scope="module")
def key(gateway: GatewayProcess) -> str:
    return gateway.keys.add("tests", (TOPIC,))


class Sensor:
    """The sensor of one test, and its events in Kafka."""

    def __init__(self, settings: Settings) -> None:
        self.id = f"gateway-{uuid.uuid4().hex[:12]}"
        self._log = LoggedSensors(settings)

    def sequences(self) -> list[int]:
        """Return the sequence numbers of its events in Kafka, in log order."""
        return [e["sequence"] for e in self._log.events(self.id)]


@pytest.fixture
def sensor(cluster_settings: Settings, gateway: GatewayProcess) -> Sensor:
    return Sensor(cluster_settings)


def reading(sensor: str, number: int) -> dict[str, object]:
    now_ms = time.time_ns() // 1_000_000
    return {"sensor_id": sensor, "metric": "t", "event_time": now_ms, "value": float(number), "sequence": number}


def test_events_sent_over_http_and_grpc_are_in_kafka(gateway: GatewayProcess, key: str, sensor: Sensor) -> None:
    headers = {"Authorization": f"Bearer {key}"}
    lines = "\n".join(json.dumps(reading(sensor.id, i)) for i in range(3))
    headers["Content-Type"] = "application/x-ndjson"
    response = httpx.post(f"{gateway.http_url}{EVENTS}", content=lines, headers=headers, timeout=60)
    assert response.json() == {"accepted": 3, "rejected": []}
    event = pb.SensorReading(
        sensor_id=sensor.id, metric="t", event_time_ms=time.time_ns() // 1_000_000, value=3.0, sequence=3
    )
    request = pb.PublishRequest(batch_id="x", topic=TOPIC, readings=pb.SensorReadings(events=[event]))
    with grpc.insecure_channel(gateway.grpc_target) as channel:
        stub = ingest_pb2_grpc.IngestStub(channel)
        assert stub.Publish(request, metadata=[("authorization", f"Bearer {key}")]).accepted == 1
        with pytest.raises(grpc.RpcError) as e:
            stub.Publish(request)
    assert e.value.code() == grpc.StatusCode.UNAUTHENTICATED
    assert sensor.sequences() == [0, 1, 2, 3]
    assert 'outcome="accepted",topic="iot.readings"' in httpx.get(f"{gateway.http_url}/metrics", timeout=60).text
    log = (gateway.folder / "gateway.log").read_text()
    assert key not in log
    assert sensor.id not in log


def test_acknowledged_events_are_in_kafka_after_the_gateway_is_killed(
    gateway: GatewayProcess, key: str, sensor: Sensor
) -> None:
    """Compare the acknowledgements of plain requests, without `Client`, with the events in Kafka."""
    acknowledged: list[int] = []
    stop = threading.Event()

    def send_batches(worker: int) -> None:
        number = worker * 1_000_000
        with httpx.Client(headers={"Authorization": f"Bearer {key}"}, timeout=20) as http:
            while not stop.is_set():
                batch = [reading(sensor.id, number + i) for i in range(50)]
                number += 50
                try:
                    response = http.post(f"{gateway.http_url}{EVENTS}", json=batch)
                except httpx.HTTPError:
                    stop.wait(0.3)  # the gateway is starting, which needs the CPU
                    continue
                if response.status_code == 200:
                    assert response.json()["accepted"] == 50
                    acknowledged.extend(int(e["sequence"]) for e in batch)  # type: ignore[call-overload]

    def wait_for_acknowledgements(n: int) -> None:
        deadline = time.monotonic() + 300
        while len(acknowledged) < n:
            assert time.monotonic() < deadline
            time.sleep(0.01)

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(send_batches, i) for i in range(2)]
        try:
            wait_for_acknowledgements(500)
            gateway.kill()
            gateway.start()
            wait_for_acknowledgements(len(acknowledged) + 500)
            assert gateway.terminate() == 0
            gateway.start()
            wait_for_acknowledgements(len(acknowledged) + 500)
        finally:
            stop.set()
        for future in futures:
            future.result()
    stored = sensor.sequences()
    assert set(acknowledged) <= set(stored)
    assert len(stored) == len(set(stored))  # nothing was sent twice


@pytest.mark.extended
def test_client_delivers_everything_in_order_despite_a_killed_gateway(
    gateway: GatewayProcess, key: str, sensor: Sensor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setattr(sender, "MAX_DELAY_SECONDS", 0.5)
    with Client(
        gateway.http_url, key=key, topic=TOPIC, buffer=tmp_path / "buffer.db", batch_events=100, batch_seconds=0.0
    ) as client:
        for n in range(4_000):
            event = reading(sensor.id, n)
            del event["sequence"]
            client.send(event)
            if n == 1_500:
                while client.acknowledged < 500:
                    time.sleep(0.005)
                gateway.kill()
                gateway.start()
        assert client.flush(60)
        assert client.rejected() == []
    stored = sensor.sequences()
    assert set(stored) == set(range(stored[0], stored[0] + 4_000))
    unique = list(dict.fromkeys(stored))
    assert unique == sorted(unique)
