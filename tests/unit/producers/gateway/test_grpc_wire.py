"""Limits of the gRPC service on real sockets: decompression, connections, pings, deadlines, slow readers."""

import asyncio
import contextlib
import struct
import threading
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc
import psutil
import pytest

from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.grpc_service import BATCH_BYTES, _batch_check
from fluvial.producers.gateway.ingest import MEDIUM_BATCH_EVENTS, BatchRejectedError
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import GatewaySettings
from support.gateway_endpoints import channel, endpoints
from support.gateway_ingest import NOW_MS, HeldPublisher, ingest_service
from support.transport import eventually

pytestmark = pytest.mark.slow

KEY = (("authorization", "Bearer all"),)
READING = pb.SensorReading(sensor_id="s", metric="t", event_time_ms=NOW_MS, value=1.0)


def batch(n: int = 1, batch_id: str = "") -> Any:
    return pb.PublishRequest(batch_id=batch_id, topic="iot.readings", readings=pb.SensorReadings(events=[READING] * n))


async def code_of(call: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as e:
        await call
    return e.value.code(), e.value.details() or ""


@pytest.mark.extended
async def test_decompression_bomb_is_rejected_with_little_memory() -> None:
    async with endpoints(GatewaySettings(max_body_bytes=1 << 20)) as served:
        bomb, me = bytes(200 << 20), psutil.Process()
        options = [("grpc.max_send_message_length", -1)]
        async with grpc.aio.insecure_channel(served.grpc, options, grpc.Compression.Gzip) as c:
            send = c.unary_unary("/fluvial.v1.Ingest/Publish", request_serializer=bytes)
            before = me.memory_info().rss
            assert (await code_of(send(bomb, metadata=KEY)))[0] == grpc.StatusCode.RESOURCE_EXHAUSTED
            assert me.memory_info().rss - before < 150 << 20  # the client's share; decompressed it is 200 MB more
            answer = await ingest_pb2_grpc.IngestStub(c).Publish(batch(200), metadata=KEY)  # not too large
        assert answer.accepted == 200


async def test_calls_without_a_key_are_rejected_before_the_batch_is_read() -> None:
    async with endpoints(GatewaySettings(max_body_bytes=1 << 20)) as served, channel(served.grpc) as c:
        for rubbish in (b"\xff" * 100, bytes(4 << 20)):  # neither parsed nor checked for their size
            send = c.unary_unary("/fluvial.v1.Ingest/Publish", request_serializer=bytes)
            assert (await code_of(send(rubbish)))[0] == grpc.StatusCode.UNAUTHENTICATED
        call = ingest_pb2_grpc.IngestStub(c).Stream()  # a client that is still writing may miss the status
        assert (await code_of(call.read()))[0] == grpc.StatusCode.UNAUTHENTICATED
        send = c.unary_unary("/fluvial.v1.Ingest/Publish", request_serializer=bytes)
        assert (await code_of(send(bytes(4 << 20), metadata=KEY)))[0] == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert served.publisher.records == []


async def test_batch_with_more_events_than_the_limit_is_too_large() -> None:
    async with endpoints(max_in_flight=1000) as served, channel(served.grpc) as c:
        code, why = await code_of(ingest_pb2_grpc.IngestStub(c).Publish(batch(1001), metadata=KEY))
    assert (code, why.split(";")[0]) == (grpc.StatusCode.INVALID_ARGUMENT, "1,001 events")


async def test_rejection_arrives_for_any_topic_name() -> None:
    async with endpoints() as served, channel(served.grpc) as c:
        request = pb.PublishRequest(topic="\N{WATER WAVE}" * 10_000, readings=pb.SensorReadings(events=[READING]))
        code, why = await code_of(ingest_pb2_grpc.IngestStub(c).Publish(request, metadata=KEY))
    assert (code, why[:15]) == (grpc.StatusCode.NOT_FOUND, "no event topic ")


@pytest.mark.extended
async def test_client_that_reads_no_responses_is_slowed_down_without_affecting_others() -> None:
    async with endpoints(GatewaySettings(window_bytes=50_000)) as served, channel(served.grpc) as c:
        sent = 0
        wide = "x" * 2000

        async def requests() -> AsyncIterator[Any]:
            nonlocal sent
            while True:
                sent += 1
                yield batch(1, wide)

        stub = ingest_pb2_grpc.IngestStub(c)
        call = stub.Stream(requests(), metadata=KEY)
        still, before = 0, -1
        while still < 20:  # until no more batches are read
            await asyncio.sleep(0.02)
            still, before = (still + 1, before) if sent == before else (0, sent)
        # The buffers of HTTP/2 on both sides and one window, but not everything the client wants to send.
        assert sent < 20_000
        assert len(served.publisher.records) <= sent
        async with channel(served.grpc) as other:
            assert (await ingest_pb2_grpc.IngestStub(other).Publish(batch(), metadata=KEY, timeout=60)).accepted == 1
        call.cancel()
        await eventually(lambda: served.ingest_service.waiting == 0 and served.ingest_service.memory.used == 0)


async def test_empty_batches_count_in_the_window() -> None:
    async with endpoints(GatewaySettings(window_bytes=10 * BATCH_BYTES)) as served, channel(served.grpc) as c:
        served.publisher.hold()

        async def requests() -> AsyncIterator[Any]:
            yield batch(1)
            for _ in range(1000):
                yield pb.PublishRequest(topic="iot.readings", readings=pb.SensorReadings())

        call = ingest_pb2_grpc.IngestStub(c).Stream(requests(), metadata=KEY)
        await eventually(lambda: served.ingest_service.counts.get(("iot.readings", "rejected")) is not None)
        await asyncio.sleep(0.1)
        assert len(served.ingest_service.batch_events.cumulative()[0]) > 0
        assert served.ingest_service.batch_events.cumulative()[0][-1][1] < 12
        served.publisher.release()
        assert len([a async for a in call]) == 1001


async def test_batch_after_its_deadline_is_not_published(monkeypatch: pytest.MonkeyPatch) -> None:
    async with endpoints() as served, channel(served.grpc) as c:
        validate, passed, done = (
            served.ingest_service.topics["iot.readings"].from_columns,
            threading.Event(),
            threading.Event(),
        )

        def slowly(*arguments: Any, **options: Any) -> Any:
            assert threading.current_thread() is not threading.main_thread()
            begun = time.monotonic()
            passed.wait(60)
            # The gateway's deadline is later than the client's by the latency of the call.
            time.sleep(max(0.0, begun + 2 - time.monotonic()))
            done.set()
            return validate(*arguments, **options)

        stub = ingest_pb2_grpc.IngestStub(c)
        with monkeypatch.context() as patched:
            patched.setattr(served.ingest_service.topics["iot.readings"], "from_columns", slowly)
            # A batch of this size is checked in a thread.
            late = stub.Publish(batch(MEDIUM_BATCH_EVENTS + 1), metadata=KEY, timeout=2)
            assert (await code_of(late))[0] == grpc.StatusCode.DEADLINE_EXCEEDED
            passed.set()
            await eventually(done.is_set)
        await eventually(lambda: served.ingest_service.waiting == 0)
        assert served.publisher.records == []
        served.publisher.hold()
        late = stub.Publish(batch(), metadata=KEY, timeout=2)
        assert (await code_of(late))[0] == grpc.StatusCode.DEADLINE_EXCEEDED
        assert len(served.publisher.records) == 1  # it may be stored: the client retries
        await eventually(lambda: served.ingest_service.waiting == 0)


async def test_deadline_that_passes_during_validation_is_enforced() -> None:
    service = ingest_service(publisher := HeldPublisher())
    with pytest.raises(BatchRejectedError) as e:
        await service.submit("iot.readings", Grant("a"), *_batch_check(batch()), within_seconds=0)
    assert (e.value.kind, publisher.records) == ("unavailable", [])


async def test_connections_beyond_the_limit_are_closed() -> None:
    async with endpoints(GatewaySettings(max_connections=2)) as served:
        held = [await asyncio.open_connection(*address(served.grpc)) for _ in range(2)]
        for r, _ in held:  # until the gateway has accepted the connection and sent its settings
            await asyncio.wait_for(read_frame(r), 60)
        reader, writer = await asyncio.open_connection(*address(served.grpc))
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(9), 60) == b""
        for _, w in [*held, (reader, writer)]:
            w.close()


async def test_idle_client_may_ping() -> None:
    """Encodes HTTP/2 frames by hand: a server that considers pings an attack sends GOAWAY and disconnects."""
    async with endpoints() as served:
        reader, writer = await asyncio.open_connection(*address(served.grpc))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0))
        acknowledged = 0
        for n in range(6):
            writer.write(frame(6, 0, struct.pack(">Q", n)))
            async with asyncio.timeout(60):
                while True:
                    kind, flags, _ = await read_frame(reader)
                    assert kind != 7, "GOAWAY"
                    if (kind, flags) == (6, 1):
                        acknowledged += 1
                        break
            await asyncio.sleep(0.25)
        assert acknowledged == 6
        writer.close()
        await writer.wait_closed()


def address(target: str) -> tuple[str, int]:
    host, _, port = target.rpartition(":")
    return host, int(port)


def frame(kind: int, flags: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + bytes(4) + payload


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, int, bytes]:
    head = await reader.readexactly(9)
    return head[3], head[4], await reader.readexactly(int.from_bytes(head[:3], "big"))
