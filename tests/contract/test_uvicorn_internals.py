"""Internals of uvicorn that the HTTP server's limits rely on: an upgrade that changes one fails here."""

import asyncio
from unittest.mock import Mock

import pytest
import uvicorn
from uvicorn.server import ServerState

from fluvial.base.web.http_server import limited_protocol

HEADERS = b"POST / HTTP/1.1\r\nhost: test\r\ncontent-length: 2\r\n\r\n"


def connect(app, state: ServerState):
    """Return the protocol of a new connection without a socket."""
    protocol_class = limited_protocol(max_connections=1, timeout_seconds=60)
    config = uvicorn.Config(app, http=protocol_class, ws="none", log_config=None, interface="asgi3")
    config.load()
    protocol = config.http_protocol_class(config=config, server_state=state, app_state={})
    protocol.connection_made(Mock(get_extra_info=lambda name, default=None: default, is_closing=lambda: False))
    return protocol


def written(protocol) -> bytes:
    return b"".join(call.args[0] for call in protocol.transport.write.call_args_list)


async def test_parser_and_cycle_report_the_progress_of_a_request() -> None:
    progress = []

    async def app(scope, receive, send):
        for message in ({"type": "http.response.start", "status": 200}, {"type": "http.response.body"}):
            await send(message)
            progress.append((protocol.cycle.response_started, protocol.cycle.response_complete))

    state = ServerState()
    protocol = connect(app, state)
    assert protocol.cycle is None
    protocol.data_received(HEADERS)
    assert protocol._header_bytes is None
    protocol.data_received(b"{}")
    assert protocol._request_timer is None
    await asyncio.gather(*state.tasks)
    assert progress == [(True, False), (True, True)]


async def test_app_that_waits_for_the_body_of_a_rejected_request_sees_a_disconnect() -> None:
    messages = []

    async def app(scope, receive, send):
        asyncio.get_running_loop().call_soon(protocol._reject_slow_request)
        messages.append(await receive())

    state = ServerState()
    protocol = connect(app, state)
    protocol.data_received(HEADERS)
    await asyncio.wait_for(asyncio.gather(*state.tasks), 60)
    assert messages == [{"type": "http.disconnect"}]
    assert written(protocol).startswith(b"HTTP/1.1 408")
    assert written(protocol).count(b"HTTP/1.1") == 1


@pytest.mark.parametrize("method", ["capture_signals", "startup"])
async def test_server_calls_the_overridden_methods(method: str) -> None:
    server = uvicorn.Server(uvicorn.Config(Mock(), port=0, ws="none", lifespan="off", log_config=None))
    setattr(server, method, Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        await asyncio.wait_for(server.serve(), 60)
