"""Avro and Protobuf records, with schemas of a registry."""

import base64
import io
from collections.abc import Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import fastavro
import pytest
from google.protobuf import json_format, message_factory

from fluvial import External
from fluvial.base.formats.avro.schema import StaticSchemas, UnknownSchemaError, frame
from fluvial.base.transport.messages import PlainRecord
from fluvial.producers.external.avro_format import AvroFormat
from fluvial.producers.external.protobuf_format import ProtobufFormat
from support.external import NOON, NOON_MS, convert, schema_with
from support.protobuf import compile_file

AMOUNT = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
WRITER = {
    "type": "record",
    "name": "Foreign",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}},
        {
            "name": "pay",
            "type": ["null", {"type": "record", "name": "Pay", "fields": [{"name": "total", "type": AMOUNT}]}],
        },
        {"name": "labels", "type": {"type": "map", "values": "string"}},
    ],
}
MONEY = 'syntax = "proto3"; package money; message Money { string currency = 1; sint64 cents = 2; }'
ORDERS = """syntax = "proto3";
package shop;
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
import "google/type/date.proto";
import "confluent/meta.proto";
import "confluent/type/decimal.proto";
import "common/money.proto";
message Order {
  enum State { OPEN = 0; PAID = 1; }
  message Line { string id = 1; google.protobuf.Timestamp at = 2; }
  string id = 1 [(confluent.field_meta) = {tags: "key"}];
  google.protobuf.Timestamp at = 2;
  money.Money price = 3;
  State state = 4;
  optional int32 rating = 5;
  int32 items = 6;
  map<string, string> labels = 7;
  repeated string tags = 8;
  google.protobuf.DoubleValue weight = 9;
  confluent.type.Decimal total = 10;
  google.type.Date due = 11;
}
message Another { string id = 1; google.protobuf.Timestamp at = 2; }
"""
IMPORTS = {"common/money.proto": MONEY}


def errors_of(conversion: Any) -> list[str]:
    return [error.error_type for error in conversion.errors]


def test_nested_avro_with_logical_types_is_converted() -> None:
    out = io.BytesIO()
    at = datetime.fromtimestamp(NOON_MS / 1000, UTC)
    fastavro.schemaless_writer(
        out, WRITER, {"id": 7, "at": at, "pay": {"total": Decimal("12.50")}, "labels": {"a": "b"}}
    )
    datum = out.getvalue()
    values = [
        frame(1) + datum,
        PlainRecord(1, -1, None, datum, [("__value_schema_id", frame(1))]),
        *(frame(1) + datum[:-2], frame(9) + datum, frame(2) + b"\0", b"{}", None),
    ]
    source = External("orders", "avro", fields={"event_time": "at", "total": "pay.total", "label": "labels.a"})
    avro = AvroFormat(StaticSchemas({1: WRITER, 2: "string"}))
    events, conversion = convert(values, schema_with(total="double", label="string"), source, avro)
    assert events == [{"id": "7", "event_time": NOON_MS, "total": 12.5, "label": "b"}] * 2
    assert errors_of(conversion) == ["Truncated", "UnknownSchema", "NotARecord", "NotFramed"]
    assert conversion.skipped == 1


@pytest.fixture(scope="module")
def orders_file() -> Any:
    return compile_file(ORDERS, IMPORTS)


def serialize(descriptor: Any, **fields: Any) -> bytes:
    message = json_format.ParseDict({"id": "o1", "at": NOON, **fields}, message_factory.GetMessageClass(descriptor)())
    return bytes(message.SerializeToString())


@pytest.mark.slow
def test_protobuf_messages_of_any_type_are_converted(orders_file: Any) -> None:
    def schemas(schema_id: int | UUID) -> tuple[str, Mapping[str, str]]:
        if schema_id == 9:
            raise UnknownSchemaError("unknown schema id 9")
        return (ORDERS, IMPORTS) if schema_id == 1 else (ORDERS, {"../money.proto": MONEY})

    order, another = orders_file.message_types_by_name["Order"], orders_file.message_types_by_name["Another"]
    total = {"value": base64.b64encode((-1250).to_bytes(2, "big", signed=True)).decode(), "scale": 2}
    full = serialize(
        order, price={"cents": -5}, state="PAID", rating=0, labels={"a": "b"}, tags=["x"], weight=1.5, total=total
    )
    values = [
        frame(1) + b"\0" + full,
        PlainRecord(1, -1, None, serialize(order), [("__value_schema_id", frame(1) + b"\0")]),
        frame(1) + b"\2\2" + serialize(another),
        frame(1) + b"\4\0\0" + serialize(order.nested_types_by_name["Line"]),
        *(frame(1) + b"\0" + full[:-1], frame(1) + b"\2\x10", frame(9) + b"\0", frame(2) + b"\0", b"{}"),
    ]
    kinds = {"cents": "long", "state": "string", "rating": "long", "items": "long", "label": "string"}
    nullable = {name: ["null", kind] for name, kind in (kinds | {"weight": "double", "total": "double"}).items()}
    schema = schema_with(**nullable, tags={"type": "array", "items": "string"})
    source = External("orders", "protobuf", fields={"event_time": "at", "cents": "price.cents", "label": "labels.a"})
    events, conversion = convert(values, schema, source, ProtobufFormat(schemas))
    empty = {"id": "o1", "event_time": NOON_MS, "tags": []} | dict.fromkeys(nullable)
    given = {"cents": -5, "state": "PAID", "rating": 0, "items": 0, "label": "b", "weight": 1.5, "total": -12.5}
    assert events == [empty | given | {"tags": ["x"]}, empty | {"state": "OPEN", "items": 0}, empty, empty]
    assert errors_of(conversion) == ["BadValue", "BadMessageIndex", "UnknownSchema", "UnsupportedSchema", "NotFramed"]


@pytest.mark.slow
def test_a_schema_may_be_registered_as_a_descriptor(orders_file: Any) -> None:
    compiled = compile_file(base64.b64encode(orders_file.serialized_pb).decode(), IMPORTS)
    assert list(compiled.message_types_by_name) == ["Order", "Another"]
