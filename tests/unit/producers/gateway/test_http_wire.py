"""Limits of the HTTP API on real sockets: slow, endless and large requests are rejected and do not affect others."""

import asyncio
import contextlib
import gzip
import json
import socket
import tracemalloc

import pyarrow as pa
import pytest

from fluvial.settings import GatewaySettings
from support.gateway_endpoints import Endpoints, endpoints
from support.gateway_ingest import reading
from support.transport import eventually

pytestmark = pytest.mark.slow

EVENTS = "/v1/topics/iot.readings/events"
Pipe = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def settings(**changed: object) -> GatewaySettings:
    return GatewaySettings.model_validate({"read_timeout_seconds": 20, "max_body_bytes": 1 << 20, **changed})


def head(length: int | None, *lines: str, key: str = "all") -> bytes:
    lines = (
        f"POST {EVENTS} HTTP/1.1", "Host: g", f"Authorization: Bearer {key}", "Content-Type: application/json", *lines,
        "Transfer-Encoding: chunked" if length is None else f"Content-Length: {length}",
    )  # fmt: skip
    return "\r\n".join(lines).encode() + b"\r\n\r\n"


async def opened(served: Endpoints) -> Pipe:
    return await asyncio.open_connection(*served.http)


async def answer(pipe: Pipe) -> tuple[int, dict[str, str], bytes]:
    """Return status, headers and body of the next response."""
    async with asyncio.timeout(60):
        first, *lines = (await pipe[0].readuntil(b"\r\n\r\n")).decode().rstrip().split("\r\n")
        headers = {k.lower(): v.strip() for k, _, v in (line.partition(":") for line in lines)}
        body = await pipe[0].readexactly(int(headers["content-length"]))
    return int(first.split()[1]), headers, body


async def closed(pipe: Pipe) -> None:
    """Wait until the gateway has closed the connection, and close it."""
    async with asyncio.timeout(60):
        try:
            while await pipe[0].read(65536):
                pass
        except ConnectionError:
            pass
    await hung_up(pipe)


async def hung_up(pipe: Pipe) -> None:
    pipe[1].close()
    with contextlib.suppress(ConnectionError):
        await pipe[1].wait_closed()


async def others_are_served(served: Endpoints) -> None:
    pipe, body = await opened(served), json.dumps(reading()).encode()
    pipe[1].write(head(len(body)) + body)
    status, _, _ = await answer(pipe)
    assert status == 200
    await hung_up(pipe)


async def test_slow_request_headers_are_408() -> None:
    async with endpoints(settings(read_timeout_seconds=1)) as served:
        silent, pipe = await opened(served), await opened(served)
        for byte in b"POST / HT":
            pipe[1].write(bytes([byte]))
            await asyncio.sleep(0.02)
        await others_are_served(served)
        for p in (pipe, silent):
            status, headers, body = await answer(p)
            assert (status, headers["content-type"]) == (408, "application/problem+json")
            assert json.loads(body)["type"] == "urn:fluvial:problem:too-slow"
            await closed(p)


async def test_slow_body_is_408_and_not_published() -> None:
    async with endpoints(settings(read_timeout_seconds=1)) as served:
        pipe = await opened(served)
        pipe[1].write(head(1000) + b"[")
        await others_are_served(served)
        status, headers, _ = await answer(pipe)
        assert (status, headers["connection"]) == (408, "close")
        await closed(pipe)
        await eventually(lambda: served.ingest_service.memory.used == 0)
        assert len(served.publisher.records) == 1  # that of the other client


async def test_client_that_does_not_read_its_response_is_disconnected() -> None:
    many = dict.fromkeys((f"{n}" * 64 for n in range(5)), 1)
    body = json.dumps([many] * 9000).encode()  # the response has 3 MB
    async with endpoints(settings(max_body_bytes=8 << 20, read_timeout_seconds=2)) as served:
        with socket.socket() as slow_reader:
            slow_reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            slow_reader.setblocking(False)
            loop = asyncio.get_running_loop()
            await loop.sock_connect(slow_reader, served.http)
            await loop.sock_sendall(slow_reader, head(len(body)) + body)
            connections = served.server.server_state.connections
            await eventually(lambda: served.ingest_service.counts.get(("iot.readings", "rejected")) == 9000)
            await eventually(lambda: not connections)
        await others_are_served(served)


async def test_waiting_for_kafka_does_not_count_as_a_slow_request() -> None:
    async with endpoints(settings(read_timeout_seconds=1)) as served:
        served.publisher.hold()
        pipe, body = await opened(served), json.dumps(reading()).encode()
        pipe[1].write(head(len(body)) + body)
        await asyncio.sleep(1.2)
        served.publisher.release()
        assert (await answer(pipe))[0] == 200
        pipe[1].write(head(len(body)) + body)  # and the connection can be used again
        assert (await answer(pipe))[0] == 200
        await hung_up(pipe)


async def test_endless_request_headers_are_431() -> None:
    async with endpoints(settings()) as served:
        pipe = await opened(served)
        pipe[1].write(b"GET /healthz HTTP/1.1\r\n")
        for _ in range(200):
            pipe[1].write(b"X-Filler: " + b"x" * 1000 + b"\r\n")
        assert (await answer(pipe))[0] == 431
        await closed(pipe)
        await others_are_served(served)


async def test_connections_beyond_the_limit_are_503_with_a_reason() -> None:
    async with endpoints(settings(max_connections=3)) as served:
        pipes = [await opened(served) for _ in range(2)]
        await others_are_served(served)
        pipes.append(await opened(served))
        refused = await opened(served)
        status, headers, body = await answer(refused)
        assert (status, headers["retry-after"]) == (503, "5")
        assert json.loads(body)["detail"] == "3 connections are open"
        await closed(refused)
        for p in pipes:
            await hung_up(p)
        await asyncio.sleep(0.05)
        await others_are_served(served)


