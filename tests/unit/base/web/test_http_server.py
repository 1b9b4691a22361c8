"""The HTTP server of the API on a real socket: clients that neither send nor read do not keep their connections."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from fluvial.base.web.http_server import HttpServer
from fluvial.settings import ApiSettings
from support.transport import eventually


async def large_response(scope: object, receive: object, send: Callable[[dict[str, object]], Awaitable[None]]) -> None:
    """An application whose responses exceed all socket buffers."""
    await send({"type": "http.response.start", "status": 200, "headers": []})
    for _ in range(1_000):
        await send({"type": "http.response.body", "body": b"x" * 65536, "more_body": True})


@asynccontextmanager
async def api_server(settings: ApiSettings) -> AsyncIterator[HttpServer]:
    accepting = asyncio.Event()
    server = HttpServer(large_response, "http://127.0.0.1:0", settings, accepting.set)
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


async def test_api_rejects_connections_beyond_the_limit() -> None:
    async with api_server(ApiSettings(max_connections=1)) as server:
        _, first = await connect(server)
        await eventually(lambda: len(server.server_state.connections) == 1)
        reader, second = await connect(server)
        assert (await reader.read()).startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
        first.close()
        second.close()


async def test_client_that_does_not_read_its_response_is_disconnected() -> None:
    async with api_server(ApiSettings(read_timeout_seconds=0.5)) as server:
        _, writer = await connect(server)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await eventually(lambda: len(server.server_state.connections) == 1)
        await eventually(lambda: not server.server_state.connections)
        writer.close()
