"""Records of confluent-kafka's serializers arrive as their writer meant them, whatever their unread fields contain."""

import json
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import message_factory

from fluvial import External
from fluvial.base.formats.avro.schema import StaticSchemas, frame
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.cells import RecordFormat
from fluvial.producers.external.json_format import JsonFormat
from fluvial.producers.external.protobuf_format import ProtobufFormat
from fluvial.producers.external.protobuf_text import rewrite_for_protoc
from fluvial.producers.inference.topics.tables import infer_topic_table
from support.external import NOON, convert, schema_with, source_records
from support.protobuf import compile_file

CONTEXT = SerializationContext("orders", "value")
CONFIG: dict[str, Any] = {"subject.name.strategy": lambda context, _: f"{context.topic}-value"}
TREE = {"type": "record", "name": "Tree", "fields": [{"name": "children", "type": {"type": "array", "items": "Tree"}}]}
NULLS = {"type": "array", "items": "null"}
Written = tuple[bytes, RecordFormat]


def new_registry() -> Any:
    return SchemaRegistryClient.new_client({"url": "mock://"})


def read(written: Written, path: str, field_type: Any = "string") -> Any:
    """Return the value at a path, or the type of the record's error."""
    value, record_format = written
    name: Any = type(record_format).__name__.removesuffix("Format").lower()
    source = External("orders", name, constants={"id": "a", "event_time": NOON}, fields={"x": path})
    events, conversion = convert([value], schema_with(x=field_type), source, record_format)
    return events[0]["x"] if events else conversion.errors[0].error_type


def logical(carrier: str, name: str, /, **attributes: Any) -> dict[str, Any]:
    return {"type": carrier, "logicalType": name, **attributes}


def write_avro(avro_type: Any, value: Any, registered_type: Any = None) -> Written:
    """``registered_type`` has the same encoding, for what only the serializers of other languages write."""

    def build_schema(field_type: Any) -> dict[str, Any]:
        fields = [{"name": "x", "type": field_type}, {"name": "qty", "type": "int"}]
        return {"type": "record", "name": "Row", "fields": fields}

    serializer: Any = AvroSerializer(new_registry(), json.dumps(build_schema(avro_type)), conf=CONFIG)
    data = serializer({"x": value, "qty": 2}, CONTEXT)
    return data, AvroFormat(StaticSchemas({int.from_bytes(data[1:5]): build_schema(registered_type or avro_type)}))


@pytest.mark.parametrize(
    ("avro_type", "value", "text"),
    [
        ("float", 21.3, "21.3"),
        (["null", {"type": "float"}], 0.1, "0.1"),
        ("double", 21.299999237060547, "21.299999237060547"),
        ("long", 2**63 - 1, str(2**63 - 1)),
        (logical("long", "timestamp-micros"), 2**63 - 1, "infinity"),
        (logical("long", "timestamp-millis"), 2**62, "infinity"),
        (logical("long", "local-timestamp-millis"), -(2**63), "-infinity"),
        (logical("int", "date"), 2**31 - 1, "infinity"),
        (logical("int", "time-millis"), 86_400_000, "24:00:00"),
        (logical("long", "time-micros"), -1_000_000, "-00:00:01"),
        (logical("string", "uuid"), "", ""),
        (logical("fixed", "uuid", name="Id", size=16), UUID(int=255).bytes, str(UUID(int=255))),
        (logical("bytes", "decimal", precision=18, scale=8), Decimal("0.00000001"), "0.00000001"),
        (logical("bytes", "decimal", precision=3, scale=2), (123_456).to_bytes(3), "1234.56"),
        (logical("bytes", "big-decimal"), b"\4\7\xc6\4", "19.90"),
        (logical("bytes", "big-decimal"), b"\xff", "NaN"),
        (TREE, {"children": [{"children": []}]}, "InvalidField"),
        (NULLS, [None, None], "InvalidField"),
    ],
)
def test_an_avro_value_is_exact_and_only_matters_if_it_is_read(avro_type: Any, value: Any, text: str) -> None:
    # fastavro does not write an invalid UUID.
    written = write_avro("string", value, avro_type) if value == "" else write_avro(avro_type, value)
    assert read(written, "qty", "long") == 2
    assert read(written, "x") == text


def test_avro_that_python_would_not_write_is_read() -> None:
    assert read(write_avro("int", 1, {"type": "enum", "name": "Size", "symbols": ["klein", "groß"]}), "x") == "groß"
    assert read(write_avro("bytes", b"\xff", "string"), "qty") == "2"
    assert read(write_avro("bytes", b"\xff", "string"), "x") == "InvalidField"


