"""Damaged Avro data are decoded up to the damage, within limits of depth and size."""

import io
import json
from uuid import UUID

import fastavro
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.transport.registry import Registry
from fluvial.deployment.dead_letters.inspection import decode_payload, read_partial
from fluvial.settings import RegistrySettings
from support.fake_registry import fake_registry

READING = load_schema("fluvial.iot.SensorReading")
EVERYTHING = {
    "type": "record",
    "name": "E",
    "fields": [
        {"name": "n", "type": "null"},
        {"name": "b", "type": "boolean"},
        {"name": "f", "type": "float"},
        {"name": "d", "type": "double"},
        {"name": "bytes", "type": "bytes"},
        {"name": "e", "type": {"type": "enum", "name": "C", "symbols": ["x", "y"]}},
        {"name": "again", "type": "C"},
        {"name": "fixed", "type": {"type": "fixed", "name": "F", "size": 2}},
        {"name": "list", "type": {"type": "array", "items": "string"}},
        {"name": "map", "type": {"type": "map", "values": "long"}},
        {"name": "inner", "type": {"type": "record", "name": "I", "fields": [{"name": "u", "type": ["null", "int"]}]}},
    ],
}
RECURSIVE = {"type": "record", "name": "R", "fields": [{"name": "r", "type": ["null", "R"]}]}


def written(schema: dict, datum: dict) -> bytes:
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, datum)
    return out.getvalue()


def test_schema_of_a_dead_letter_can_be_in_a_header() -> None:
    payload = written(READING, {"sensor_id": "s", "site": "", "metric": "t", "event_time": 1, "value": 2.5})
    with fake_registry() as server, Registry(RegistrySettings(url=server.url)) as registry:
        server.add(7, json.dumps(READING), guid=str(UUID(int=3)))
        header = b"\1" + UUID(int=3).bytes
        schema, datum = decode_payload(payload, {"__value_schema_id": header}, registry)
    assert schema == f"schema id {UUID(int=3)}, fluvial.iot.SensorReading"
    assert datum is not None
    assert datum.fields["value"] == 2.5


def test_intact_datum_is_decoded_completely() -> None:
    datum = {
        "n": None, "b": True, "f": 0.5, "d": -1.5, "bytes": b"\xff", "e": "y", "again": "x", "fixed": b"ab",
        "list": ["a", "ä"], "map": {"k": -3}, "inner": {"u": 5},
    }  # fmt: skip
    found = read_partial(written(EVERYTHING, datum), EVERYTHING)
    assert found.stopped is None
    assert found.fields == datum | {"bytes": "ff", "fixed": "6162"}


def test_truncated_datum_is_decoded_up_to_its_end() -> None:
    datum = {"sensor_id": "s", "metric": "m", "site": "", "event_time": 5, "value": 1.0, "unit": None, "sequence": 7}
    whole = written(READING, datum)
    found = read_partial(whole[:-4], READING)
    assert list(found.fields) == ["sensor_id", "site", "metric", "event_time"]
    assert found.stopped is not None
    assert found.stopped.startswith("field value, byte ")
    assert read_partial(whole + b"x", READING).stopped == "1 more bytes after the last field"


@pytest.mark.timeout(20)
def test_unbounded_data_are_stopped() -> None:
    deep = read_partial(b"\x02" * 100_000, RECURSIVE)
    assert "too deep or too many values to show" in (deep.stopped or "")
    many = {"type": "record", "name": "M", "fields": [{"name": "a", "type": {"type": "array", "items": "null"}}]}
    assert "too many to show" in (read_partial(b"\xfe\xff\xff\xff\x0f", many).stopped or "")


@given(st.binary(max_size=60))
def test_arbitrary_bytes_never_raise(datum: bytes) -> None:
    for schema in (
        READING,
        EVERYTHING,
        RECURSIVE,
        "string",
        {"type": "record", "name": "X", "fields": [{"name": "y"}]},
    ):
        read_partial(datum, schema)
