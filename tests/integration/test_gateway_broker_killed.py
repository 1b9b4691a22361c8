"""Events that the gateway acknowledges are in Kafka, even if the broker is paused or killed."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import httpx
import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import Publisher
from fluvial.operations.cluster import LocalCluster
from fluvial.schemas import ingest_pb2 as pb
from fluvial.schemas import ingest_pb2_grpc
from fluvial.settings import KafkaSettings
from support.gateway_endpoints import Endpoints, endpoints
from support.gateway_ingest import NOW_MS
from support.logged_sensors import READINGS as TOPIC
from support.transport import ends

# ruff: noqa: ASYNC110 — the tests wait for events in other processes
pytestmark = [pytest.mark.extended, pytest.mark.integration]

EVENTS = f"/v1/topics/{TOPIC}/events"
KEY = (("authorization", "Bearer all"),)
PAUSE_SECONDS = 0.02


class Sender:
    """A sender of batches, with their acknowledgements and rejections."""

    def __init__(self, number: int) -> None:
        self.next = number * 1_000_000
        self.acknowledged: set[int] = set()
        self.rejections: list[Any] = []

    def batch(self) -> list[int]:
        self.next += 20
        return list(range(self.next - 20, self.next))


async def send_http(sender: Sender, gateway: Endpoints, stop: asyncio.Event) -> None:
    url = f"http://127.0.0.1:{gateway.http[1]}{EVENTS}"
    async with httpx.AsyncClient(timeout=20, headers=dict(KEY)) as http:
        while not stop.is_set():
            batch = sender.batch()
            events = [
                {"sensor_id": "s", "metric": "t", "event_time": NOW_MS, "value": 1.0, "unit": f"#{n}"} for n in batch
            ]
            response = await http.post(url, json=events)
            if response.status_code == 200:
                assert response.json()["accepted"] == len(batch)
                sender.acknowledged.update(batch)
            else:
                assert (response.status_code, response.headers["retry-after"]) == (503, "5")
                sender.rejections.append(response.json()["type"])
            await asyncio.sleep(PAUSE_SECONDS)


def publish_request(batch: list[int], sensor: str = "s", now_ms: int = NOW_MS) -> Any:
    events = [
        pb.SensorReading(sensor_id=sensor, metric="t", event_time_ms=now_ms, value=1.0, unit=f"#{n}", sequence=n)
        for n in batch
    ]
    return pb.PublishRequest(topic=TOPIC, readings=pb.SensorReadings(events=events))


async def send_grpc(sender: Sender, gateway: Endpoints, stop: asyncio.Event) -> None:
    async with grpc.aio.insecure_channel(gateway.grpc) as channel:
        stub = ingest_pb2_grpc.IngestStub(channel)
        while not stop.is_set():
            batch = sender.batch()
            try:
                response = await stub.Publish(publish_request(batch), metadata=KEY, timeout=20)
            except grpc.aio.AioRpcError as e:
                sender.rejections.append((e.code(), int(dict(e.trailing_metadata() or ())["retry-after-ms"]) > 0))
            else:
                assert response.accepted == len(batch)
                sender.acknowledged.update(batch)
            await asyncio.sleep(PAUSE_SECONDS)


async def send_stream(sender: Sender, gateway: Endpoints, stop: asyncio.Event) -> None:
    sent: list[list[int]] = []

    async def requests() -> AsyncIterator[Any]:
        while not stop.is_set():
            sent.append(sender.batch())
            yield publish_request(sent[-1])
            await asyncio.sleep(PAUSE_SECONDS)

    async with grpc.aio.insecure_channel(gateway.grpc) as channel:
        index = 0
        async for response in ingest_pb2_grpc.IngestStub(channel).Stream(requests(), metadata=KEY):
            if response.status == pb.PublishResponse.OK:
                sender.acknowledged.update(sent[index])
            else:
                assert response.status in (pb.PublishResponse.UNAVAILABLE, pb.PublishResponse.BUSY), response
                sender.rejections.append(response.status)
            index += 1
        assert index == len(sent)  # every batch has a response, in order


async def wait_for_acknowledgements(senders: list[Sender], n: int = 200) -> None:
    """Wait until n more events of every sender are acknowledged."""
    targets = [len(sender.acknowledged) + n for sender in senders]
    async with asyncio.timeout(300):
        while any(len(sender.acknowledged) < target for sender, target in zip(senders, targets, strict=True)):
            await asyncio.sleep(0.02)


async def wait_for_rejections(senders: list[Sender]) -> None:
    """Wait until every sender has another rejected batch."""
    before = [len(sender.rejections) for sender in senders]
    async with asyncio.timeout(300):
        while any(len(sender.rejections) <= b for sender, b in zip(senders, before, strict=True)):
            await asyncio.sleep(0.02)


@pytest.mark.trial
async def test_acknowledged_events_are_in_kafka_after_the_broker_is_paused_and_killed(
    own_broker: LocalCluster,
) -> None:
    broker, kafka = own_broker, own_broker.settings.kafka
    admin = AdminClient(librdkafka_config(kafka))
    admin.create_topics([NewTopic(TOPIC, 2, 1)])[TOPIC].result(30)
    stop, senders = asyncio.Event(), [Sender(i) for i in range(3)]
    async with Publisher(kafka) as publisher, endpoints(publisher=publisher, ack_timeout_seconds=1.5) as gateway:
        tasks = [
            asyncio.create_task(send(sender, gateway, stop))
            for send, sender in zip((send_http, send_grpc, send_stream), senders, strict=True)
        ]
        await wait_for_acknowledgements(senders)
        broker.pause("kafka-1")
        await wait_for_rejections(senders)
        broker.resume("kafka-1")
        await wait_for_acknowledgements(senders)
        await asyncio.to_thread(broker.kill, "kafka-1")
        await wait_for_rejections(senders)
        await asyncio.to_thread(broker.start_server, "kafka-1")
        await wait_for_acknowledgements(senders)
        stop.set()
        await asyncio.gather(*tasks)
    assert set(senders[1].rejections) == {(grpc.StatusCode.UNAVAILABLE, True)}
    acknowledged = set().union(*(sender.acknowledged for sender in senders))
    assert acknowledged <= numbers_in_kafka(kafka)


def numbers_in_kafka(kafka: KafkaSettings) -> set[int]:
    consumer = Consumer(librdkafka_config(kafka) | {"group.id": "reader", "enable.auto.commit": False})
    end_offsets = ends(kafka, TOPIC, 2)
    consumer.assign([TopicPartition(TOPIC, p, 0) for p in range(2)])
    found: set[int] = set()
    remaining = sum(end_offsets)
    while remaining > 0:
        for message in consumer.consume(10_000, 10):
            value = message.value() or b""
            found.add(int(value.rpartition(b"#")[2].split(b"\x00")[0].split(b"\x02")[0]))
            remaining -= 1
    consumer.close()
    return found
