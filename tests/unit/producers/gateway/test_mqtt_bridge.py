"""The bridge without a broker: the way of messages to Kafka as events or as dead letters."""

import asyncio
import json
from typing import Any

import pytest

from fluvial.base.formats.avro.schema import load_schema
from fluvial.errors import PublishError
from fluvial.producers.convert.mapping import load_mappings
from fluvial.producers.convert.privacy import PseudonymKey, privacy_rules
from fluvial.producers.event_topics import event_fields
from fluvial.producers.gateway import mqtt, mqtt_delivery
from fluvial.producers.gateway.ingest import BatchRejectedError
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttBridge
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.mqtt_routes import MqttRoute
from support.gateway_ingest import (
    NOW_MS,
    POSTS,
    READINGS,
    HeldPublisher,
    RejectedMessages,
    event_validator,
    ingest_service,
)
from support.transport import eventually

ROUTES = (
    MqttRoute("plants/{sensor_id}/{metric}", READINGS),
    MqttRoute("posts/{author_id}", POSTS),
    MqttRoute("zigbee2mqtt/{sensor_id#}", READINGS, load_mappings(None)["zigbee2mqtt"]),
)


class Bridged:
    """A bridge with a client that is never connected."""

    def __init__(self, **options: Any) -> None:
        self.publisher, self.counts, self.kept = HeldPublisher(), BridgeCounts(), RejectedMessages()
        self.ingest_service = ingest_service(self.publisher, **options)
        self.bridge = MqttBridge(
            self.ingest_service, ROUTES, self.kept, self.counts, url="mqtt://nowhere:1", client_id="c", group="g"
        )
        self.stop = asyncio.Event()

    async def deliver(self, *messages: tuple[str, bytes]) -> bool:
        batch = [MqttMessage(t, p, n, 1, 0, NOW_MS) for n, (t, p) in enumerate(messages)]
        return await self.bridge._deliver(batch, self.stop)


async def test_valid_messages_are_delivered_and_invalid_ones_stored_once() -> None:
    b = Bridged()
    bad = json.dumps([{"value": "warm"}, {"value": "cold"}, {"value": 1, "event_time": NOW_MS}]).encode()
    assert await b.deliver(("plants/s/t", b"1.5"), ("plants/s/t", bad), ("plants/s/t", b"rubbish"))
    assert [(m.payload, m.events) for m in b.kept] == [(bad, 2), (b"rubbish", 1)]
    assert len(b.publisher.records) == 2
    assert b.counts.messages.counts == {("delivered",): 1, ("rejected",): 2}


def test_password_is_read_again_for_every_connection() -> None:
    passwords = ["old", "new"]
    bridge = MqttBridge(
        ingest_service(HeldPublisher()), ROUTES, RejectedMessages(), BridgeCounts(), url="mqtt://nowhere:1", client_id="c",
        group="g", username="u", password=lambda: passwords.pop(0),
    )  # fmt: skip
    assert bridge._client.password == "old"
    assert bridge._client.on_pre_connect is not None
    bridge._client.on_pre_connect(bridge._client, None)
    assert bridge._client.password == "new"


async def test_long_message_is_submitted_in_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mqtt_delivery, "PART_EVENTS", 10)
    b = Bridged(max_in_flight=10)
    assert await b.deliver(("plants/s/t", json.dumps([{"value": i, "event_time": NOW_MS} for i in range(25)]).encode()))
    assert len(b.publisher.records) == 25


async def test_part_that_is_too_large_is_split() -> None:
    b = Bridged(max_in_flight=10)
    assert await b.deliver(("plants/s/t", json.dumps([{"value": 1, "event_time": NOW_MS}] * 45).encode()))
    assert (len(b.publisher.records), b.kept) == (45, [])


async def test_permanently_rejected_message_is_stored_and_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    b = Bridged()

    async def denied(*_: Any, request_id: Any) -> None:
        raise BatchRejectedError("denied", "not you")

    monkeypatch.setattr(b.ingest_service, "submit", denied)
    assert await b.deliver(("plants/s/t", json.dumps([{"value": 1, "event_time": NOW_MS}] * 11).encode()))
    assert [(m.events, m.reason) for m in b.kept] == [(11, "not you")]


