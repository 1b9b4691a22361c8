"""Devices without a set clock: live messages get the time of receipt, senders that get a response get a rejection."""

import json
from typing import Any

import httpx
import pytest

from fluvial.base.web.keys import Grant
from fluvial.producers.convert.mapping import PayloadMapping, load_mappings
from fluvial.producers.convert.written_values import EpochMs
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.ingest import IngestService
from fluvial.producers.gateway.metrics import BridgeCounts
from fluvial.producers.gateway.mqtt import MqttMessageParser
from fluvial.producers.gateway.mqtt_delivery import MqttMessage
from fluvial.producers.gateway.mqtt_routes import parse_routes
from fluvial.producers.gateway.sparkplug import SparkplugDecoder
from fluvial.producers.gateway.validation import UNSET_CLOCK_MS
from fluvial.schemas import sparkplug_pb2
from support.gateway_ingest import (
    NOW_MS,
    READINGS,
    HeldPublisher,
    event_validator,
    ingest_service,
    published_readings,
    reading,
)

FIELDS = {READINGS: ["sensor_id", "site", "metric", "event_time", "value", "unit", "sequence"]}
MAPPINGS = load_mappings(None) | {
    "local": PayloadMapping.model_validate({"fields": {"event_time": "{at}"}, "time_zone": "America/Chicago"})
}
ROUTES = f"shelly, local/{{sensor_id}}=local, plain/{{sensor_id}}={READINGS}, spBv1.0/#={READINGS}"
AHEAD_MS = NOW_MS + 3_600_000


def mqtt_events(ingest: IngestService, topic: str, payload: Any) -> list[Any]:
    routes = parse_routes(ROUTES, FIELDS, MAPPINGS)
    parser = MqttMessageParser(ingest, routes, SparkplugDecoder(), BridgeCounts(), lambda _: None)
    body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    events, _ = parser.events_of([MqttMessage(topic, body, 1, 1, 1, NOW_MS)], 0, NOW_MS)[READINGS]
    return events


def sparkplug_birth(timestamp_ms: int) -> bytes:
    metric = sparkplug_pb2.Payload.Metric(name="t", datatype=10, double_value=1.5)
    return bytes(sparkplug_pb2.Payload(timestamp=timestamp_ms, seq=0, metrics=[metric]).SerializeToString())


@pytest.mark.parametrize(
    ("topic", "payload"),
    [
        ("smoke/events/rpc", {"params": {"ts": 1.33, "smoke:0": {"id": 0, "alarm": True}}}),
        ("smoke/events/rpc", {"params": {"ts": AHEAD_MS / 1000, "smoke:0": {"id": 0, "alarm": True}}}),
        ("plug/events/rpc", {"params": {"ts": 2 * 365 * 86_400.5, "switch:0": {"id": 0, "apower": 7}}}),
        ("local/s1", {"at": "1970-01-01T00:30:48", "t": 1}),
        ("local/s1", {"at": "2027-01-15T09:00:00", "t": 1}),
        ("plain/s1", reading(event_time="1970-01-01T00:00:07+01:00")),
        ("plain/s1", reading(event_time=1848)),
        ("plain/s1", reading(event_time=AHEAD_MS * 1000)),
        ("plain/s1", [{"n": "t", "v": 1, "t": AHEAD_MS / 1000}]),
        ("spBv1.0/plant/NBIRTH/edge", sparkplug_birth(1848)),
        ("spBv1.0/plant/NBIRTH/edge", sparkplug_birth(AHEAD_MS)),
    ],
)
def test_live_message_gets_the_time_of_receipt(topic: str, payload: Any, caplog: pytest.LogCaptureFixture) -> None:
    ingest = ingest_service(HeldPublisher())
    events = [event for _ in range(2) for event in mqtt_events(ingest, topic, payload)]
    assert [event["event_time"] for event in events] == [NOW_MS, NOW_MS]
    assert events[0]["sequence"] != events[1]["sequence"]
    assert ingest.topics[READINGS].from_objects(events, NOW_MS).accepted == 2
    assert ingest.live_messages.times_replaced == 2
    assert caplog.text.count("the time of receipt is used") == 1


@pytest.mark.parametrize("time", [NOW_MS - 86_400_000, NOW_MS // 1000 + 300, "1975-05-01T00:00:00Z", "soon", 10**30])
def test_other_times_are_not_replaced(time: Any) -> None:
    event = reading(event_time=time)
    assert mqtt_events(ingest_service(HeldPublisher()), "plain/s1", event) == [event]


def test_history_of_a_device_without_a_clock_is_not_moved_to_one_instant() -> None:
    ingest = ingest_service(HeldPublisher())
    message = [reading(event_time=60), reading(event_time=120), reading(metric="battery", event_time=120, sequence=7)]
    events = mqtt_events(ingest, "plain/s1", message)
    assert [rejected.index for rejected in ingest.topics[READINGS].from_objects(events, NOW_MS).rejected] == [0, 1]
    assert (events[2]["event_time"], events[2]["sequence"]) == (NOW_MS, 7)


async def test_http_replaces_times_only_in_mapped_messages() -> None:
    async def ready() -> str | None:
        return None

    publisher = HeldPublisher()
    app = http_app(ingest_service(publisher), lambda _: Grant("any"), ready, max_body_bytes=9999, mappings=MAPPINGS)
    url = f"/v1/topics/{READINGS}/events"
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway") as http:
        answer = await http.post(url, json=reading(event_time="1970-01-01T00:30:48Z"))
        assert "the clock of the device is not set" in answer.json()["rejected"][0]["reason"]
        await http.post(f"{url}?mapping=shelly&sensor_id=s", json={"params": {"ts": 1.33, "tC": 20}})
        assert "fluvial_gateway_times_replaced_total 1.0" in (await http.get("/metrics")).text
    assert [event["event_time"] for event in published_readings(publisher)] == [NOW_MS]


@pytest.mark.parametrize("edge_ms", [UNSET_CLOCK_MS.start, UNSET_CLOCK_MS.stop, NOW_MS + 300_000])
def test_exactly_the_times_that_would_be_rejected_are_implausible(edge_ms: int) -> None:
    validator, times = event_validator(), range(edge_ms - 2, edge_ms + 3)
    batch = validator.from_objects([reading(event_time=EpochMs(ms)) for ms in times], NOW_MS)
    assert [times[r.index] for r in batch.rejected] == [
        ms for ms in times if not validator.is_plausible_time(ms, NOW_MS)
    ]
