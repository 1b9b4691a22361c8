"""Many devices in one process. They write prepared bytes to sockets, because a client library costs more than the gateway."""

import asyncio
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

CONNECTING_AT_ONCE = 200
STEP_SECONDS = 0.001
DRAIN_SECONDS = 60
_CONTENT_LENGTH = re.compile(rb"content-length: (\d+)")
_MQTT_CONNACK, _MQTT_PUBACK = 0x20, 0x40


@dataclass
class Answers:
    """What all devices have sent, and what they have got: HTTP statuses, or 200 for an acknowledgement of MQTT."""

    sent: int = 0
    statuses: Counter[int] = field(default_factory=Counter)
    seconds: list[float] = field(default_factory=list)

    async def wait(self) -> None:
        """Return when everything is answered."""
        async with asyncio.timeout(DRAIN_SECONDS):
            while len(self.seconds) < self.sent:  # noqa: ASYNC110 – an event would cost time for each answer
                await asyncio.sleep(STEP_SECONDS)


class Device(asyncio.Protocol):
    """One connection. ``on_answer`` is called after each answer."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.answers = Answers()
        self.on_answer: Callable[[Device], None] = lambda device: None
        self._received = b""
        self._sent_at: list[float] = []

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport

    def send(self, message: bytes) -> None:
        """Send one request or message."""
        self.answers.sent += 1
        self._sent_at.append(time.perf_counter())
        self.transport.write(message)

    def _count(self, status: int) -> None:
        self.answers.statuses[status] += 1
        self.answers.seconds.append(time.perf_counter() - self._sent_at.pop(0))
        self.on_answer(self)


class HttpDevice(Device):
    """A client of HTTP/1.1 that keeps its connection."""

    def data_received(self, data: bytes) -> None:
        self._received += data
        while (head_end := self._received.find(b"\r\n\r\n")) >= 0:
            end = head_end + 4 + int(_CONTENT_LENGTH.search(self._received, 0, head_end)[1])
            if len(self._received) < end:
                return
            status, self._received = int(self._received[9:12]), self._received[end:]
            self._count(status)


class MqttDevice(Device):
    """A client of MQTT 3.1.1 that only publishes."""

    def connection_made(self, transport: asyncio.Transport) -> None:
        super().connection_made(transport)
        clean_session_without_pings = b"\x02\x00\x00"
        body = _prefix_length(b"MQTT") + b"\x04" + clean_session_without_pings + _prefix_length(b"d%d" % self.number)
        transport.write(bytes([0x10, len(body)]) + body)

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) >= 4:
            packet, self._received = self._received[:4], self._received[4:]
            assert packet[0] == _MQTT_PUBACK or (packet[0], packet[3]) == (_MQTT_CONNACK, 0), packet
            if packet[0] == _MQTT_PUBACK:
                self._count(200)


def format_request(path: str, key: str, body: bytes | None = None, content_type: str = "application/json") -> bytes:
    """Return a POST, or a GET if there is no body."""
    head = f"{'GET' if body is None else 'POST'} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {key}\r\n"
    if body is not None:
        head += f"content-type: {content_type}\r\ncontent-length: {len(body)}\r\n"
    return f"{head}\r\n".encode() + (body or b"")


def format_publish(topic: str, payload: bytes, number: int) -> bytes:
    """Return a message of QoS 1 that has 128 to 16,383 bytes."""
    body = _prefix_length(topic.encode()) + (number % 65_535 + 1).to_bytes(2, "big") + payload
    assert 128 <= len(body) < 128 * 128
    return bytes([0x32, len(body) % 128 | 0x80, len(body) // 128]) + body


@asynccontextmanager
async def connect_devices(kind: type[Device], port: int, count: int) -> AsyncIterator[list[Device]]:
    """Yield devices that are connected to a port on loopback."""
    loop = asyncio.get_running_loop()
    devices = [kind(number) for number in range(count)]
    for first in range(0, count, CONNECTING_AT_ONCE):
        group = devices[first : first + CONNECTING_AT_ONCE]
        await asyncio.gather(*(loop.create_connection(lambda one=one: one, "127.0.0.1", port) for one in group))
    try:
        yield devices
    finally:
        for device in devices:
            device.transport.abort()


async def send_back_to_back(devices: Sequence[Device], total: int, format_message: Callable[[int], bytes]) -> Answers:
    """Let each device send again as soon as it has its answer."""
    answers = Answers()
    done = asyncio.Event()

    def send_next(device: Device) -> None:
        if answers.sent < total:
            device.send(format_message(answers.sent))
        elif len(answers.seconds) == total:
            done.set()

    for device in devices:
        device.answers, device.on_answer = answers, send_next
        send_next(device)
    await done.wait()
    return answers


async def send_at_rate(
    devices: Sequence[Device], total: int, per_second: float, format_message: Callable[[int], bytes]
) -> Answers:
    """Let the devices take turns at even intervals, whether they have their answers or not."""
    answers = Answers()
    for device in devices:
        device.answers, device.on_answer = answers, lambda device: None
    start = time.perf_counter()
    while answers.sent < total:
        due = min(total, int((time.perf_counter() - start) * per_second) + 1)
        for number in range(answers.sent, due):
            devices[number % len(devices)].send(format_message(number))
        await asyncio.sleep(max(STEP_SECONDS, 0.25 / per_second))
    await answers.wait()
    return answers


def _prefix_length(text: bytes) -> bytes:
    return len(text).to_bytes(2, "big") + text
