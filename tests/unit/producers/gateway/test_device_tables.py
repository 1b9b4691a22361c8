"""What devices send reaches readings and declared tables: with its times, in its order, and without silent losses."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.web.keys import Grant
from fluvial.errors import PipelineError, SettingsError
from fluvial.producers.convert.mapping import PayloadMapping
from fluvial.producers.gateway.device_times import LiveMessages, Receipt
from fluvial.producers.gateway.influx import _choose_topics
from fluvial.producers.gateway.line_protocol import parse_points
from fluvial.producers.gateway.mqtt_routes import parse_routes
from fluvial.producers.gateway.notices import MAX_LOGGED_FIELDS, DroppedFieldLog, HourlyWarnings
from fluvial.producers.gateway.writer_schemas import FurtherFieldReporter
from support.gateway_ingest import NOW_MS, READINGS, event_validator, read_live_message, reading
from support.ways_in import EVENTS_PATH, MAPPINGS, Destination

NOW = datetime.fromtimestamp(NOW_MS / 1000, UTC)
EARLIER = NOW_MS // 1000 - 3_600
ROOMS = "room VARCHAR NOT NULL, seen TIMESTAMPTZ NOT NULL, temperature DOUBLE"
EVENTS = "key = 'room', time = 'seen', identity = 'room, seen'"
IGNORING = f"{EVENTS}, unknown_fields = 'ignore'"


def read_values(into, records):
    return [tuple(row.values())[1:] for row in into.read(records)]


def read_measures(payload, **options):
    """Return the metric, value and age in seconds of each reading, and the reasons of rejected ones."""
    body = payload if isinstance(payload, str) else json.dumps(payload)
    validator = event_validator()
    events = read_live_message({"sensor_id": "s"}, body.encode(), validator, PayloadMapping(**options))
    columns, _ = validator._objects.read(events)
    reasons = {event.index: event.reason for event in validator.from_objects(events, NOW_MS).rejected}
    ages = ((NOW_MS - columns["event_time"].values) // 1000).tolist()
    return [reasons.get(row) or (event["metric"], event["value"], ages[row]) for row, event in enumerate(events)]


def test_numbers_in_quotes_are_measures_and_other_texts_are_named(caplog):
    payload = {"temperature": "-2.5", "serial": "0012", "mode": "eco", "error": None}
    assert read_measures(payload) == [("temperature", -2.5, 0)]
    assert [name for name in payload if f"'{name}'" in caplog.text] == ["serial", "mode"]


@pytest.mark.parametrize("spelling", ["nan", "-nan", "NaN", "inf", "-Infinity"])
def test_one_nan_costs_one_value(spelling):
    payload = f'{{"note": "a \\" nan", "inside": 16.5, "outside": {spelling}}}'
    assert read_measures(payload) == [("inside", 16.5, 0), "value: not a finite number"]


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"history": [{"timestamp": EARLIER, "t": 1}], "t": 2}, [("t", 1, 3_600), ("t", 2, 0)]),
        ([{"ts": EARLIER * 1000, "t": 1}, {"ts": str(EARLIER + 60), "t": 2}], [("t", 1, 3_600), ("t", 2, 3_540)]),
        ({"probe": {"low": [{"Time": "2027-01-15T07:00:00Z", "t": 1}]}}, [("probe.low.t", 1, 3_600)]),
        ({"rh": [{"ts": EARLIER, "value": 40}]}, [("rh", 40, 3_600)]),
        ({"data": [{"id": "t1", "value": 3, "ts": EARLIER}]}, [("t1", 3, 3_600)]),
        ({"in": [{"id": 7, "value": 3, "rssi": -9}]}, [("in.7", 3, 0), ("in.7.rssi", -9, 0)]),
        (
            {"in": [{"id": 7, "value": 3}] * 2},
            [(f"in.{n}.{k}", v, 0) for n in (0, 1) for k, v in [("id", 7), ("value", 3)]],
        ),
        ({"laps": [{"time": 30}]}, [("laps.0.time", 30, 0)]),
    ],
)
def test_items_of_a_list_keep_their_own_times_and_names(payload, expected):
    assert read_measures(payload) == expected


@pytest.mark.parametrize("time", [None, 12, EARLIER + 86_400, "2027-01-15T07:00:00"])
def test_a_stored_reading_never_gets_the_time_of_receipt(time):
    stored, rejected = read_measures({"log": [{"ts": EARLIER, "t": 1}, {"ts": time, "t": 2}]})
    assert stored == ("t", 1, 3_600)
    assert "time" in rejected


def test_a_list_that_the_mapping_reads_keeps_its_positions():
    payload = {"data": [{"ts": EARLIER, "t": 1}]}
    assert read_measures(payload, fields={"event_time": "{data.0.ts}"}) == [("data.0.t", 1, 3_600)]


def test_messages_with_equal_times_keep_their_order_and_repetitions_stay_duplicates():
    messages, validator = LiveMessages(HourlyWarnings()), event_validator()

    def number(value, *, is_repeating=False, **fields):
        events = [reading(value=value, **fields)]
        messages.complete(events, validator, Receipt(NOW_MS, "route", is_repeating))
        return events[0].get("sequence")

    assert [number(1), number(1), number(0, sensor_id="other"), number(0, metric="other")] == [None] * 4
    off = number(0)
    assert number(0) == off
    on_again = number(1)
    assert on_again > off
    assert [number(0, is_repeating=True), number(1, is_repeating=True)] == [off, on_again]
    assert number(5, sequence=3) == 3
    assert number(0, event_time=NOW_MS + 1) is None


async def test_live_messages_without_a_time_get_distinct_times_of_receipt(tmp_path):
    into = Destination(ROOMS, EVENTS, tmp_path)
    messages = [("d/a", b'{"temperature": 1}'), ("d/a", b'[{"temperature": 2}, {"temperature": 3}]')]
    rows = read_values(into, await into.receive("d/{room}=t", messages))
    assert rows == [("a", NOW + timedelta(microseconds=number), number + 1) for number in range(3)]


@pytest.mark.parametrize("content_type", ["application/json", "application/x-ndjson"])
async def test_requests_get_the_time_of_receipt_only_if_the_table_asks_for_it(content_type, tmp_path):
    events = [
        {"room": "a", "temperature": 1},
        {"room": "a", "seen": EARLIER},
        {"room": "a", "seen": "soon"},
        {"room": "a"},
    ]
    body = json.dumps(events) if content_type == "application/json" else "\n".join(map(json.dumps, events)) + "\n" * 99
    own_time = ("a", NOW - timedelta(hours=1), None)
    strict = Destination(ROOMS, EVENTS, tmp_path)
    assert read_values(strict, await strict.post(EVENTS_PATH, [body], content_type)) == [own_time]
    into = Destination(ROOMS, f"{EVENTS}, missing_time = 'received'", tmp_path)
    first, second, third = read_values(into, await into.post(EVENTS_PATH, [body], content_type))
    assert (first, second) == (("a", NOW, 1), own_time)
    assert NOW < third[1] < NOW + timedelta(milliseconds=1)


@pytest.mark.parametrize(
    ("columns", "options", "problem"),
    [
        (ROOMS, "time = 'seen', missing_time = 'now'", "use 'received'"),
        (ROOMS, "missing_time = 'received'", "needs a table of events with a time"),
        (f"{ROOMS}, PRIMARY KEY (room)", "time = 'seen', missing_time = 'received'", "needs a table of events"),
        (ROOMS, "time = 'seen', external = 'x', missing_time = 'received'", "the time of each record"),
        ("seen TIMESTAMPTZ DEFAULT '2026-01-01'", "time = 'seen', missing_time = 'received'", "never missing"),
    ],
)
def test_missing_time_is_refused_where_it_has_no_meaning(columns, options, problem):
    with pytest.raises(PipelineError, match=problem):
        Declaration.from_sql(f"CREATE TABLE t ({columns}) WITH ({options});")


async def test_a_preset_fills_the_columns_that_its_fields_resemble(tmp_path):
    into = Destination("room VARCHAR, seen TIMESTAMPTZ, am2301_temperature DOUBLE, power INTEGER", IGNORING, tmp_path)
    payloads = [
        {"Time": "2020-01-01T00:00:00", "AM2301": {"Temperature": 21.5, "Humidity": 40}, "POWER": "ON"},
        {"Heap": 3},
    ]
    messages = [("tele/hall/SENSOR", json.dumps(payload).encode()) for payload in payloads]
    assert read_values(into, await into.receive("tasmota:t", messages)) == [("hall", NOW, 21.5, 1)]


async def test_stored_readings_are_rows_of_their_own(tmp_path):
    into = Destination(ROOMS, EVENTS, tmp_path)
    payload = {"history": [{"timestamp": EARLIER, "temperature": 4.5}], "temperature": 5}
    records = await into.post(f"{EVENTS_PATH}?mapping=zigbee2mqtt&room=hall", [json.dumps(payload)])
    assert read_values(into, records) == [("hall", NOW - timedelta(hours=1), 4.5), ("hall", NOW, 5)]


async def test_a_table_with_metric_and_value_takes_readings(tmp_path):
    columns = "sensor_id VARCHAR, seen TIMESTAMPTZ, metric VARCHAR, value DOUBLE"
    into = Destination(columns, "key = 'sensor_id', time = 'seen'", tmp_path)
    points = await into.post("/write?db=t", [f"air,host=h t=1,rh=2i {NOW_MS}000000"], "text/plain")
    preset = await into.receive("zigbee2mqtt:t", [("zigbee2mqtt/h", b'{"humidity": 3}')])
    assert read_values(into, points + preset) == [
        ("h", NOW, "air.t", 1),
        ("h", NOW, "air.rh", 2),
        ("h", NOW, "humidity", 3),
    ]


async def test_a_bad_point_costs_its_line(tmp_path):
    into = Destination(ROOMS, EVENTS, tmp_path)
    lines = ["t,room=a temperature=1", "mem,room=a used=2", "t,room=a room=3", "t,room=a temperature=x"]
    assert read_values(into, await into.post("/write", ["\n".join(lines)], "text/plain")) == [("a", NOW, 1)]
    assert "line 2: this key has no table mem" in into.responses[0].text
    assert "dropped=3" in into.responses[0].text


@pytest.mark.parametrize(
    ("allowed", "bucket", "expected"),
    [
        ((), "any", READINGS),
        ((), "docks", "docks"),
        ((READINGS,), "docks", READINGS),
        ((READINGS, "cpu"), "any", READINGS),
        (("cpu", "docks"), "any", "cpu"),
    ],
)
def test_points_only_leave_the_readings_if_the_bucket_or_the_key_says_so(allowed, bucket, expected, tmp_path):
    table = Destination(ROOMS, EVENTS, tmp_path).validator
    topics = {"cpu": table, "docks": table, READINGS: event_validator()}
    points_by_topic, _ = _choose_topics(topics, Grant("key", allowed), bucket, parse_points(b"cpu idle=1"))
    assert list(points_by_topic) == [expected]


def test_routes_name_any_column_and_a_table_for_a_mapping():
    tables = {"t": ["deviceId", "dock2"]}
    own, preset = parse_routes("d/{deviceId}/{dock2}=t, z/{deviceId}=zigbee2mqtt:t", tables, MAPPINGS)
    assert own.match("d/a/7") == {"deviceId": "a", "dock2": "7"}
    assert (preset.topic, preset.mapping) == ("t", MAPPINGS["zigbee2mqtt"])
    for wrong in ("zigbee2mqtt:other", "d/#=zigbee:t", "z/{room}=zigbee2mqtt:t"):
        with pytest.raises(SettingsError):
            parse_routes(wrong, tables, MAPPINGS)


async def test_further_fields_of_an_envelope_or_an_avro_schema_are_named(tmp_path, caplog):
    into = Destination(ROOMS, EVENTS, tmp_path)
    assert await into.post(EVENTS_PATH, [json.dumps({"firmware": 3, "events": [{"room": "a", "seen": EARLIER}]})])
    writer = {"fields": [{"name": "room"}, {"name": "celsius", "aliases": ["temperature"]}, {"name": "colour"}]}
    FurtherFieldReporter(StaticSchemas({1: writer}), into.schema, into.validator.dropped_fields.add).by_id(1)
    assert [record.getMessage().rpartition(": ")[2] for record in caplog.records] == ["'firmware'", "'colour'"]


def test_dropped_fields_are_named_once_and_up_to_a_limit(caplog):
    dropped = DroppedFieldLog("t")
    for number in range(2 * MAX_LOGGED_FIELDS):
        dropped.add([f"field\n{number}", "x" * 500])
    assert len(caplog.records) == MAX_LOGGED_FIELDS
    assert "no more are named" in caplog.records[-1].getMessage()
    assert not any("\n" in record.getMessage() or len(record.getMessage()) > 200 for record in caplog.records)