async def test_wrong_key_is_401_before_the_body_arrives() -> None:
    async with endpoints(settings(read_timeout_seconds=1)) as served:
        pipe = await opened(served)
        pipe[1].write(head(900_000, "Expect: 100-continue", key="nobody"))
        status, headers, _ = await answer(pipe)  # no "100 Continue" before
        assert (status, headers["www-authenticate"]) == (401, "Bearer")
        pipe[1].write(b" " * 10_000)
        await closed(pipe)  # the incomplete request is aborted


@pytest.mark.extended
@pytest.mark.parametrize("encoding", ["gzip", "zstd"])
async def test_decompression_bomb_is_413_with_little_memory(encoding: str) -> None:
    data = bytes(256 << 20)
    bomb = gzip.compress(data, 9) if encoding == "gzip" else pa.Codec("zstd").compress(data, asbytes=True)
    del data
    async with endpoints(settings()) as served:
        tracemalloc.start()
        pipe = await opened(served)
        pipe[1].write(head(len(bomb), f"Content-Encoding: {encoding}") + bomb)
        status, _, _ = await answer(pipe)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert status == 413
        assert peak < 16 << 20
        await hung_up(pipe)


@pytest.mark.parametrize("content_type", ["application/x-ndjson", "application/cloudevents-batch+json"])
async def test_small_body_with_very_many_events_is_413_before_they_are_created(content_type: str) -> None:
    body = gzip.compress(b"x\n" * 400_000 if content_type.endswith("ndjson") else b"[1" + b",1" * 400_000 + b"]")
    async with endpoints(settings()) as served:
        tracemalloc.start()
        pipe = await opened(served)
        start = head(len(body), "Content-Encoding: gzip").replace(b"application/json", content_type.encode())
        pipe[1].write(start + body)
        status, _, _ = await answer(pipe)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert status == 413
        assert peak < 32 << 20
        await hung_up(pipe)


async def test_decompressed_size_is_reserved_until_the_response() -> None:
    body = gzip.compress(json.dumps(reading(unit="x" * 80_000)).encode())
    ours = settings(max_in_flight_bytes=100_000)
    async with endpoints(ours) as served:
        served.publisher.hold()
        first, second = await opened(served), await opened(served)
        first[1].write(head(len(body), "Content-Encoding: gzip") + body)
        await eventually(lambda: served.publisher.held == 1)
        assert served.ingest_service.memory.used > 80_000
        second[1].write(head(len(body), "Content-Encoding: gzip") + body)
        assert (await answer(second))[0] == 429
        served.publisher.release()
        assert (await answer(first))[0] == 200
        await eventually(lambda: served.ingest_service.memory.used == 0)
        await hung_up(first)
        await hung_up(second)


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [(EVENTS, b"[" + b"[]," * 100_000 + b"[]]", 429), ("/write", b"m " + b"a=1," * 100_000 + b"a=1", 503)],
)
async def test_memory_of_parsed_objects_is_reserved_before_they_are_parsed(path: str, body: bytes, status: int) -> None:
    packed = gzip.compress(body)
    async with endpoints(settings(max_in_flight_bytes=5_000_000, max_in_flight=1_000_000)) as served:
        served.publisher.hold()
        first, second = await opened(served), await opened(served)
        event = json.dumps(reading()).encode()
        first[1].write(head(len(event)) + event)
        await eventually(lambda: served.publisher.held == 1)
        request = head(len(packed), "Content-Encoding: gzip").replace(EVENTS.encode(), path.encode())
        second[1].write(request + packed)
        assert (await answer(second))[0] == status
        served.publisher.release()
        await hung_up(first)
        await hung_up(second)


@pytest.mark.timeout(20)
async def test_gzip_with_very_many_members_does_not_block_the_gateway() -> None:
    async with endpoints(settings()) as served:
        body = gzip.compress(b"") * 50_000
        pipe = await opened(served)
        pipe[1].write(head(len(body), "Content-Encoding: gzip") + body)
        assert (await answer(pipe))[0] == 400
        await hung_up(pipe)


@pytest.mark.parametrize("declared", [True, False])
async def test_body_beyond_the_limit_is_413(declared: bool) -> None:
    async with endpoints(settings(max_body_bytes=10_000)) as served:
        pipe = await opened(served)
        pipe[1].write(head(20_000 if declared else None))
        if not declared:
            pipe[1].write((b"1000\r\n" + b" " * 4096 + b"\r\n") * 5)
        assert (await answer(pipe))[0] == 413
        await hung_up(pipe)


async def test_bodies_beyond_the_total_memory_limit_are_429() -> None:
    ours = settings(max_in_flight_bytes=100_000)
    async with endpoints(ours) as served:
        first, second = await opened(served), await opened(served)
        first[1].write(head(90_000) + b" " * 80_000)
        await eventually(lambda: served.ingest_service.memory.used == 80_000)
        second[1].write(head(60_000) + b" " * 60_000)
        status, headers, _ = await answer(second)
        assert (status, headers["retry-after"]) == (429, "1")
        await others_are_served(served)
        await hung_up(first)
        await hung_up(second)
        await eventually(lambda: served.ingest_service.memory.used == 0)


async def test_disconnected_client_releases_its_memory() -> None:
    async with endpoints(settings()) as served:
        for _ in range(20):
            pipe = await opened(served)
            pipe[1].write(head(10_000) + b" " * 5000)
            await pipe[1].drain()
            await hung_up(pipe)
        await eventually(lambda: served.ingest_service.memory.used == 0)
        await others_are_served(served)
