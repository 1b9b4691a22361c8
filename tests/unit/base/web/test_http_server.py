"""The HTTP server of the API on a real socket: clients that neither send nor read do not keep their connections."""

import asyncio
import re
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest
from starlette.responses import Response
from starlette.types import ASGIApp

from fluvial.base.web.http_server import SPARE_CONNECTIONS, HttpServer
from fluvial.settings import ApiSettings
from support.gateway_endpoints import Authority
from support.transport import eventually


async def large_response(scope: object, receive: object, send: Callable[[dict[str, object]], Awaitable[None]]) -> None:
    """An application whose responses exceed all socket buffers."""
    await send({"type": "http.response.start", "status": 200, "headers": []})
    for _ in range(1_000):
        await send({"type": "http.response.body", "body": b"x" * 65536, "more_body": True})


@asynccontextmanager
async def api_server(settings: ApiSettings, app: ASGIApp = large_response) -> AsyncIterator[HttpServer]:
    accepting = asyncio.Event()
    server = HttpServer(app, "http://127.0.0.1:0", settings, accepting.set)
    serving = asyncio.create_task(server.serve())
    await accepting.wait()
    try:
        yield server
    finally:
        server.should_exit = True
        await serving


async def connect(server: HttpServer) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(*server.servers[0].sockets[0].getsockname())


async def test_silent_connection_to_the_api_is_closed_with_408() -> None:
    async with api_server(ApiSettings(read_timeout_seconds=0.5)) as server:
        reader, writer = await connect(server)
        assert (await reader.read()).startswith(b"HTTP/1.1 408 Request Timeout\r\n")
        writer.close()
        await eventually(lambda: not server.server_state.connections)


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics"])
async def test_full_server_answers_only_probes_however_many_clients_wait(path: str) -> None:
    async def ask(requests: str) -> bytes:
        reader, writer = await connect(server)
        with closing(writer):
            writer.write(requests.encode())
            return await reader.read()

    probe, query = (f"GET {target} HTTP/1.1\r\nHost: a\r\n\r\n" for target in (path, "/v1/query"))
    async with api_server(ApiSettings(max_connections=1), Response("ok")) as server:
        (_, admitted), *silent = [await connect(server) for _ in range(2 * SPARE_CONNECTIONS)]
        assert (await ask(query)).startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
        assert re.findall(rb"HTTP/1.1 (\d+)", await ask(probe + query)) == [b"200"]
        for reader, writer in silent:
            assert (await reader.read()).startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
            writer.close()
        admitted.close()


async def test_tls_connection_needs_little_memory(tmp_path: Path) -> None:
    def open_connections() -> None:
        context = ssl.create_default_context(cafile=authority.ca)
        address = server.servers[0].sockets[0].getsockname()
        for _ in range(20):
            sockets.enter_context(context.wrap_socket(socket.create_connection(address), server_hostname=address[0]))

    authority = Authority(tmp_path)
    certificate, key = authority.signed("api")
    async with api_server(ApiSettings(tls_cert=certificate, tls_key=key)) as server:
        with ExitStack() as sockets:
            tracemalloc.start()
            sockets.callback(tracemalloc.stop)
            await asyncio.to_thread(open_connections)
            await eventually(lambda: len(server.server_state.connections) == 20)
            assert tracemalloc.get_traced_memory()[0] / 20 < 64 << 10


async def test_client_that_does_not_read_its_response_is_disconnected() -> None:
    async with api_server(ApiSettings(read_timeout_seconds=0.5)) as server:
        _, writer = await connect(server)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await eventually(lambda: len(server.server_state.connections) == 1)
        await eventually(lambda: not server.server_state.connections)
        writer.close()
