"""Payload mappings: messages of common devices, mappings of one's own, and a test without a broker."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
from typer.testing import CliRunner

from fluvial.base.web.keys import Grant
from fluvial.cli import build_app
from fluvial.errors import SettingsError
from fluvial.producers.convert.mapping import PayloadMapping, load_mappings
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.http_app import http_app
from fluvial.producers.gateway.mqtt_routes import MqttRoute, parse_routes
from support.gateway_ingest import (
    NOW_MS,
    HeldPublisher,
    event_validator,
    ingest_service,
    published_readings,
    read_live_message,
)

FIELDS = {"iot.readings": ["sensor_id", "site", "metric", "event_time", "value", "unit", "sequence"]}
PRESETS = load_mappings(None)
NOW_ISO = "2027-01-15T08:00:00"  # NOW_MS in UTC
SENT_MS = NOW_MS - 5_000


def test_now_is_the_same_in_both_forms() -> None:
    from datetime import datetime

    assert datetime.fromisoformat(NOW_ISO + "Z").timestamp() * 1000 == NOW_MS


def readings(routes: tuple[MqttRoute, ...], topic: str, payload: Any) -> list[Any]:
    """Return the readings of a message, with reasons for rejected ones."""
    body = payload.encode() if isinstance(payload, str) else json.dumps(payload).encode()
    route, levels = next((r, found) for r in routes if (found := r.match(topic)) is not None)
    assert route.mapping is not None
    found = read_live_message(levels, body, mapping=route.mapping, topic=topic)
    rejected = event_validator().from_objects(found, NOW_MS).rejected
    return [r.reason for r in rejected] or found


def short(found: list[Any]) -> list[tuple[Any, ...]]:
    return [(e["sensor_id"], e["metric"], e["value"], e.get("unit")) for e in found]


def preset(name: str) -> Callable[[str, Any], list[Any]]:
    routes = parse_routes(name, FIELDS, PRESETS)
    return lambda topic, payload: readings(routes, topic, payload)


def test_zigbee2mqtt() -> None:
    read = preset("zigbee2mqtt")
    payload = {
        "temperature": 19.25, "humidity": 61, "linkquality": 84, "state": "ON", "occupancy": False, "action": "single",
        "battery": None, "update": {"state": "idle", "installed_version": 33}, "last_seen": SENT_MS,
    }  # fmt: skip
    found = read("zigbee2mqtt/kitchen/window", payload)
    assert short(found) == [
        ("kitchen/window", "temperature", 19.25, "°C"), ("kitchen/window", "humidity", 61, "%"),
        ("kitchen/window", "linkquality", 84, None), ("kitchen/window", "state", 1, None),
        ("kitchen/window", "occupancy", 0, None),
    ]  # fmt: skip
    assert {e["event_time"] for e in found} == {str(SENT_MS)}
    for other in ("bridge/devices", "bridge/state", "kitchen/availability", "kitchen/set", "kitchen/set/state"):
        assert read(f"zigbee2mqtt/{other}", {"n": 1}) == []
    assert read("zigbee2mqtt/kitchen", "broken {") == ["not JSON"]


def test_zigbee2mqtt_copies_for_home_assistant_are_ignored() -> None:
    read = preset("zigbee2mqtt")
    assert read("zigbee2mqtt/button/action", "single") == []
    for endpoint in ("l1", "left", "top_right", "2"):
        assert read(f"zigbee2mqtt/hall/lamp/{endpoint}", {"state": "ON", "brightness": 80}) == []
    assert short(read("zigbee2mqtt/window/left", {"contact": True, "last_seen": SENT_MS})) == [
        ("window/left", "contact", 1, None)
    ]
    for name in ("left", "action"):
        assert short(read(f"zigbee2mqtt/{name}", {"contact": True})) == [(name, "contact", 1, None)]


def test_zigbee2mqtt_warns_if_cached_states_cannot_be_recognised() -> None:
    warnings: list[str] = []
    for payload in ({"humidity": 5, "last_seen": SENT_MS}, {"humidity": 5}):
        body = json.dumps(payload).encode()
        read_live_message(
            {"sensor_id": "a"}, body, mapping=PRESETS["zigbee2mqtt"], topic="zigbee2mqtt/a", warn=warnings.append
        )
    (warning,) = warnings
    assert "set advanced.last_seen to ISO_8601" in warning


def test_tasmota_gets_the_time_of_receipt_whatever_the_default_zone() -> None:
    routes = parse_routes("tasmota", FIELDS, load_mappings(None, "Europe/Berlin"))
    (reading,) = readings(routes, "tele/cellar/SENSOR", {"Time": NOW_ISO, "DS18B20": {"Temperature": 7}})
    assert reading["event_time"] == NOW_MS


def test_tasmota() -> None:
    read = preset("tasmota")
    sensor = {"Time": NOW_ISO, "AM2301": {"Temperature": 71.2, "Humidity": 40.5}, "TempUnit": "F"}
    assert short(read("tele/cellar/SENSOR", sensor)) == [
        ("cellar", "AM2301.Temperature", 71.2, "°F"), ("cellar", "AM2301.Humidity", 40.5, "%"),
    ]  # fmt: skip
    meter = {"Time": NOW_ISO, "ENERGY": {"TotalStartTime": "2025-01-01T00:00:00", "Total": 3.5, "Power": [12, 7]}}
    assert short(read("tele/cellar/SENSOR", meter)) == [
        ("cellar", "ENERGY.Total", 3.5, "kWh"), ("cellar", "ENERGY.Power.0", 12, "W"), ("cellar", "ENERGY.Power.1", 7, "W"),
    ]  # fmt: skip
    assert ("cellar", "POWER", 1, None) in short(read("tele/cellar/STATE", {"Time": NOW_ISO, "POWER": "ON"}))


def test_shelly() -> None:
    read = preset("shelly")
    status = {
        "src": "shellyplus1pm-0a1b2c", "dst": "shellyplus1pm-0a1b2c/events", "method": "NotifyStatus",
        "params": {
            "ts": SENT_MS / 1000,
            "switch:0": {"id": 0, "apower": 41.5, "aenergy": {"by_minute": [1.5, 2.5], "minute_ts": 1, "total": 9.5}},
        },
    }  # fmt: skip
    found = read("shellyplus1pm-0a1b2c/events/rpc", status)
    assert short(found) == [
        ("shellyplus1pm-0a1b2c", "switch:0.apower", 41.5, "W"),
        ("shellyplus1pm-0a1b2c", "switch:0.aenergy.total", 9.5, "Wh"),
    ]
    event = {"method": "NotifyEvent", "params": {"ts": 1.5, "events": [{"component": "input:0", "id": 0, "ts": 1.5}]}}
    assert read("shellyplus1pm-0a1b2c/events/rpc", event) == []


def test_chirpstack() -> None:
    read = preset("chirpstack")
    uplink = {
        "deduplicationId": "x", "time": "2027-01-15T07:59:59.123456789+00:00", "fCnt": 7, "fPort": 1,
        "deviceInfo": {"applicationName": "orchard", "devEui": "00aa11bb22cc33dd"},
        "object": {"soil": {"moisture": 12.5}}, "rxInfo": [{"rssi": -90}],
    }  # fmt: skip
    (found,) = read("application/1/device/00aa11bb22cc33dd/event/up", uplink)
    assert (found["sensor_id"], found["site"], found["metric"], found["value"]) == (
        "00aa11bb22cc33dd", "orchard", "soil.moisture", 12.5,
    )  # fmt: skip
    del uplink["object"]
    (reason,) = read("application/1/device/00aa11bb22cc33dd/event/up", uplink)
    assert "codec" in reason


def test_the_things_stack() -> None:
    read = preset("ttn")
    uplink = {
        "end_device_ids": {"device_id": "tank-3", "application_ids": {"application_id": "farm"}},
        "received_at": "2027-01-15T07:59:58.5Z",
        "uplink_message": {"f_port": 1, "f_cnt": 4, "decoded_payload": {"level": 0, "open": True}},
    }  # fmt: skip
    found = read("v3/farm@ttn/devices/tank-3/up", uplink)
    assert short(found) == [("tank-3", "level", 0, None), ("tank-3", "open", 1, None)]
    assert found[0]["site"] == "farm"


def test_home_assistant() -> None:
    read = preset("homeassistant")
    topic = "homeassistant/sensor/attic_temperature/state"
    (found,) = read(topic, "17.5")
    assert short([found]) == [("sensor.attic_temperature", "state", 17.5, None)]
    assert found["event_time"] == NOW_MS
    assert read("homeassistant/switch/fan/state", "on")[0]["value"] == 1
    assert read(topic, "unavailable") == ['no column takes its values: "state"']


def test_home_assistant_discovery_keeps_the_names_of_measures() -> None:
    read, topic = preset("homeassistant"), "homeassistant/sensor/sensorBedroom/state"
    assert [e["metric"] for e in read(topic, {"temperature": 23.2, "humidity": 43.7})] == ["temperature", "humidity"]
    assert [e["metric"] for e in read(topic, {"humidity": 43.7})] == ["humidity"]


def test_metric_of_a_whole_message_does_not_merge_its_measures() -> None:
    fields = {"metric": "{kind}"}
    assert [e["metric"] for e in mapped({"kind": "air", "v": 1}, fields=fields)] == ["air"]
    assert [e["metric"] for e in mapped({"kind": "air", "t": 1, "rh": 2}, fields=fields)] == ["air.t", "air.rh"]
    levels = {"sensor_id": "s", "metric": "air"}
    assert [e["metric"] for e in read_live_message(levels, b'[{"n": "t", "v": 1}]')] == ["air"]
    pack = b'[{"n": "t", "v": 1}, {"n": "rh", "v": 2}]'
    assert [e["metric"] for e in read_live_message(levels, pack)] == ["air.t", "air.rh"]


def test_epoch_number_is_not_read_as_a_compact_date() -> None:
    readings = mapped({"at": 1801011200123.0, "v": 1}, 1801011200123, fields={"event_time": "{at}"}, time_zone="UTC")
    publisher = HeldPublisher()
    batch = event_validator().from_objects(readings, 1801011200123)
    publisher.records.append(("iot.readings", None, batch.values.bytes_at(0)))
    assert [e["event_time"] for e in published_readings(publisher)] == [1801011200123]


def test_presets_can_be_combined_and_have_other_topics() -> None:
    every = parse_routes(
        f"{', '.join(PRESETS)}, plants/{{site}}/{{sensor_id}}=iot.readings, spBv1.0/#=iot.readings", FIELDS, PRESETS
    )
    assert len(every) == 9
    (moved,) = parse_routes("home/zigbee/{sensor_id#}=zigbee2mqtt", FIELDS, PRESETS)
    assert moved.filter == "home/zigbee/#"
    assert short(readings((moved,), "home/zigbee/a/b", {"humidity": 1})) == [("a/b", "humidity", 1, "%")]


@pytest.mark.parametrize(
    "setting", ["zigbee", "#=iot.readings, zigbee2mqtt", "{nothing}/x=zigbee2mqtt", "shelly, +/events/rpc=iot.readings"]
)
def test_invalid_routes_are_rejected(setting: str) -> None:
    with pytest.raises(SettingsError):
        parse_routes(setting, FIELDS, PRESETS)


def mapped(payload: Any, received_ms: int = NOW_MS, **options: Any) -> list[Any]:
    mapping = PayloadMapping.model_validate(options)
    found = read_live_message(
        {"sensor_id": "s"}, json.dumps(payload).encode(), mapping=mapping, received_ms=received_ms
    )
    return [e.reason if isinstance(e, UnparsedEvent) else e for e in found]


def test_times_without_a_zone() -> None:
    fields = {"event_time": "{at}"}
    (reason,) = mapped({"at": "2026-06-01T12:00:00", "v": 1}, fields=fields)
    assert "gateway.mqtt_time_zone" in reason
    (found,) = mapped({"at": "2026-06-01T12:00:00", "v": 1}, fields=fields, time_zone="Europe/Berlin")
    assert found["event_time"] == 1_780_308_000_000  # 10:00 UTC
    # 02:30 occurs twice on 2026-10-25: 00:30 and 01:30 UTC.
    first, second = 1_792_888_200_000, 1_792_891_800_000
    for received, expected in ((first + 1000, first), (second + 1000, second)):
        (found,) = mapped({"at": "2026-10-25 02:30:00", "v": 1}, received, fields=fields, time_zone="Europe/Berlin")
        assert found["event_time"] == expected


def test_readings_without_a_time_are_numbered() -> None:
    first, second = mapped({"a": 1, "b": 2})
    assert (first["event_time"], second["event_time"], second["sequence"]) == (NOW_MS, NOW_MS, first["sequence"] + 1)
    assert mapped(5)[0]["metric"] == "value"


def test_payloads_that_grow_are_rejected() -> None:
    assert "too long" in mapped({"x" * 2000: {str(i): i for i in range(9)}})[0]
    nested: Any = 1
    for _ in range(100):
        nested = [nested]
    assert "nested" in mapped(nested)[0]
    assert "finite" in event_validator().from_objects(mapped({"a": 10**400}), NOW_MS).rejected[0].reason


def test_file_with_mappings(tmp_path: Path) -> None:
    file = tmp_path / "mappings.toml"
    file.write_text('[barn]\ntopics = ["barn/{sensor_id}"]\nvalues = "data"\n')
    assert short(readings(parse_routes("barn", FIELDS, load_mappings(file)), "barn/s", {"data": {"t": 1}})) == [
        ("s", "t", 1, None)
    ]
    for wrong in ("[barn]\nvalue = 1", "barn = 1", "[barn]\nskip = '('", "[barn", "[barn]\ntime_zone = 'Nowhere'"):
        file.write_text(wrong)
        with pytest.raises(SettingsError, match="mqtt_mappings"):
            load_mappings(file)
    with pytest.raises(SettingsError, match="mqtt_time_zone"):
        load_mappings(None, "Nowhere")


async def test_webhooks_can_name_a_mapping() -> None:
    async def ready() -> str | None:
        return None

    publisher = HeldPublisher()
    app = http_app(ingest_service(publisher), lambda _: Grant("any"), ready, max_body_bytes=9999, mappings=PRESETS)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://gateway") as http:
        url = "/v1/topics/iot.readings/events?mapping="
        uplink = {"deviceInfo": {"devEui": "00aa"}, "object": {"level": 2.5}, "time": "2027-01-15T07:59:59Z"}
        assert (await http.post(f"{url}chirpstack&event=up", json=uplink)).json() == {"accepted": 1, "rejected": []}
        assert (await http.post(f"{url}shelly&sensor_id=s", json={"params": {"tC": 20}})).json()["accepted"] == 1
        answer = await http.post(f"{url}chirpstack&event=join", json={"deviceInfo": {}})
        assert (answer.status_code, "codec" in answer.json()["detail"]) == (422, True)
        assert (await http.post(f"{url}other", json=uplink)).status_code == 400
    assert short(published_readings(publisher)) == [("00aa", "level", 2.5, None), ("s", "tC", 20, "°C")]


def test_message_can_be_tested_without_a_broker(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    command = ["gateway", "--mqtt-routes", "zigbee2mqtt, p/{sensor_id}=iot.readings", "--test-message"]
    run = CliRunner().invoke(
        build_app(), [*command, "zigbee2mqtt/a"], input='{"humidity": 5, "last_seen": 1700000000000}'
    )
    assert run.exit_code == 0, run.output
    assert json.loads(run.stdout) == {
        "sensor_id": "a", "site": "", "metric": "humidity", "event_time": "2023-11-14T22:13:20Z", "value": 5.0, "unit": "%",
        "sequence": None,
    }  # fmt: skip
    run = CliRunner().invoke(build_app(), [*command, "p/a"], input="5")
    assert (run.exit_code, run.stdout) == (1, "")
    assert "metric" in run.stderr


def test_tested_message_shows_the_columns_of_a_table(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLUVIAL_WORKER__DECLARATIONS", "views.sql")
    Path("views.sql").write_text("""
        CREATE TABLE readings (
            meter VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, cost DECIMAL(5, 2), day DATE, raw BLOB, clock TIMESTAMP
        ) WITH (key = 'meter', time = 'event_time');
    """)
    message = {
        "event_time": "2026-03-01T12:45:00.000123Z",
        "cost": "3.50",
        "day": "2026-03-01",
        "raw": "AAE=",
        "clock": "2026-03-01T13:45:00",
    }
    command = ["gateway", "--mqtt-routes", "meters/{meter}=readings", "--test-message", "meters/m1"]
    run = CliRunner().invoke(build_app(), command, input=json.dumps(message))
    assert run.exit_code == 0, run.output
    assert json.loads(run.stdout) == {"meter": "m1", **message}


def test_keys_may_contain_dots_as_in_an_import() -> None:
    mapping = PayloadMapping(fields={"sensor_id": "{info.id}"})
    (event,) = read_live_message({}, b'{"info.id": "a", "t": 1}', mapping=mapping)
    assert (event["sensor_id"], event["metric"], event["value"]) == ("a", "t", 1.0)
