"""MQTT routes and plain payloads, without a broker."""

import json

import pytest

from fluvial.errors import SettingsError
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.mqtt_routes import MqttRoute, parse_routes
from support.gateway_ingest import NOW_MS, read_live_message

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
    [number] = read_live_message(LEVELS, b"21.5")
    assert number == {**LEVELS, "value": 21.5, "event_time": NOW_MS, "sequence": number["sequence"]}
    event = {"value": 1, "event_time": NOW_MS - 5}
    assert read_live_message(LEVELS, json.dumps(event).encode()) == [LEVELS | event]
    first, second = read_live_message(LEVELS, b'[{"value": 1}, {"value": 2}]')
    assert [(e["value"], e["event_time"]) for e in (first, second)] == [(1, NOW_MS), (2, NOW_MS)]
    assert number["sequence"] < first["sequence"] < second["sequence"]
    (reading,) = read_live_message({"sensor_id": "s1"}, b'[{"n": "x:temp", "v": 3, "t": -1}]')
    assert reading.pop("sequence") > 0
    assert reading == {"sensor_id": "s1", "metric": "temp", "value": 3, "event_time": NOW_MS - 1000, "unit": None}


def test_senml_names_are_metrics_if_the_topic_names_the_sensor() -> None:
    pack = b'[{"n": "temperature", "v": 1}, {"n": "humidity", "v": 2}, {"n": "urn:dev:ow:10e2073a01080063", "v": 3}]'
    found = read_live_message({"sensor_id": "s1"}, pack)
    assert [(e["sensor_id"], e["metric"]) for e in found] == [
        ("s1", "temperature"),
        ("s1", "humidity"),
        ("s1", "value"),
    ]


@pytest.mark.parametrize(
    "payload", [b"", b"\xff", b'"text"', b"true", b"null", b"[5]", b'{"sensor_id": "other"}', b"[" * 10_000]
)
def test_invalid_payloads_are_rejected(payload: bytes) -> None:
    (found,) = read_live_message(LEVELS, payload)
    assert isinstance(found, UnparsedEvent)