async def test_message_that_causes_an_internal_error_is_rejected_alone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    b = Bridged()
    validate = b.ingest_service.topics[READINGS].from_objects

    def failing(objects: Any, now_ms: int, *, prefix: str = "") -> Any:
        if any(o.get("unit") == "secret" for o in objects):
            raise KeyError("secret")
        return validate(objects, now_ms, prefix=prefix)

    monkeypatch.setattr(b.ingest_service.topics[READINGS], "from_objects", failing)
    bad = json.dumps({"value": 1, "event_time": NOW_MS, "unit": "secret"}).encode()
    assert await b.deliver(("plants/a/t", b"1"), ("plants/b/t", bad), ("plants/c/t", b"3"))
    assert [k for _, k, _ in b.publisher.records] == [b"a", b"c"]
    assert [m.payload for m in b.kept] == [bad]
    assert "KeyError" in caplog.text
    assert "secret" not in caplog.text


async def test_nothing_is_acknowledged_before_kafka_has_its_events_and_dead_letters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mqtt_delivery, "RETRY_SECONDS", (0.01, 0.02))
    b, attempts = Bridged(), list[Any]()

    async def keep(table: str, messages: Any) -> None:
        assert not delivering.done()
        attempts.append(messages)
        if len(attempts) < 3:
            raise PublishError("not acknowledged", hint="again")
        b.kept += messages

    b.bridge._deliveries._reject = keep
    b.publisher.hold()
    delivering = asyncio.create_task(b.deliver(("plants/s/t", b"1"), ("plants/s/t", b"rubbish")))
    await eventually(lambda: b.publisher.held == 1)
    b.publisher.fail()
    await eventually(lambda: b.publisher.held == 1)  # it is retried
    b.publisher.release()
    assert await delivering
    assert len(b.kept) == 1
    assert attempts == [b.kept] * 3  # so copies in Kafka count as one dead letter


async def test_rate_limit_of_keys_does_not_apply_to_the_broker() -> None:
    b = Bridged(events_per_second=1.0)
    async with asyncio.timeout(30):
        for n in range(20):
            assert await b.deliver(*[("plants/s/t", str(n).encode())] * 10)
    assert len(b.publisher.records) == 200


async def test_stopping_bridge_leaves_undelivered_messages_with_the_broker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mqtt_delivery, "RETRY_SECONDS", (0.01, 0.02))
    b = Bridged()
    b.ingest_service.close()
    b.stop.set()
    assert not await b.deliver(("plants/s/t", b"1"))


async def test_rejected_messages_with_private_fields_are_stored_without_content() -> None:
    b = Bridged()
    fields = event_fields(load_schema("fluvial.social.SocialPost"))
    hidden = privacy_rules(POSTS, fields, PseudonymKey("a", b"k" * 32), "social.posts:author_id", "")
    b.ingest_service.topics = {**b.ingest_service.topics, POSTS: event_validator(POSTS, hidden)}
    messages = ("posts/alice", b'"alice was here"'), ("posts/alice", b'{"alice": "was here"}'), ("friends/alice", b"1")
    assert await b.deliver(*messages)
    assert "alice" not in repr(b.kept)
    assert [m.topic for m in b.kept] == ["posts/{author_id}", "posts/{author_id}", ""]


async def test_queued_message_without_a_route_is_rejected() -> None:
    b = Bridged()
    assert await b.deliver(("friends/alice", b"1"), ("plants/s/t", b"1"))
    assert [(m.topic, m.payload, m.reason) for m in b.kept] == [("friends/alice", b"1", "no route matches its topic")]
    assert len(b.publisher.records) == 1


async def test_message_of_which_no_value_is_stored_is_rejected() -> None:
    b = Bridged()
    messages = [
        ("zigbee2mqtt/button", b'{"action": "single"}'),
        ("zigbee2mqtt/button", b'{"action": "single", "battery": 97}'),
        ("zigbee2mqtt/bridge/state", b'{"state": "online"}'),
    ]
    assert await b.deliver(*messages)
    assert [(m.payload, m.key, m.reason) for m in b.kept] == [
        (messages[0][1], "button", 'no column takes its values: "action"')
    ]
    assert b.counts.messages.counts == {("delivered",): 1, ("rejected",): 1, ("ignored",): 1}


async def test_messages_at_qos_0_are_dropped_and_counted_when_the_queue_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class ReceivedMessage:
        topic, payload, mid, dup, retain = "plants/s/t", b"1", 1, False, False

        def __init__(self, qos: int) -> None:
            self.qos = qos

    monkeypatch.setattr(mqtt, "QUEUED_MESSAGES", 5)
    b = Bridged()
    b.bridge._loop = asyncio.get_running_loop()
    for _ in range(8):
        b.bridge._on_message(b.bridge._client, None, ReceivedMessage(0))  # type: ignore[arg-type]
    b.bridge._on_message(b.bridge._client, None, ReceivedMessage(1))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    assert len(b.bridge._received) == 6
    assert b.counts.messages.counts == {("dropped",): 3}
