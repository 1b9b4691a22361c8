"""A batch with an idempotency key is stored once: at any rate, and whatever has become of its first attempt."""

import asyncio
import tracemalloc
from contextlib import asynccontextmanager

import grpc
import httpx
import pytest

from fluvial.base.transport.bulk import BulkPublisher
from fluvial.base.web.keys import Grant
from fluvial.producers.gateway import mqtt_delivery
from fluvial.producers.gateway.grpc_service import grpc_server
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.idempotency import GENERATION_SECONDS, ResponseStore, StoredResponse
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt_delivery import MqttDelivery, MqttMessage
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import GatewaySettings
from support.gateway_ingest import NOW_MS, READINGS, HeldPublisher, ingest_service, reading
from support.messages import read_to_end
from support.mock_kafka import mock_kafka
from support.transport import eventually

TEN_MINUTES = 600.0


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


@asynccontextmanager
async def serving(service):
    """Yield a function that posts events with an idempotency key. Any name is a valid API key."""
    app = http_app(service, lambda header: Grant(header.removeprefix("Bearer ")), None, max_body_bytes=8 << 20)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway") as client:

        async def post(key, events=None, sender="school", path=f"/v1/topics/{READINGS}/events", content=None):
            headers = {"Idempotency-Key": key, "Authorization": f"Bearer {sender}"}
            return await client.post(path, json=events, content=content, headers=headers)

        yield post


def is_replayed(response):
    return response.headers.get("idempotent-replayed") == "true"


def test_responses_are_kept_for_ten_minutes_and_then_freed():
    clock = Clock()
    store = ResponseStore(1 << 20, clock)
    digests = [store.compute_digest("school", READINGS, str(second)) for second in range(2_000)]
    for second, digest in enumerate(digests):
        clock.now = second
        assert store.find(digest) is None
        store.add("school", digest, StoredResponse(second, accepted=1))
        if (first := second - int(TEN_MINUTES)) >= 0:
            assert store.find(digests[first]) == StoredResponse(first, accepted=1)
    clock.now += TEN_MINUTES + GENERATION_SECONDS
    assert store.used_bytes == 0


def test_default_memory_holds_ten_thousand_requests_a_second_and_is_not_underestimated():
    store = ResponseStore(GatewaySettings().idempotency_bytes)
    store.add("school", bytes(12), StoredResponse(0, 1))
    tracemalloc.start()
    requests = 40_000
    for number in range(requests):
        store.add("school", store.compute_digest("school", READINGS, str(number)), StoredResponse(number, 1))
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert allocated_bytes < store.used_bytes + (600 << 10)  # the headers of the buckets
    assert store.used_bytes / requests * 10_000 * (TEN_MINUTES + GENERATION_SECONDS) < store.largest_share


def test_the_largest_user_is_refused_first():
    store = ResponseStore(1_000_000)
    assert store.reserve("steady", 200_000)
    while store.reserve("flood", 100):
        pass
    assert store.reserve("steady", 50_000)
    assert store.reserve("new", 50_000)
    assert not store.reserve("flood", 100)


async def test_many_rejected_events_neither_evict_a_response_nor_lose_their_own():
    publisher = HeldPublisher()
    async with serving(ingest_service(publisher, max_in_flight=100_000)) as post:
        misspelled = [{"Sensor": "b"}] * 10_001
        await post("one", reading())
        first = await post("other", misspelled)
        assert is_replayed(await post("one", reading()))
        second = await post("other", misspelled)
    assert (second.status_code, second.json(), is_replayed(second)) == (422, first.json(), True)
    assert len(publisher.records) == 1


async def test_full_share_refuses_new_requests_of_that_sender_and_forgets_nothing():
    publisher, clock = HeldPublisher(), Clock()
    events = [reading(), {}]
    async with serving(ingest_service(publisher, responses=ResponseStore(100_000, clock))) as post:
        statuses = [(await post(str(number), events)).status_code for number in range(100)]
        accepted = statuses.index(429)
        assert statuses == [200] * accepted + [429] * (100 - accepted)
        assert len(publisher.records) == accepted
        assert all([is_replayed(await post(str(number), events)) for number in range(accepted)])
        assert (await post("0", events, sender="library")).status_code == 200
        assert (await post("large", [reading()] * 5_000, sender="library")).status_code == 413
        clock.now = TEN_MINUTES + GENERATION_SECONDS
        assert (await post("99", events)).status_code == 200


