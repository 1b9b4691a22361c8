"""Throughput of the MQTT bridge from a real mosquitto to Kafka; messages are acknowledged when they are in Kafka.

The bridge's process has one core; mosquitto, Kafka and the publisher use the others. One reading per message, QoS 1.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic
from gateway import PARTITIONS, _cpu_seconds, _peak_mb
from imports import Measured

from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import Settings

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.mosquitto import Mosquitto
from support.transport import ends

MESSAGES = 300_000
WARM_UP_MESSAGES = 20_000
SENSORS = 500
# Maximum number of published messages that are not in Kafka yet: keeps the bridge busy without filling the broker.
MAX_PENDING = 20_000
HERE = Path(__file__).resolve().parent


def measure_mqtt(settings: Settings) -> Measured:
    """Publish at the rate of the bridge."""
    topic = f"bench-mqtt-{uuid.uuid4().hex[:8]}"
    admin = AdminClient(librdkafka_config(settings.kafka))
    admin.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result()
    try:
        with tempfile.TemporaryDirectory() as folder, _mosquitto(Path(folder)) as broker:
            return _measured(settings, topic, broker)
    finally:
        admin.delete_topics([topic])[topic].result()


@contextmanager
def _mosquitto(folder: Path) -> Iterator[Mosquitto]:
    broker = Mosquitto(folder, saved_after=10_000_000)
    broker.start()
    try:
        yield broker
    finally:
        broker.stop()


def _measured(settings: Settings, topic: str, broker: Mosquitto) -> Measured:
    cores = sorted(os.sched_getaffinity(0))
    script = [
        sys.executable,
        str(HERE / "measured_mqtt.py"),
        settings.model_dump_json(),
        topic,
        broker.url,
        str(cores[0]),
    ]
    bridge = subprocess.Popen(script, stdout=subprocess.PIPE)
    assert bridge.stdout is not None
    try:
        with bridge.stdout as output:
            assert output.readline() == b"ready\n", "the bridge exited"
            os.sched_setaffinity(0, {cores[-1]})
            with socket.create_connection(("127.0.0.1", broker.port)) as connection:
                _connect(connection)
                _publish_and_wait(connection, settings, topic, 0, WARM_UP_MESSAGES)
                cpu, started = _cpu_seconds(bridge.pid), time.perf_counter()
                _publish_and_wait(connection, settings, topic, WARM_UP_MESSAGES, WARM_UP_MESSAGES + MESSAGES)
                seconds, cpu_seconds = time.perf_counter() - started, _cpu_seconds(bridge.pid) - cpu
        peak = _peak_mb(bridge.pid)
    finally:
        os.sched_setaffinity(0, set(cores))
        bridge.kill()
        bridge.wait(30)
    return Measured("gateway-mqtt", MESSAGES, seconds, cpu_seconds, peak, "one reading per message, QoS 1")


def _publish_and_wait(connection: socket.socket, settings: Settings, topic: str, first: int, end: int) -> None:
    """Publish messages and return when all of them are in Kafka."""
    now_ms, sent = time.time_ns() // 1_000_000, first
    while (logged := sum(ends(settings.kafka, topic, PARTITIONS))) < end:
        while sent < min(end, logged + MAX_PENDING):
            connection.sendall(b"".join(_publish(n, now_ms) for n in range(sent, min(end, sent + 500))))
            sent = min(end, sent + 500)
        time.sleep(0.02)


def _connect(connection: socket.socket) -> None:
    """Connect with MQTT 3.1.1, and discard acknowledgements."""
    body = b"\x00\x04MQTT\x04\x02\x00\x00\x00\x07bencher"
    connection.sendall(bytes([0x10, len(body)]) + body)
    assert connection.recv(4)[3] == 0

    def drop() -> None:
        while True:
            try:
                if not connection.recv(1 << 16):
                    return
            except OSError:
                return

    threading.Thread(target=drop, daemon=True).start()


def _publish(n: int, now_ms: int) -> bytes:
    name = f"plants/bench/sensor-{n % SENSORS:04}/temperature".encode()
    payload = json.dumps({"event_time": now_ms - n % 1_000, "value": n / 7, "sequence": n}).encode()
    body = len(name).to_bytes(2, "big") + name + (n % 65_535 + 1).to_bytes(2, "big") + payload
    size = bytes([len(body)]) if len(body) < 128 else bytes([len(body) % 128 | 0x80, len(body) // 128])
    return b"\x32" + size + body