@pytest.mark.parametrize(
    ("avro_type", "datum"),
    [(TREE, b"\2" * 100_000), (TREE, b"\2\0"), (TREE, b"\0\4\0"), (NULLS, b"\xfe\xff\xff\xff\x7f\0\4")],
    ids=["deep", "truncated", "trailing bytes", "billions of nulls"],
)
def test_damaged_data_of_unusual_avro_schemas_are_dead_letters(avro_type: Any, datum: bytes) -> None:
    value, avro = write_avro("int", 0, avro_type)
    assert read((value[:5] + datum, avro), "qty") == "BadValue"


@pytest.mark.parametrize(
    ("text", "field_type", "expected"),
    [
        ("9007199254740993", "long", 2**53 + 1),
        ("9007199254740993.00", "long", 2**53 + 1),
        ("1.2E7", "long", 12_000_000),
        ("0E-8", "long", 0),
        ("1.25E1", "long", "InvalidField"),
        ("1.2345678901234568e+18", "long", "InvalidField"),
        ('"12E4"', "long", "InvalidField"),
        ("1e999", "double", "InvalidField"),
        ('"\\ud83d"', "string", "InvalidField"),
    ],
)
def test_a_json_value_is_exact_and_only_matters_if_it_is_read(text: str, field_type: str, expected: Any) -> None:
    written = f'{{"x": {text}, "qty": 2}}'.encode(), JsonFormat()
    assert read(written, "qty", "long") == 2
    assert read(written, "x", field_type) == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [("9" * 5_000, "too many digits"), ("[" * 1_000_000, "nested too deeply")],
    ids=["long number", "deep"],
)
def test_json_beyond_the_limits_of_the_parser_is_a_dead_letter(text: str, reason: str) -> None:
    documents, [error] = JsonFormat().decode(source_records([f'{{"x": {text}}}'.encode(), b'{"qty": 2}']))
    assert (documents, error.row) == ([None, {"qty": 2}], 0)
    assert reason in error.message


@pytest.mark.parametrize("keyword", ["oneOf", "anyOf"])
def test_optional_values_of_a_json_schema_have_their_logical_types(keyword: str) -> None:
    decimal = {"type": "string", "title": "org.apache.kafka.connect.data.Decimal", "connect.parameters": {"scale": "8"}}
    day = {"type": "integer", "title": "io.debezium.time.Date"}
    schema = json.dumps({"title": "Row", "properties": {"x": {keyword: [{"type": "null"}, decimal]}, "day": day}})
    serializer: Any = JSONSerializer(schema, new_registry(), conf=CONFIG)
    written = serializer({"x": "AQ==", "day": 2**62, "serial": 2**64 - 1}, CONTEXT), JsonFormat(lambda _: schema)
    assert [read(written, path) for path in ("x", "day", "serial")] == ["0.00000001", "infinity", str(2**64 - 1)]


def test_no_double_is_suggested_for_integers_that_it_would_round() -> None:
    records = source_records([{"time": NOON, "amount": 2**53 + 1, "total": 2**64, "price": 3}])
    columns = infer_topic_table("orders", "json", JsonFormat(), [records], None).table.columns
    assert [column.type for column in columns[1:]] == ["BIGINT", "VARCHAR", "DOUBLE"]


ORDER = """syntax = "proto3"; package shop;
import "google/protobuf/duration.proto"; import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
message Order {
  %s
  message Created { int32 qty = 1; int32 refund = 2; string coupon = 3; }
  message Refunded { int32 refund = 1; int32 qty = 2; }
  float weight = 2; google.protobuf.FloatValue rate = 3; uint64 serial = 4; string note = 5;
  google.protobuf.Timestamp valid_to = 6; google.protobuf.Struct extra = 7; google.protobuf.Duration took = 8;
}"""
AS_WRITTEN = ORDER % "map<string, float> sizes = 1;"
# Confluent's registry returns this form for the descriptor that a serializer has registered.
WITH_ENTRY_TYPE = ORDER % (
    "repeated .shop.Order.SizesEntry sizes = 1;"
    "message SizesEntry { option map_entry = true; string key = 1; float value = 2; }"
)


@pytest.fixture(scope="module")
def order_type() -> Any:
    return compile_file(AS_WRITTEN, {}).message_types_by_name["Order"]


