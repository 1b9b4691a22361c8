"""HTTP bodies: all formats give the same events; decompression bombs and invalid data are rejected."""

import gzip
import io
import json
import tracemalloc
from typing import Any

import cbor2
import fastavro
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fluvial.base.formats.avro.schema import load_schema
from fluvial.producers.convert.json_values import parse_json_lines
from fluvial.producers.convert.written_values import UnparsedEvent
from fluvial.producers.gateway.bodies import PARSERS, decompress_body, parse_body
from fluvial.producers.gateway.ingest import BatchRejectedError
from fluvial.producers.gateway.senml import parse_senml
from fluvial.producers.gateway.validation import ValidatedBatch
from support.gateway_ingest import NOW_MS, event_validator, reading

READINGS = event_validator()
LIMIT = 1 << 20


def checked(body: bytes, content_type: str) -> ValidatedBatch:
    _, check = parse_body(body, content_type)
    return check(READINGS, NOW_MS, "")


def avro(event: dict[str, Any]) -> bytes:
    out = io.BytesIO()
    schema = fastavro.parse_schema(load_schema("fluvial.iot.SensorReading"))
    fastavro.schemaless_writer(out, schema, {"unit": None, "sequence": None, "site": "", **event})
    return out.getvalue()


@pytest.mark.slow
def test_all_formats_give_the_same_events() -> None:
    events = [reading(sensor_id=f"s{i}", value=float(i)) for i in range(3)]
    cloud = [{"specversion": "1.0", "id": str(i), "source": "x", "type": "t", "data": e} for i, e in enumerate(events)]
    senml = [{"bt": NOW_MS / 1000, "n": f"s{i}:t", "v": float(i)} for i in range(3)]
    single = b"\xc3\x01" + READINGS.fingerprint
    frames = [b"\0\0\0\0\1" + avro(e) for e in events]
    bodies = {
        "application/json": json.dumps(events).encode(),
        "application/json; charset=utf-8": json.dumps({"events": events}).encode(),
        "application/x-ndjson": "\n".join(map(json.dumps, events)).encode() + b"\n\n",
        "application/cloudevents-batch+json": json.dumps(cloud).encode(),
        "application/senml+json": json.dumps(senml).encode(),
        "application/senml+cbor": cbor2.dumps([{-3: NOW_MS / 1000, 0: f"s{i}:t", 2: float(i)} for i in range(3)]),
        "application/avro": b"".join(len(f).to_bytes(4, "big") + f for f in frames),
        "application/vnd.apache.avro+binary": b"".join(
            (len(avro(e)) + 10).to_bytes(4, "big") + single + avro(e) for e in events
        ),
    }
    wanted = checked(bodies["application/json"], "application/json")
    assert wanted.accepted == 3
    for content_type, body in bodies.items():
        found = checked(body, content_type)
        assert found.rejected == (), content_type
        assert [found.values.bytes_at(i) for i in range(3)] == [wanted.values.bytes_at(i) for i in range(3)], (
            content_type
        )


def test_single_framed_event_and_single_object_are_accepted() -> None:
    assert checked(b"\0\0\0\0\1" + avro(reading()), "application/avro").accepted == 1
    assert checked(b"\xc3\x01" + READINGS.fingerprint + avro(reading()), "application/avro").accepted == 1
    assert checked(b"\xc3\x01" + b"12345678" + avro(reading()), "application/avro").accepted == 0


def test_invalid_line_is_rejected_alone() -> None:
    lines = [json.dumps(reading()), "{", '{"value": NaN}', "[" * 100_000, json.dumps(reading())]
    found = checked("\n".join(lines).encode(), "application/x-ndjson")
    assert [r.index for r in found.rejected] == [1, 2, 3]
    assert found.accepted == 2


