"""MQTT routes and plain payloads, without a broker."""

from itertools import count

import pytest

from fluvial.errors import SettingsError
from fluvial.producers.gateway.mqtt_routes import MqttRoute, parse_events, parse_routes
from fluvial.producers.gateway.validation import UnparsedEvent
from support.gateway_ingest import NOW_MS

FIELDS = {"iot.readings": ["sensor_id", "site", "metric", "event_time", "value"], "social.posts": ["text"]}


def test_topic_levels_become_fields() -> None:
    (route,) = parse_routes("plants/{site}/+/{sensor_id}/{metric}=iot.readings", FIELDS)
    assert route.filter == "plants/+/+/+/+"
    assert route.match("plants/p7/x/s1/temp") == {"site": "p7", "sensor_id": "s1", "metric": "temp"}
    assert route.match("plants/p7/x/s1") is None
    assert route.match("plants/p7/x/s1/temp/more") is None
    assert route.match("other/p7/x/s1/temp") is None
    assert MqttRoute("a/#", "t").match("a/b/c") == {}
    assert len(parse_routes("a/{site}/x=iot.readings, a/{site}/y=iot.readings, a/{site}=iot.readings", FIELDS)) == 3


@pytest.mark.parametrize(
    "setting",
    ["", "plants/{site}", "a/{nothing}=iot.readings", "a=none", "/a=iot.readings", "$SYS/#=iot.readings",
     "a/#/b=iot.readings", "a/x{site}=iot.readings", "plants#=iot.readings", "a/x+=iot.readings", "a/+#=iot.readings",
     "a/{site}=iot.readings, a/b=iot.readings", "a/#=iot.readings, a=iot.readings", "+/x=iot.readings, a/{site}=social.posts"],
)  # fmt: skip
def test_invalid_routes_are_rejected(setting: str) -> None:
    with pytest.raises(SettingsError):
        parse_routes(setting, FIELDS)


LEVELS = {"sensor_id": "s1", "metric": "t"}


def test_plain_payloads() -> None:
    numbers = count(7)
    assert parse_events(LEVELS, b"21.5", NOW_MS) == [{**LEVELS, "value": 21.5, "event_time": NOW_MS}]
    assert parse_events(LEVELS, b'{"value": 1, "event_time": 5}', NOW_MS) == [{**LEVELS, "value": 1, "event_time": 5}]
    assert parse_events(LEVELS, b'[{"value": 1}, {"value": 2}]', NOW_MS) == [
        {**LEVELS, "value": 1},
        {**LEVELS, "value": 2},
    ]
    assert [e["sequence"] for _ in range(2) for e in parse_events(LEVELS, b"21.5", NOW_MS, numbers)] == [7, 8]
    (reading,) = parse_events({"sensor_id": "s1"}, b'[{"n": "x:temp", "v": 3, "t": -1}]', NOW_MS, numbers)
    assert reading == {"sensor_id": "s1", "metric": "temp", "value": 3, "event_time": NOW_MS - 1000, "unit": None}


def test_senml_names_are_metrics_if_the_topic_names_the_sensor() -> None:
    pack = b'[{"n": "temperature", "v": 1}, {"n": "humidity", "v": 2}, {"n": "urn:dev:ow:10e2073a01080063", "v": 3}]'
    found = parse_events({"sensor_id": "s1"}, pack, NOW_MS)
    assert [(e["sensor_id"], e["metric"]) for e in found] == [
        ("s1", "temperature"),
        ("s1", "humidity"),
        ("s1", "value"),
    ]


@pytest.mark.parametrize(
    "payload", [b"", b"\xff", b'"text"', b"true", b"null", b"[5]", b'{"sensor_id": "other"}', b"[" * 10_000]
)
def test_invalid_payloads_are_rejected(payload: bytes) -> None:
    (found,) = parse_events(LEVELS, payload, NOW_MS)
    assert isinstance(found, UnparsedEvent)
