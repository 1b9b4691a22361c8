"""Parsing many MQTT packets at once: the same result as paho's, for any fragmentation."""

import socket

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.producers.gateway.mqtt_client import BufferedSocket, PublishPacket, parse_publishes

PINGRESP = b"\xd0\x00"
MESSAGES = st.builds(
    PublishPacket, st.text(st.characters(exclude_categories=["Cs"]), max_size=20), st.binary(max_size=300),
    st.integers(1, 65_535), st.integers(0, 1), st.booleans(),
)  # fmt: skip


def number(n: int) -> bytes:
    out = bytearray()
    while True:
        n, byte = divmod(n, 128)
        out.append(byte | (0x80 if n else 0))
        if not n:
            return bytes(out)


def packet(m: PublishPacket, properties: bytes = b"") -> bytes:
    topic = (m.topic or "").encode()
    body = len(topic).to_bytes(2, "big") + topic + (m.mid.to_bytes(2, "big") if m.qos else b"")
    body += number(len(properties)) + properties + m.payload
    return bytes([0x30 | m.qos << 1 | (8 if m.repeated else 0)]) + number(len(body)) + body


def seen(messages: list[PublishPacket]) -> list[PublishPacket]:
    return [PublishPacket(m.topic, m.payload, m.mid if m.qos else 0, m.qos, m.repeated) for m in messages]


@given(st.lists(st.tuples(MESSAGES, st.binary(max_size=200)), max_size=6), st.data())
def test_complete_packets_are_parsed_and_the_rest_is_left(
    sent: list[tuple[PublishPacket, bytes]], data: st.DataObject
) -> None:
    packets = [packet(*s) for s in sent]
    stream = b"".join(packets)
    cut = data.draw(st.integers(0, len(stream)))
    found, at = parse_publishes(stream[:cut], 0)
    whole = len(found)
    assert at == sum(map(len, packets[:whole])) <= cut
    assert whole == len(packets) or cut < sum(map(len, packets[: whole + 1]))
    assert found == seen([m for m, _ in sent[:whole]])
    after, end = parse_publishes(stream, at)
    assert found + after == seen([m for m, _ in sent])
    assert end == len(stream)


@given(st.binary(max_size=60))
def test_any_bytes_are_handled(data: bytes) -> None:
    found, at = parse_publishes(data, 0)
    assert 0 <= at <= len(data)
    assert bool(found) == (at > 0)


@pytest.mark.parametrize(
    "other",
    [
        PINGRESP,
        b"\x34\x07\x00\x01a\x00\x01\x00x",  # QoS 2 is left to paho
        b"\x32\xff\xff\xff\xff\xff",  # a length that never ends
        b"\x32\x04\x00\x09ab",  # a topic longer than its packet
        b"\x30\x05\x00\x01a\x7fx" + b"\x00" * 200,  # properties longer than their packet
    ],
)
def test_incomplete_and_other_packets_are_left_in_the_buffer(other: bytes) -> None:
    first = PublishPacket("a/b", b"1", 7, 1, repeated=False)
    found, at = parse_publishes(packet(first) + other, 0)
    assert found == [first]
    assert at == len(packet(first))


def test_topic_that_is_not_utf8_is_none() -> None:
    found, _ = parse_publishes(b"\x32\x06\x00\x01\xff\x00\x05\x00", 0)
    assert found == [PublishPacket(None, b"", 5, 1, repeated=False)]


def test_buffered_socket_returns_every_byte_once() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        buffered = BufferedSocket(ours)
        first = PublishPacket("t", b"x", 1, 1, repeated=False)
        theirs.sendall(packet(first) + PINGRESP + packet(first)[:4])
        assert buffered.publishes() == [first]
        assert buffered.pending() == 6
        assert buffered.publishes() == []
        assert buffered.recv(1) + buffered.recv(100) == PINGRESP + packet(first)[:4]
        assert buffered.pending() == 0
        with pytest.raises(BlockingIOError):
            buffered.recv(1)
        assert buffered.fileno() == ours.fileno()
