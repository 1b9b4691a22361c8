"""Internals of paho-mqtt that the MQTT bridge relies on: an upgrade that changes one fails here."""

import socket
from collections.abc import Iterator
from unittest.mock import Mock

import paho.mqtt.client as paho
import pytest
from paho.mqtt.enums import CallbackAPIVersion

from fluvial.producers.gateway.mqtt_client import BufferedClient, BufferedSocket, PublishPacket

CONNACK = b"\x20\x02\x00\x00"
PUBLISH = b"\x32\x06\x00\x01t\x00\x07x"
MESSAGE = PublishPacket("t", b"x", mid=7, qos=1, repeated=False)
WAIT_SECONDS = 60


@pytest.fixture
def client() -> Iterator[BufferedClient]:
    client = BufferedClient(CallbackAPIVersion.VERSION2, "bridge", protocol=paho.MQTTv311, manual_ack=True)
    client.on_publishes = Mock()
    client.on_message = Mock()
    client.on_end = Mock()
    yield client
    client.end()


@pytest.fixture
def broker(client: BufferedClient) -> Iterator[socket.socket]:
    """The other end of the client's connection, after the handshake."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client.connect(*listener.getsockname())
        connection, _ = listener.accept()
    with connection:
        connection.settimeout(WAIT_SECONDS)
        assert connection.recv(1024)[0] == paho.CONNECT
        connection.sendall(CONNACK)
        client.loop(WAIT_SECONDS)
        assert client.is_connected()
        yield connection


def test_loop_reads_through_the_buffered_socket(client, broker) -> None:
    assert isinstance(client.socket(), BufferedSocket)
    broker.sendall(PUBLISH * 2)
    client.loop(WAIT_SECONDS)
    client.on_publishes.assert_called_once_with([MESSAGE, MESSAGE])


def test_paho_finishes_a_packet_that_it_has_begun_and_finds_the_buffered_rest(client, broker) -> None:
    broker.sendall(PUBLISH[:3])
    client.loop(WAIT_SECONDS)
    assert client._in_packet["command"]
    broker.sendall(PUBLISH[3:] + PUBLISH)
    client.loop(WAIT_SECONDS)
    client.loop(0)
    client.on_message.assert_called_once()
    client.on_publishes.assert_called_once_with([MESSAGE])


def test_queued_acknowledgements_are_sent_unchanged(client, broker) -> None:
    client.ack_all([7, 256])
    assert broker.recv(1024) == b"\x40\x02\x00\x07\x40\x02\x01\x00"


def test_received_messages_keep_the_connection_alive(client, broker) -> None:
    connected_at = client._last_bytes_received
    client._last_bytes_received = 0.0
    broker.sendall(PUBLISH)
    client.loop(WAIT_SECONDS)
    assert client._last_bytes_received >= connected_at > 0
    assert not client._ping_t


def test_ended_client_reports_the_end_of_its_thread_and_closes_its_sockets(client) -> None:
    client.loop_start()
    pair = client._sockpairR, client._sockpairW
    client.end()
    client.on_end.assert_called_once_with()
    assert [end.fileno() for end in pair] == [-1, -1]