@pytest.mark.parametrize(
    ("body", "content_type"),
    [(b"{", "application/json"), (b"1", "application/cloudevents+json"), (b"\xff", "application/senml+cbor"),
     (b"abc", "application/avro"), (b"{}", "text/plain"), (b"{}", "")],
)  # fmt: skip
def test_body_that_does_not_match_its_type_is_rejected(body: bytes, content_type: str) -> None:
    with pytest.raises(BatchRejectedError) as e:
        parse_body(body, content_type)
    assert e.value.kind == "invalid"


def test_incomplete_cloud_events_are_rejected_with_reasons() -> None:
    good = {"specversion": "1.0", "id": "1", "source": "x", "type": "t", "data": reading()}
    batch = [
        good,
        {**good, "id": ""},
        {**good, "specversion": "0.3"},
        {**good, "data_base64": "%"},
        {k: good[k] for k in list(good)[:4]},
    ]
    found = checked(json.dumps(batch).encode(), "application/cloudevents-batch+json")
    assert [r.reason for r in found.rejected] == [
        "a CloudEvent without id", "not a CloudEvent of version 1.x", "data_base64 is not valid Base64",
        "a CloudEvent without data",
    ]  # fmt: skip


def test_senml_is_resolved_by_rfc_8428() -> None:
    # The example of section 5.1.2, and one with base value, relative time and a boolean.
    pack = [
        {
            "bn": "urn:dev:ow:10e2073a0108006:",
            "bt": 1.276020076001e9,
            "bu": "A",
            "bver": 5,
            "n": "voltage",
            "u": "V",
            "v": 120.1,
        },
        {"n": "current", "t": -5, "v": 1.2},
        {"n": "current", "v": 1.7},
    ]
    assert parse_senml(pack, NOW_MS) == [
        {
            "sensor_id": "urn:dev:ow:10e2073a0108006",
            "metric": "voltage",
            "event_time": 1276020076001,
            "value": 120.1,
            "unit": "V",
        },
        {
            "sensor_id": "urn:dev:ow:10e2073a0108006",
            "metric": "current",
            "event_time": 1276020071001,
            "value": 1.2,
            "unit": "A",
        },
        {
            "sensor_id": "urn:dev:ow:10e2073a0108006",
            "metric": "current",
            "event_time": 1276020076001,
            "value": 1.7,
            "unit": "A",
        },
    ]
    (text_as_boolean,) = parse_senml([{"n": "door", "vb": "false"}], NOW_MS)
    assert isinstance(text_as_boolean, UnparsedEvent)
    relative = parse_senml([{"n": "door", "vb": True, "t": -10}, {"n": "x/y", "bv": 20, "v": 1}], NOW_MS)
    assert relative == [
        {"sensor_id": "door", "metric": "value", "event_time": NOW_MS - 10_000, "value": 1.0, "unit": None},
        {"sensor_id": "x", "metric": "y", "event_time": NOW_MS, "value": 21, "unit": None},
    ]


DEVICE = "urn:dev:ow:10e2073a01080063"