def write_protobuf(descriptor: Any, **fields: Any) -> tuple[bytes, str]:
    """Return a value with the schema id 1, and the schema that the serializer has registered."""
    registry = new_registry()
    message_class = message_factory.GetMessageClass(descriptor)
    serializer: Any = ProtobufSerializer(message_class, registry, CONFIG)
    value = serializer(message_class(**fields), CONTEXT)
    return frame(1) + value[5:], registry.get_schema(int.from_bytes(value[1:5])).schema_str


@pytest.mark.slow
@pytest.mark.parametrize("text", [None, WITH_ENTRY_TYPE, AS_WRITTEN], ids=["descriptor", "entry type", "map"])
def test_protobuf_is_read_in_each_form_that_registries_keep(order_type: Any, text: str | None) -> None:
    value, registered = write_protobuf(
        order_type,
        sizes={"width": 0.1, "????": 1},
        weight=21.3,
        rate={"value": 0.7},
        serial=2**64 - 1,
        note="????",
        valid_to={"seconds": 2**63 - 1},
        extra={"ratio": float("nan"), "ids": [7], "nothing": None},
        took={"seconds": 1, "nanos": 140_000_000},
    )
    protobuf = ProtobufFormat(lambda _: (text or registered, {}))
    written = value.replace(b"????", b"\xff" * 4), protobuf
    expected = {
        "sizes.width": "0.1",
        "weight": "21.3",
        "rate": "0.7",
        "serial": str(2**64 - 1),
        "note": "InvalidField",
        "valid_to": "infinity",
        "extra.ids.0": "7",
        "extra.nothing": "MissingField",
        "took": "1.14",
    }
    assert {path: read(written, path) for path in expected} == expected
    created, _ = write_protobuf(order_type.nested_types_by_name["Created"], qty=2, refund=500, coupon="c")
    refunded, _ = write_protobuf(order_type.nested_types_by_name["Refunded"], qty=2, refund=500)
    assert [read((nested, protobuf), "qty") for nested in (created, refunded)] == ["2", "2"]


@pytest.mark.slow
def test_the_indexes_of_java_count_only_declared_types(order_type: Any, caplog: pytest.LogCaptureFixture) -> None:
    protobuf = ProtobufFormat(lambda _: (AS_WRITTEN, {}))
    for indexes, name in ((b"\4\0\0", "Created"), (b"\4\0\2", "Refunded")):
        message = message_factory.GetMessageClass(order_type.nested_types_by_name[name])(qty=2, refund=500)
        assert read((frame(1) + indexes + message.SerializeToString(), protobuf), "qty") == "2"
    assert "read as shop.Order.Refunded" in caplog.text


@pytest.mark.slow
def test_schemas_of_connect_use_options_without_importing_them() -> None:
    schema = """syntax = "proto3"; package db.sales; import "confluent/type/decimal.proto";
    import "confluent/type/variant.proto"; import "old.proto";
    message Envelope {
      option (confluent.message_meta) = { rules: [{ name: "positive", expr: "this.qty > 0" }] };
      Value after = 1;
      message Value {
        int32 qty = 1 [(confluent.field_meta) = { params: [{ key: "connect.type", value: "int16" }] }];
        confluent.type.Decimal price = 2 [(confluent.field_meta) = { params: [{ key: "scale", value: "2" }] }];
        confluent.type.Variant details = 3;
        Old old = 4;
      }
    }"""
    old = r'syntax = "proto2"; message Old { required int32 n = 1; optional string dir = 2 [default = "é\\n"]; }'
    protobuf = ProtobufFormat(lambda _: (schema, {"old.proto": old}))
    envelope = message_factory.GetMessageClass(
        compile_file(schema, {"old.proto": old}).message_types_by_name["Envelope"]
    )
    message = envelope(after={"qty": 2, "price": {"value": b"\7\xc6", "scale": 2}, "old": {}})
    written = frame(1) + b"\0" + message.SerializePartialToString(), protobuf
    assert [read(written, f"after.{path}") for path in ("qty", "price", "old.dir")] == ["2", "19.90", "é\\n"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('a = 1 [(m) = {t: ["]", "b"]}, default = -7, (n).o = 1, packed = true];', "a=1[default=-7,packed=true];"),
        ('option (m) = {a: ";"; b: 1}; option java_package = "[(a)]";', 'optionjava_package="[(a)]";'),
        ("// don't [(\nA = 0 [(m) = 1];", "//don't[(\nA=0;"),
        ("rpc option (A) returns (B);", "rpcoption(A)returns(B);"),
        ("a = 1 [", "a=1"),
    ],
)
def test_only_custom_options_are_removed(text: str, expected: str) -> None:
    assert rewrite_for_protoc(text).replace(" ", "") == expected
