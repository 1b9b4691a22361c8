"""The times, dates and decimals of Kafka Connect and Debezium mean the same in every format."""

import base64
import io
import json
from collections.abc import Callable
from typing import Any

import fastavro
import pytest
from google.protobuf import message_factory

from fluvial import External, Topic
from fluvial.base.formats.avro.schema import StaticSchemas, frame
from fluvial.errors import PipelineError
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.conversion import Converter
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.progress import CopyCounts
from fluvial.producers.external.protobuf_format import ProtobufFormat
from support.external import NOON, NOON_MS, TIME, convert, schema_with, source_records
from support.protobuf import compile_file

CONNECT = "org.apache.kafka.connect.data."
DEBEZIUM = "io.debezium.time."
HOUR_MS = 3_600_000
DAY = NOON_MS // (24 * HOUR_MS)
SHANGHAI_NOON_MS = NOON_MS - 8 * HOUR_MS
SHANGHAI_MIDNIGHT_MS = NOON_MS - 20 * HOUR_MS
# A value, its format, and the options of `External` that read it into the field x.
Written = tuple[bytes, RecordFormat, dict[str, Any]]


def as_json(document: Any) -> bytes:
    return json.dumps(document, default=lambda data: base64.b64encode(data).decode()).encode()


def write_avro(name: str, value: Any) -> Written:
    node: dict[str, Any] = {"connect.name": name, "connect.parameters": {"scale": "2"}}
    if isinstance(value, dict):
        parts = [{"name": "scale", "type": "int"}, {"name": "value", "type": "bytes"}]
        node |= {"type": "record", "name": "VariableScaleDecimal", "fields": parts}
    else:
        node["type"] = {int: "long", bytes: "bytes", str: "string"}[type(value)]
    row = {"type": "record", "name": "Value", "fields": [{"name": "x", "type": ["null", node]}]}
    fields = [{"name": "before", "type": ["null", row]}, {"name": "after", "type": ["null", "Value"]}]
    schema = {"type": "record", "name": "Envelope", "fields": fields}
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, {"before": None, "after": {"x": value}})
    return (
        frame(1) + out.getvalue(),
        AvroFormat(StaticSchemas({1: schema})),
        {"format": "avro", "fields": {"x": "after.x"}},
    )


def write_envelope(name: str, value: Any) -> Written:
    row = {"type": "struct", "field": "after", "fields": [{"field": "x", "name": name, "parameters": {"scale": "2"}}]}
    document = {"schema": {"type": "struct", "fields": [row]}, "payload": {"after": {"x": value}}}
    return as_json(document), JsonFormat(), {"fields": {"x": "payload.after.x"}}


def write_registered_json(name: str, value: Any) -> Written:
    optional = {"oneOf": [{"type": "null"}, {"title": name, "connect.parameters": {"scale": "2"}}]}
    schema = {"properties": {"x": {"$ref": "#/definitions/x"}}, "definitions": {"x": optional}}
    return (
        frame(300) + as_json({"x": value}),
        JsonFormat(lambda schema_id: json.dumps(schema if schema_id == 300 else {})),
        {},
    )


def write_plain_json(name: str, value: Any) -> Written:
    types = {"lines.x": name.replace(".Decimal", ".Decimal(2)")}
    options = {"explode": "lines", "fields": {"x": "lines.x"}, "logical_types": types}
    return as_json({"lines": [{"x": value}]}), JsonFormat(), options


def read(written: Written, field_type: Any, **options: Any) -> Any:
    """Return the field x, or the message of its error."""
    value, record_format, mapping = written
    event_time = "01.03.2026" if "time_format" in options else NOON
    source = External("orders", constants={"id": "a", "event_time": event_time}, **mapping | options)
    events, conversion = convert([value], schema_with(x=field_type), source, record_format)
    return events[0]["x"] if events else conversion.errors[0].message


@pytest.mark.parametrize("write", [write_avro, write_envelope, write_registered_json, write_plain_json])
@pytest.mark.parametrize(
    ("name", "value", "field_type", "expected"),
    [
        (DEBEZIUM + "Timestamp", NOON_MS, TIME, SHANGHAI_NOON_MS),
        (DEBEZIUM + "Timestamp", -1, TIME, -1 - 8 * HOUR_MS),
        (DEBEZIUM + "Timestamp", NOON_MS, "long", NOON_MS),
        (DEBEZIUM + "MicroTimestamp", NOON_MS * 10**3 + 1_999, TIME, SHANGHAI_NOON_MS + 1),
        (DEBEZIUM + "NanoTimestamp", NOON_MS * 10**6, TIME, SHANGHAI_NOON_MS),
        (DEBEZIUM + "IsoTimestamp", NOON, TIME, SHANGHAI_NOON_MS),
        (CONNECT + "Timestamp", NOON_MS, TIME, NOON_MS),
        (CONNECT + "Timestamp", 2_000_000_000, TIME, 2_000_000_000),
        (DEBEZIUM + "Date", DAY, TIME, SHANGHAI_MIDNIGHT_MS),
        (DEBEZIUM + "IsoDate", "2026-03-01Z", TIME, SHANGHAI_MIDNIGHT_MS),
        (CONNECT + "Date", -1, "string", "1969-12-31"),
        (CONNECT + "Time", 17 * HOUR_MS + 500, "string", "17:00:00.500000"),
        (DEBEZIUM + "MicroTime", -838 * HOUR_MS * 10**3, "string", "-838:00:00"),
        (CONNECT + "Decimal", b"12", "double", 125.94),  # bytes that look like a number
        (CONNECT + "Decimal", base64.b64decode("1234"), "double", -26_588.24),
        (CONNECT + "Decimal", (10**32 + 1).to_bytes(16), "string", f"{10**30}.01"),
        ("io.debezium.data.VariableScaleDecimal", {"scale": 3, "value": b"\xff"}, "double", -0.001),
        ("io.debezium.data.VariableScaleDecimal", {"scale": -2, "value": b"\x07"}, "long", 700),
    ],
)
def test_a_value_has_the_meaning_of_its_type(
    write: Callable[[str, Any], Written], name: str, value: Any, field_type: Any, expected: Any
) -> None:
    assert read(write(name, value), field_type, time_zone="Asia/Shanghai") == expected