@pytest.mark.parametrize(
    ("pack", "expected"),
    [
        ([{"n": DEVICE, "u": "Cel", "v": 23.1}], [(DEVICE, "value", 23.1)]),
        ([{"bn": f"{DEVICE}:", "n": "voltage", "u": "V", "v": 120.1}, {"n": "current", "u": "A", "v": 1.2}],
         [(DEVICE, "voltage", 120.1), (DEVICE, "current", 1.2)]),
        ([{"bn": DEVICE, "bt": 1.320067464e9, "bu": "%RH", "v": 20}, {"u": "lon", "v": 24.30621},
          {"u": "lat", "v": 60.07965}, {"t": 60, "v": 20.3}, {"u": "%EL", "t": 150, "v": 98}],
         [(DEVICE, "value", 20), (DEVICE, "lon", 24.30621), (DEVICE, "lat", 60.07965), (DEVICE, "value", 20.3),
          (DEVICE, "%EL", 98)]),
        ([{"n": DEVICE, "u": "%RH", "t": 1.320067464e9, "v": 20}, {"n": DEVICE, "u": "lon", "t": 1.320067464e9, "v": 24.3}],
         [(DEVICE, "value", 20), (DEVICE, "lon", 24.3)]),
        ([{"bn": f"{DEVICE}:", "n": "temp", "u": "Cel", "v": 23.1}, {"n": "open", "vb": False}],
         [(DEVICE, "temp", 23.1), (DEVICE, "open", 0)]),
        ([{"bn": "2001:db8::2/", "bt": 1.320078429e9, "n": "temperature", "u": "Cel", "v": 25.2},
          {"bn": "2001:db8::1/", "n": "humidity", "u": "%RH", "v": 67}],
         [("2001:db8::2", "temperature", 25.2), ("2001:db8::1", "humidity", 67)]),
        ([{"bn": f"{DEVICE}:"}, {"n": "heat", "u": "/", "v": 1}], [(DEVICE, "heat", 1)]),
        ([{"bt": 1.320078429e9, "bu": "/", "n": "2001:db8::3", "v": 1}, {"n": "2001:db8::4", "v": 1}],
         [("2001:db8::3", "value", 1), ("2001:db8::4", "value", 1)]),
    ],
    ids=["5.1.1", "5.1.2", "5.1.3", "5.1.4", "5.1.5", "5.1.6", "5.1.7 thermostat", "5.1.7 lights"],
)  # fmt: skip
def test_senml_examples_of_rfc_8428_separate_devices_and_metrics(
    pack: list[dict[str, Any]], expected: list[tuple[str, str, float]]
) -> None:
    assert [(r["sensor_id"], r["metric"], r["value"]) for r in parse_senml(pack, NOW_MS)] == expected


@pytest.mark.parametrize(
    ("name", "sensor", "metric"),
    [
        (f"{DEVICE}:temperature", DEVICE, "temperature"),
        (f"{DEVICE}/temperature", DEVICE, "temperature"),
        (f"{DEVICE}:", DEVICE, "value"),
        ("urn:dev:ow:264437f5000000ed_humidity", "urn:dev:ow:264437f5000000ed_humidity", "value"),
        ("URN:DEV:mac:0024befffe804ff1", "URN:DEV:mac:0024befffe804ff1", "value"),
        ("urn:dev:os:32473-123456/pump/flow", "urn:dev:os:32473-123456/pump", "flow"),
        ("urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6", "urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6", "value"),
        ("urn:gsma:imei:90420156-025763-0:t", "urn:gsma:imei:90420156-025763-0", "t"),
        ("urn:epc:id:giai:4000001.111", "urn:epc:id:giai:4000001.111", "value"),
        ("2001:db8:0:0:0:0:0:3", "2001:db8:0:0:0:0:0:3", "value"),
        ("2001:db8::3:temp", "2001:db8::3", "temp"),
        ("00:24:be:80:4f:f1", "00:24:be:80:4f:f1", "value"),
        ("00:24:be:80:4f:f1:temp", "00:24:be:80:4f:f1", "temp"),
        ("sensor/temperature", "sensor", "temperature"),
        ("plant:a:b", "plant:a", "b"),
        ("a:b:c", "a:b", "c"),
        ("door", "door", "value"),
    ],
)
def test_senml_names_are_split_after_the_device(name: str, sensor: str, metric: str) -> None:
    (reading,) = parse_senml([{"n": name, "v": 1}], NOW_MS)
    assert (reading["sensor_id"], reading["metric"]) == (sensor, metric)


def test_senml_without_a_reading_is_rejected_with_reason() -> None:
    pack = [{"n": "a", "vd": "AA"}, {"v": 1}, {"n": "a", "v": "x"}, {"n": "a", "x_": 1, "v": 1}, 5, {"n": "a"}]
    reasons = [r.reason for r in parse_senml(pack, NOW_MS)]
    assert reasons == [
        "SenML: not a number, a boolean or a text", "SenML: no name", "SenML: a value, sum or time that is not a number",
        "SenML: unsupported mandatory field (its name ends in _)",
        "a SenML record must be an object", "a SenML record without a value",
    ]  # fmt: skip