@pytest.mark.parametrize("is_acknowledged_first", [True, False])
async def test_retry_after_a_timeout_gets_the_outcome_of_the_first_attempt(is_acknowledged_first):
    publisher = HeldPublisher()
    service = ingest_service(publisher, ack_timeout_seconds=0.05)
    async with serving(service) as post:
        publisher.hold()
        assert [(await post("one", reading())).status_code for _ in range(2)] == [503, 503]
        assert (await post("one", reading(value=2.0))).status_code == 422
        publisher.release()
        if is_acknowledged_first:
            await eventually(lambda: not service.waiting)
        response = await post("one", reading())
    assert (response.json()["accepted"], is_replayed(response), len(publisher.records)) == (1, True, 1)


async def test_attempt_outlives_a_sender_that_leaves():
    publisher = HeldPublisher()
    async with serving(ingest_service(publisher)) as post:
        publisher.hold()
        first = asyncio.create_task(post("one", reading()))
        await eventually(lambda: publisher.held == 1)
        first.cancel()
        retries = asyncio.gather(*(post("one", reading()) for _ in range(20)))
        publisher.release()
        assert {response.json()["accepted"] for response in await retries} == {1}
    assert len(publisher.records) == 1


@pytest.mark.slow
async def test_retry_after_a_partial_failure_publishes_only_the_failed_records():
    events = [reading(sensor_id=f"s{number}") for number in range(20)] * 2
    with mock_kafka() as kafka:
        kafka.create_topic(READINGS, partitions=2)
        kafka.take_away(READINGS, 1)
        async with (
            BulkPublisher(kafka.settings, timeout_seconds=2.0) as publisher,
            serving(ingest_service(publisher)) as post,
        ):
            assert (await post("one", [*events, {}])).status_code == 503
            kafka.give_back(READINGS, 1)
            while (response := await post("one", [*events, {}])).status_code == 503:
                pass
            assert (response.json()["accepted"], len(response.json()["rejected"])) == (40, 1)
            assert is_replayed(await post("one", [*events, {}]))
        keys = [message.key().decode() for message in read_to_end(kafka.settings, READINGS, 2)]
    assert sorted(keys) == sorted(event["sensor_id"] for event in events)


async def test_line_protocol_is_stored_once():
    publisher = HeldPublisher()
    async with serving(ingest_service(publisher, max_in_flight=2)) as post:
        body = b"air,host=a t=1\nair,host=b t=2\nnonsense\nair,host=c t=3"
        first, second = [await post("one", path="/api/v2/write", content=body) for _ in range(2)]
    assert "line 3" in first.text
    assert (second.text, len(publisher.records)) == (first.text, 3)


async def test_grpc_batches_are_stored_once():
    def batch(batch_id, value=1.0):
        events = [pb.SensorReading(sensor_id="s", metric="t", event_time_ms=NOW_MS, value=value)]
        return pb.PublishRequest(batch_id=batch_id, topic=READINGS, readings=pb.SensorReadings(events=events))

    publisher = HeldPublisher()
    server, _ = grpc_server(ingest_service(publisher), lambda _: Grant("a"), window_bytes=9999, max_message_bytes=9999)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    metadata = [("idempotency-key", "one")]
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = ingest_pb2_grpc.IngestStub(channel)
            await stub.Publish(batch("a"), metadata=metadata)
            retry = stub.Publish(batch("b"), metadata=metadata)
            assert (await retry).accepted == 1
            assert (await retry.trailing_metadata())["idempotent-replayed"] == "true"
            with pytest.raises(grpc.aio.AioRpcError, match="another body"):
                await stub.Publish(batch("a", 2.0), metadata=metadata)
            assert len(publisher.records) == 1
            for names in (["a", "b"], ["b", "c", ""]):
                responses = [one async for one in stub.Stream(map(batch, names), metadata=metadata)]
                assert [response.accepted for response in responses] == [len(name) for name in names]
            assert len(publisher.records) == 4
    finally:
        await server.stop(0)


async def test_mqtt_messages_are_not_published_again_while_kafka_is_slow(monkeypatch):
    monkeypatch.setattr(mqtt_delivery, "RETRY_SECONDS", (0.001, 0.001))
    publisher = HeldPublisher()
    service = ingest_service(publisher, ack_timeout_seconds=0.01)
    delivery = MqttDelivery(service, (), lambda messages: None, BridgeCounts())
    publisher.hold()
    message = MqttMessage("a", b"", 1, 1, 1, NOW_MS)
    delivering = asyncio.create_task(delivery.deliver(READINGS, [reading()], [message], asyncio.Event()))
    await eventually(lambda: service.counts.get((READINGS, "unavailable"), 0) >= 3)
    publisher.release()
    assert await delivering
    assert len(publisher.records) == 1