@pytest.mark.parametrize("spell", [str, float])
def test_a_time_keeps_its_type_in_quotes_and_with_a_point(spell: Callable[[int], Any]) -> None:
    written = write_envelope(DEBEZIUM + "NanoTimestamp", spell((NOON_MS + 1) * 10**6))
    assert read(written, TIME, time_zone="Asia/Shanghai") == SHANGHAI_NOON_MS + 1


def test_options_for_other_times_do_not_disturb_typed_ones() -> None:
    written = write_avro(DEBEZIUM + "Timestamp", NOON_MS)
    assert read(written, TIME, time_zone="Asia/Shanghai", time_format="%d.%m.%Y", time_unit="s") == SHANGHAI_NOON_MS


def test_a_declared_type_replaces_that_of_the_schema() -> None:
    written = write_avro(CONNECT + "Timestamp", NOON_MS)
    types = {"after.x": DEBEZIUM + "Timestamp"}
    assert read(written, TIME, time_zone="Asia/Shanghai", logical_types=types) == SHANGHAI_NOON_MS


@pytest.mark.parametrize("day", [DAY, "2026-03-01"])
def test_where_takes_the_number_or_the_text(day: int | str) -> None:
    assert read(write_avro(DEBEZIUM + "Date", DAY), "long", where={"after.x": day}) == DAY


def test_values_without_a_meaning_are_dead_letters_or_declared_nulls() -> None:
    infinity = write_avro(DEBEZIUM + "MicroTimestamp", 2**63 - 1)
    assert '"infinity"' in read(infinity, TIME)
    assert read(infinity, ["null", TIME], nulls=("infinity",)) is None
    assert read(write_avro(DEBEZIUM + "Timestamp", 0), ["null", TIME], nulls=("0",), time_zone="UTC") is None
    assert "not a finite number" in read(write_envelope(CONNECT + "Decimal", "?"), ["null", "double"])
    assert "not an ISO 8601 time" in read(write_avro(DEBEZIUM + "MicroTime", 1_772_366_400), TIME)


def test_a_wall_clock_time_without_a_zone_is_utc_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    written = write_envelope(DEBEZIUM + "Timestamp", NOON_MS)
    source = External("orders", fields={"event_time": "payload.after.x"}, constants={"id": "a"})
    converter = Converter(Topic("copy", "Order", "id", source=source), schema_with(), JsonFormat(), 1)
    conversion = converter.convert(source_records([written[0]]))
    CopyCounts(converter, lambda: NOON_MS).note_conversion(conversion)
    assert conversion.events.time.tolist() == [NOON_MS]
    assert "taken as UTC: set time_zone" in caplog.text


@pytest.mark.parametrize(
    ("types", "message"),
    [({"x": CONNECT + "Decimal"}, r"Decimal\(SCALE\)"), ({"y": DEBEZIUM + "Date"}, "no field reads")],
)
def test_wrong_declarations_are_refused(types: dict[str, str], message: str) -> None:
    with pytest.raises(PipelineError, match=message):
        read((b"{}", JsonFormat(), {}), "double", logical_types=types)


@pytest.mark.slow
def test_protobuf_has_messages_for_some_types_and_needs_a_declaration_for_others() -> None:
    schema = """syntax = "proto3"; import "google/type/date.proto"; import "google/type/timeofday.proto";
    message Sale {
      message VariableScaleDecimal { int32 scale = 1; bytes value = 2; }
      google.type.Date day = 1; google.type.TimeOfDay time = 2; VariableScaleDecimal price = 3; int64 sold = 4;
    }"""
    sale = message_factory.GetMessageClass(compile_file(schema, {}).message_types_by_name["Sale"])(
        day={"year": 2026, "month": 3, "day": 1}, time={"hours": 12}, price={"scale": 1, "value": b"\x0f"}, sold=NOON_MS
    )
    options = {"format": "protobuf", "time_zone": "Asia/Shanghai"}
    written = frame(1) + b"\0" + sale.SerializeToString(), ProtobufFormat(lambda _: (schema, {})), options
    assert read(written, TIME, fields={"x": "day"}) == SHANGHAI_MIDNIGHT_MS
    assert read(written, TIME, fields={"x": "{day}T{time}"}) == SHANGHAI_NOON_MS
    assert read(written, "long", fields={"x": "day.year"}) == 2026
    assert read(written, "double", fields={"x": "price"}) == 1.5
    assert read(written, TIME, fields={"x": "sold"}, logical_types={"sold": DEBEZIUM + "Timestamp"}) == SHANGHAI_NOON_MS