def test_senml_of_a_later_version_is_rejected() -> None:
    found = parse_senml([{"bver": 11, "n": "a", "v": 1}, {"n": "b", "v": 2}], NOW_MS)
    assert [r.reason for r in found] == ["SenML: unsupported version 11; the latest supported version is 10"] * 2


def test_rejected_record_has_its_index_in_the_pack() -> None:
    pack = [{"bn": "s1:", "bt": 1.7e9}, {"n": "a", "v": 1}, {"n": "b", "vs": "text"}]
    found = checked(json.dumps(pack).encode(), "application/senml+json")
    assert (found.accepted, [r.index for r in found.rejected]) == (1, [2])


def test_compressed_bodies_are_decompressed() -> None:
    data = b"x" * 1000
    assert decompress_body(gzip.compress(data[:500]) + gzip.compress(data[500:]), "gzip", LIMIT) == data
    assert decompress_body(pa.Codec("zstd").compress(data, asbytes=True), "zstd", LIMIT) == data
    assert decompress_body(data, "identity", LIMIT) == data


@pytest.mark.extended
def test_decompression_stops_at_the_limit() -> None:
    bombs = {
        "gzip": gzip.compress(bytes(200 << 20), 9),
        "zstd": pa.Codec("zstd").compress(bytes(200 << 20), asbytes=True),
    }
    for encoding, bomb in bombs.items():
        assert len(bomb) < 250_000
        tracemalloc.start()
        with pytest.raises(BatchRejectedError) as e:
            decompress_body(bomb, encoding, LIMIT)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert e.value.kind == "too-large"
        assert peak < 16 << 20


@pytest.mark.parametrize("encoding", ["gzip", "zstd", "br"])
def test_damaged_body_is_rejected(encoding: str) -> None:
    with pytest.raises(BatchRejectedError) as e:
        decompress_body(b"\x1f\x8b\x08not really", encoding, LIMIT)
    assert e.value.kind == "invalid"


@given(st.sampled_from(sorted(PARSERS)), st.binary(max_size=200))
def test_any_bytes_are_rejected_or_validated(content_type: str, body: bytes) -> None:
    try:
        events, check = parse_body(body, content_type)
        found = check(READINGS, NOW_MS, "")
    except BatchRejectedError:
        return
    assert found.accepted + len(found.rejected) >= 0
    assert events >= 0


names = st.text(max_size=5) | st.sampled_from(["n", "v", "bn", "t", "data", "id"])
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(names, inner, max_size=4),
    max_leaves=12,
)  # fmt: skip


@given(st.sampled_from([t for t in sorted(PARSERS) if "json" in t]), json_values)
def test_any_json_is_rejected_or_validated(content_type: str, value: Any) -> None:
    try:
        _, check = parse_body(json.dumps(value).encode(), content_type)
        check(READINGS, NOW_MS, "")
    except BatchRejectedError:
        pass


PIECES = [
    '{"a":1}',
    '{"a":',
    "1}",
    "[1",
    "]",
    ",",
    '"',
    "1",
    "1.5e400",
    "NaN",
    " ",
    "\t",
    "\r",
    "\x0b",
    "\u00a0",
    "\ufeff",
    "ä",
]


@given(st.lists(st.lists(st.sampled_from(PIECES), max_size=4).map("".join), max_size=5), st.booleans())
@example([' \ufeff{"a":1}'], False)
@example(["NaN"], False)
def test_lines_are_parsed_independently(lines: list[str], damaged: bool) -> None:
    def alone(line: bytes) -> Any:
        try:
            return json.loads(line)
        except ValueError:
            return "unreadable"

    body = "\n".join(lines).encode() + b"\xff" * damaged
    found = ["unreadable" if isinstance(value, UnparsedEvent) else value for value in parse_json_lines(body)]
    # As texts, because NaN does not equal itself.
    assert json.dumps(found) == json.dumps([alone(line) for line in body.split(b"\n") if line.strip()])
