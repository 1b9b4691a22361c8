"""paho's MQTT client with a buffered socket, with which the gateway's MQTT bridge receives messages faster.

paho makes three system calls per message and one per acknowledgement. Here, complete PUBLISH packets (section 3.3 of MQTT)
are parsed many at a time. paho handles everything else, and incomplete packets.
tests/contract/test_paho_internals.py verifies the private parts of paho that this needs.
"""

import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import paho.mqtt.client as paho

READ_BYTES = 1 << 18
PUBLISH, HIGHEST_QOS = 0x30, 1


@dataclass(frozen=True, slots=True)
class PublishPacket:
    """A received message; ``topic`` is None if it is not UTF-8.

    ``mid`` is its packet identifier, and ``repeated`` its DUP flag. A ``retained`` message was published before the subscription.
    """

    topic: str | None
    payload: bytes
    mid: int
    qos: int
    repeated: bool
    retained: bool = False


class BufferedSocket:
    """A socket that reads ahead. With ``pending``, paho's loop finds buffered data without a system call."""

    def __init__(self, sock: Any, protocol: int = paho.MQTTv5) -> None:
        self._sock = sock
        self._protocol = protocol
        self._read = b""
        self._at = 0

    def recv(self, size: int) -> bytes:
        """Return up to ``size`` bytes from the buffer, or from the socket if the buffer is empty.

        Raises:
            BlockingIOError: no data is available.
        """
        if self._at == len(self._read):
            self._read, self._at = self._sock.recv(READ_BYTES), 0
        found = self._read[self._at : self._at + size]
        self._at += len(found)
        return found

    def pending(self) -> int:
        """Return how many bytes can be read without waiting."""
        more = self._sock.pending() if hasattr(self._sock, "pending") else 0
        return len(self._read) - self._at + int(more)

    def publishes(self) -> list[PublishPacket]:
        """Return the next complete PUBLISH packets; none if the next packet is incomplete or of another type."""
        if self._at == len(self._read):
            self._read, self._at = self._sock.recv(READ_BYTES), 0
        found, self._at = parse_publishes(self._read, self._at, self._protocol)
        return found

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)


def parse_publishes(data: bytes, at: int, protocol: int = paho.MQTTv5) -> tuple[list[PublishPacket], int]:
    """Return the complete PUBLISH packets of QoS 0 and 1 from position ``at``, and the position after them.

    Only packets of MQTT 5 have properties.
    """
    found: list[PublishPacket] = []
    try:
        while at < len(data) and data[at] & 0xF0 == PUBLISH and (qos := data[at] >> 1 & 3) <= HIGHEST_QOS:
            size, body = _number(data, at + 1)
            end = body + size
            topic_end = body + 2 + (data[body] << 8 | data[body + 1])
            head_end = topic_end + 2 * qos
            properties, payload = _number(data, head_end) if protocol == paho.MQTTv5 else (0, head_end)
            # ``payload`` is where the properties begin, and ``properties`` is their size.
            if max(payload + properties, topic_end) > end or end > len(data):
                break
            mid = data[topic_end] << 8 | data[topic_end + 1] if qos else 0
            name = data[body + 2 : topic_end]
            content = data[payload + properties : end]
            found.append(PublishPacket(_text(name), content, mid, qos, bool(data[at] & 8), bool(data[at] & 1)))
            at = end
    except IndexError:
        pass  # the last packet is incomplete
    return found, at


class BufferedClient(paho.Client):
    """paho's client with one callback for all messages that are available. TLS is below the buffer.

    ``read_error`` is the error that has ended the last connection, if any. paho itself only reports "Unspecified error". Members
    that are not defined here, such as ``_sock`` and ``_packet_queue``, are paho's.
    """

    read_error: OSError | None = None
    on_publishes: Callable[[Sequence[PublishPacket]], None] = staticmethod(lambda messages: None)
    on_end: Callable[[], None] = staticmethod(lambda: None)

    def ack_all(self, mids: Sequence[int]) -> None:
        """Acknowledge messages of QoS 1, in one write."""
        if mids:
            packets = b"".join(b"\x40\x02" + mid.to_bytes(2, "big") for mid in mids)
            self._packet_queue(paho.PUBACK, packets, mids[-1], 1)

    def end(self) -> None:
        """Wait for the thread to end, and close all sockets, including those that paho leaves to garbage collection."""
        self.loop_stop()
        self._reset_sockets()

    def loop_read(self, max_packets: int = 1) -> Any:
        """Read the available packets."""
        sock: Any = self._sock
        if sock is not None and not self._in_packet["command"]:
            found = []
            try:
                found = sock.publishes()
            except BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError:
                pass
            except OSError as error:  # paho's own read fails too, and it closes the connection
                self.read_error = error
            if found:
                with self._msgtime_mutex:
                    self._last_bytes_received = time.monotonic()
                self.on_publishes(found)
                return paho.MQTT_ERR_SUCCESS
        return super().loop_read(max_packets)

    def _thread_main(self) -> None:
        """Run the loop, and call `on_end` when it has ended for any reason: no more messages are received."""
        try:
            super()._thread_main()
        finally:
            self.on_end()

    def _create_socket(self) -> Any:
        self.read_error = None
        return BufferedSocket(super()._create_socket(), self._protocol)


def _number(data: bytes, at: int) -> tuple[int, int]:
    """Return a variable byte integer (1.5.5) and its end. Raises IndexError if it is incomplete or invalid."""
    value = shift = 0
    while True:
        byte = data[at]
        value |= (byte & 0x7F) << shift
        at += 1
        if byte < 0x80:
            return value, at
        shift += 7
        if shift > 21:
            raise IndexError


def _text(name: bytes) -> str | None:
    try:
        return name.decode()
    except UnicodeDecodeError:
        return None
