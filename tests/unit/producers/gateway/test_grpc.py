"""The gateway's gRPC service over a socket: responses, order, flow control, health, reflection."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from fluvial.base.web.keys import Grant
from fluvial.producers.gateway import grpc_service
from fluvial.producers.gateway.grpc_service import BATCH_BYTES, grpc_server, set_serving
from fluvial.producers.gateway.ingest import IngestService
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from support.gateway_ingest import NOW_MS, HeldPublisher, ingest_service
from support.transport import eventually

KEY = (("authorization", "Bearer all"),)
GRANTS = {"Bearer all": Grant("all"), "Bearer readings": Grant("readings", ("iot.readings",))}
WINDOW = 2_000
POSTS = pb.PublishRequest(topic="social.posts", posts=pb.SocialPosts())


class Served:
    def __init__(self, target: str, publisher: HeldPublisher, ingest_service: IngestService, health: Any) -> None:
        self.target, self.publisher, self.ingest_service, self.health = target, publisher, ingest_service, health


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    publisher = HeldPublisher()
    service = ingest_service(publisher, max_in_flight=1000)
    server, health = grpc_server(service, GRANTS.get, window_bytes=WINDOW, max_message_bytes=100_000)  # type: ignore[arg-type]
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    await set_serving(health, True)
    yield Served(f"127.0.0.1:{port}", publisher, service, health)
    publisher.release()
    await server.stop(0)


def batch(n: int = 2, **fields: Any) -> Any:
    readings = [
        pb.SensorReading(sensor_id=f"s{i}", metric="t", event_time_ms=NOW_MS, value=float(i), **fields)
        for i in range(n)
    ]
    return pb.PublishRequest(batch_id="b1", topic="iot.readings", readings=pb.SensorReadings(events=readings))


async def test_response_follows_acknowledgement(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        stub = ingest_pb2_grpc.IngestStub(channel)
        served.publisher.hold()
        call = stub.Publish(batch(), metadata=KEY)
        await eventually(lambda: served.publisher.held == 1)
        assert not call.done()
        served.publisher.release()
        answer = await call
    assert (answer.batch_id, answer.accepted, list(answer.rejected)) == ("b1", 2, [])
    assert [k for _, k, _ in served.publisher.records] == [b"s0", b"s1"]


async def test_invalid_events_are_rejected_by_index(served: Served) -> None:
    request = batch(3)
    request.readings.events[1].value = float("nan")
    request.readings.events[2].metric = ""
    request.readings.events.add(sensor_id="s", metric="t", value=1.0)
    async with grpc.aio.insecure_channel(served.target) as channel:
        answer = await ingest_pb2_grpc.IngestStub(channel).Publish(request, metadata=KEY)
    assert answer.accepted == 1
    assert [(r.index, r.reason) for r in answer.rejected] == [
        (1, "value: not a finite number"),
        (2, "metric: empty"),
        (3, "event_time_ms: missing"),
    ]


@pytest.mark.parametrize(
    ("request_", "metadata", "code"),
    [
        (batch(), (), grpc.StatusCode.UNAUTHENTICATED),
        (batch(), (("authorization", "Bearer nobody"),), grpc.StatusCode.UNAUTHENTICATED),
        (POSTS, (("authorization", "Bearer readings"),), grpc.StatusCode.PERMISSION_DENIED),
        (pb.PublishRequest(topic="none", readings=pb.SensorReadings()), KEY, grpc.StatusCode.NOT_FOUND),
        (pb.PublishRequest(topic="iot.readings"), KEY, grpc.StatusCode.INVALID_ARGUMENT),
        (pb.PublishRequest(topic="iot.readings", posts=pb.SocialPosts()), KEY, grpc.StatusCode.INVALID_ARGUMENT),
        (batch(20_000), KEY, grpc.StatusCode.RESOURCE_EXHAUSTED),  # too many bytes for gRPC itself
    ],
)  # fmt: skip
async def test_rejected_batch_has_matching_status_code(served: Served, request_: Any, metadata: Any, code: Any) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as e:
            await ingest_pb2_grpc.IngestStub(channel).Publish(request_, metadata=metadata)
    assert e.value.code() == code
    assert served.publisher.records == []


async def test_unknown_outcome_is_unavailable_with_retry_delay(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        served.publisher.hold()
        call = ingest_pb2_grpc.IngestStub(channel).Publish(batch(), metadata=KEY)
        await eventually(lambda: served.publisher.held == 1)
        served.publisher.fail()
        with pytest.raises(grpc.aio.AioRpcError) as e:
            await call
    assert e.value.code() == grpc.StatusCode.UNAVAILABLE
    for name in ("retry-after-ms", "grpc-retry-pushback-ms"):
        assert int(dict(e.value.trailing_metadata() or ())[name]) > 0


async def test_deadline_ends_the_call_while_events_may_still_be_stored(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        served.publisher.hold()
        with pytest.raises(grpc.aio.AioRpcError) as e:
            await ingest_pb2_grpc.IngestStub(channel).Publish(batch(), metadata=KEY, timeout=0.3)
    assert e.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    await eventually(lambda: served.ingest_service.waiting == 0)


async def test_stream_responds_in_order_and_continues_after_an_invalid_batch(served: Served) -> None:
    async def requests() -> AsyncIterator[Any]:
        for i in range(20):
            request = batch(i % 3)
            request.batch_id = str(i)
            if i == 7:
                request.topic = "none"
            yield request

    async with grpc.aio.insecure_channel(served.target) as channel:
        answers = [a async for a in ingest_pb2_grpc.IngestStub(channel).Stream(requests(), metadata=KEY)]
    assert [a.batch_id for a in answers] == [str(i) for i in range(20)]
    assert [a.status for a in answers] == [
        pb.PublishResponse.INVALID if i == 7 else pb.PublishResponse.OK for i in range(20)
    ]
    assert [a.accepted for a in answers] == [0 if i == 7 else i % 3 for i in range(20)]


async def test_stream_with_a_revoked_key_delivers_no_further_batch(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        call = ingest_pb2_grpc.IngestStub(channel).Stream(metadata=KEY)
        await call.write(batch())
        assert (await call.read()).status == pb.PublishResponse.OK
        monkeypatch.delitem(GRANTS, "Bearer all")
        await call.write(batch())
        assert (await call.read()).status == pb.PublishResponse.DENIED
        await call.done_writing()
        assert await call.read() == grpc.aio.EOF
    assert len(served.publisher.records) == 2


async def test_idle_stream_ends_when_its_key_is_revoked(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_service, "KEY_CHECK_SECONDS", 0.02)
    async with grpc.aio.insecure_channel(served.target) as channel:
        call = ingest_pb2_grpc.IngestStub(channel).Stream(metadata=KEY)
        await call.write(batch())
        assert (await call.read()).status == pb.PublishResponse.OK
        monkeypatch.delitem(GRANTS, "Bearer all")
        async with asyncio.timeout(60):
            assert await call.code() == grpc.StatusCode.UNAUTHENTICATED


async def test_stream_reads_only_up_to_its_window(served: Served) -> None:
    served.publisher.hold()
    size = batch(2).ByteSize() + BATCH_BYTES

    async def requests() -> AsyncIterator[Any]:
        for _ in range(10 * WINDOW // size):
            yield batch(2)

    async with grpc.aio.insecure_channel(served.target) as channel:
        call = ingest_pb2_grpc.IngestStub(channel).Stream(requests(), metadata=KEY)
        await eventually(lambda: served.publisher.held == WINDOW // size)
        for _ in range(50):  # it does not continue while nothing is acknowledged
            await asyncio.sleep(0.002)
        assert served.publisher.held == WINDOW // size
        served.publisher.release()
        assert len([a async for a in call]) == 10 * WINDOW // size


async def test_concurrent_streams_are_slowed_down_but_not_rejected(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish = served.publisher.publish

    async def slowly(*records: Any, headers: Any) -> "asyncio.Future[None]":
        await asyncio.sleep(0.001)
        return await publish(*records, headers=headers)

    monkeypatch.setattr(served.publisher, "publish", slowly)

    async def stream(channel: Any) -> list[int]:
        call = ingest_pb2_grpc.IngestStub(channel).Stream(iter([batch(400)] * 5), metadata=KEY)
        return [answer.status async for answer in call]

    async with grpc.aio.insecure_channel(served.target) as channel:
        answers = await asyncio.gather(*(stream(channel) for _ in range(20)))
    assert answers == [[pb.PublishResponse.OK] * 5] * 20


async def test_waiting_batch_of_a_cancelled_stream_is_not_published(served: Served) -> None:
    served.publisher.hold()
    served.ingest_service.max_in_flight = 20
    late = batch(15)
    for event in late.readings.events:
        event.sensor_id = "late"
    async with grpc.aio.insecure_channel(served.target) as channel:
        stub = ingest_pb2_grpc.IngestStub(channel)
        other, call = stub.Publish(batch(8), metadata=KEY), stub.Stream(metadata=KEY)
        await call.write(batch(8))
        await eventually(lambda: served.publisher.held == 2)
        await call.write(late)
        await eventually(lambda: served.ingest_service._capacity_freed._waiters)  # type: ignore[attr-defined]
        call.cancel()
        await eventually(lambda: not served.ingest_service._capacity_freed._waiters)  # type: ignore[attr-defined]
        served.publisher.release()
        assert (await other).accepted == 8
        assert (await stub.Publish(batch(1), metadata=KEY)).accepted == 1
    assert b"late" not in [key for _, key, _ in served.publisher.records]


async def test_stream_over_its_rate_limit_is_slowed_down_and_keeps_its_order(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(GRANTS, "Bearer all", Grant("all", events_per_second=100.0))
    async with grpc.aio.insecure_channel(served.target) as channel:
        call = ingest_pb2_grpc.IngestStub(channel).Stream(iter([batch(20)] * 10), metadata=KEY)
        assert [answer.status async for answer in call] == [pb.PublishResponse.OK] * 10


async def test_stream_ends_at_shutdown_after_all_responses(served: Served) -> None:
    async def requests() -> AsyncIterator[Any]:
        yield batch()
        await asyncio.Event().wait()

    async with grpc.aio.insecure_channel(served.target) as channel:
        served.publisher.hold()
        call = ingest_pb2_grpc.IngestStub(channel).Stream(requests(), metadata=KEY)
        await eventually(lambda: served.publisher.held == 1)
        served.ingest_service.close()
        reading = asyncio.create_task(call.read())
        await asyncio.sleep(0.05)
        assert not reading.done()
        served.publisher.release()
        async with asyncio.timeout(60):
            assert (await reading).accepted == 2
            assert await call.read() == grpc.aio.EOF
            assert await call.code() == grpc.StatusCode.OK
        with pytest.raises(grpc.aio.AioRpcError) as e:
            await ingest_pb2_grpc.IngestStub(channel).Publish(batch(), metadata=KEY)
    assert e.value.code() == grpc.StatusCode.UNAVAILABLE


async def test_health_follows_the_gateway_and_reflection_lists_the_service(served: Served) -> None:
    async with grpc.aio.insecure_channel(served.target) as channel:
        health = health_pb2_grpc.HealthStub(channel)
        request = health_pb2.HealthCheckRequest(service="fluvial.v1.Ingest")
        assert (await health.Check(request)).status == health_pb2.HealthCheckResponse.SERVING
        await set_serving(served.health, False)
        assert (await health.Check(request)).status == health_pb2.HealthCheckResponse.NOT_SERVING
        asked = reflection_pb2.ServerReflectionRequest(list_services="")
        call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(iter([asked]))
        answers = [a async for a in call]
    names = {s.name for a in answers for s in a.list_services_response.service}
    assert {"fluvial.v1.Ingest", "grpc.health.v1.Health"} <= names
