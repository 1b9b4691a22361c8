"""The proxy of the fault tests: it forwards, cuts, delays and resets connections."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from support.proxy import Proxy


@pytest.fixture
def echo() -> Iterator[tuple[str, int]]:
    """An echo server."""
    listener = socket.create_server(("127.0.0.1", 0))

    def answer(connection: socket.socket) -> None:
        with connection:
            try:
                while data := connection.recv(65536):
                    connection.sendall(data)
            except OSError:
                return

    def serve() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            thread = threading.Thread(target=answer, args=(connection,), daemon=True)
            thread.start()

    threading.Thread(target=serve, daemon=True).start()
    yield listener.getsockname()
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()


@pytest.fixture
def proxy(echo: tuple[str, int]) -> Iterator[Proxy]:
    with Proxy(echo) as p:
        yield p


def connect(proxy: Proxy) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", proxy.port), timeout=60)
    try:
        client.sendall(b"hello")
        assert client.recv(5) == b"hello"
    except BaseException:
        client.close()
        raise
    return client


def test_data_are_forwarded_in_order(proxy: Proxy) -> None:
    data = bytes(range(256)) * 4000
    with connect(proxy) as client:
        threading.Thread(target=client.sendall, args=(data,)).start()
        got = b""
        while len(got) < len(data):
            got += client.recv(65536)
    assert got == data


def test_cut_delays_data_until_it_ends(proxy: Proxy) -> None:
    with connect(proxy) as client:
        proxy.cut()
        client.sendall(b"late")
        client.settimeout(0.3)
        with pytest.raises(TimeoutError):
            client.recv(4)
        proxy.restore()
        client.settimeout(60)
        assert client.recv(4) == b"late"


def test_delay_applies_to_responses(proxy: Proxy) -> None:
    with connect(proxy) as client:
        proxy.delay(0.1)
        client.sendall(b"ping")
        assert client.recv(4) == b"ping"
        proxy.delay(3600)
        client.sendall(b"ping")
        client.settimeout(0.3)
        with pytest.raises(TimeoutError):
            client.recv(4)


def test_reset_closes_connections_and_allows_new_ones(proxy: Proxy) -> None:
    with connect(proxy) as client:
        proxy.reset()
        with pytest.raises(ConnectionError):
            assert client.recv(1) != b""
    connect(proxy).close()


def test_half_closed_connection_ends_for_the_client(proxy: Proxy) -> None:
    with connect(proxy) as client:
        proxy.half_close()
        assert client.recv(1) == b""


def test_refused_connections_are_reset_until_it_ends(proxy: Proxy) -> None:
    proxy.refuse()
    with pytest.raises(ConnectionError):
        connect(proxy)
    proxy.restore()
    connect(proxy).close()


@pytest.mark.parametrize("loop_iterations", range(8))
def test_connection_that_arrives_during_the_close_leaves_no_task(echo: tuple[str, int], loop_iterations: int) -> None:
    class ProxyWithLateClient(Proxy):
        async def _close(self) -> None:
            clients.enter_context(socket.create_connection(("127.0.0.1", self.port)))
            for _ in range(loop_iterations):
                await asyncio.sleep(0)
            await super()._close()

    with ExitStack() as clients, ProxyWithLateClient(echo) as proxy:
        pass
    assert not asyncio.all_tasks(proxy._loop)
