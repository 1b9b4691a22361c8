"""A program that cancels the API or the gateway gets its port back."""

import asyncio

from starlette.applications import Starlette

from fluvial.base.web.http_server import HttpServer
from fluvial.processes import is_free
from fluvial.settings import ApiSettings
from support.ports import PORTS


async def test_cancelled_server_closes_its_port_and_its_connections():
    port = PORTS.pick()
    is_ready = asyncio.Event()
    server = HttpServer(Starlette(), f"http://127.0.0.1:{port}", ApiSettings(), is_ready.set)
    serving = asyncio.create_task(server.serve())
    await is_ready.wait()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
    await reader.readuntil(b"\r\n\r\nNot Found")

    serving.cancel()
    await asyncio.wait([serving])

    assert is_free(port, ["127.0.0.1"])
    assert await reader.read() == b""
    writer.close()
    await writer.wait_closed()
