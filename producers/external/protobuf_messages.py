"""Reads the messages of one Protobuf schema as plain values, for the copier.

Only damaged bytes are an error, never the value of a field.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, unknown_fields
from google.protobuf.message import DecodeError

from fluvial.producers.external.cells import CompositeValue
from fluvial.producers.external.logical_types import EncodedTime, decode_decimal, format_infinity, widen_float
from fluvial.producers.external.protobuf_schemas import CompiledSchema, walk_messages

Fields = dict[str, Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_WRAPPERS = ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")


class MessageReader:
    """Parses messages by the full name of their type. Thread-safe.

    Protobuf's parser rejects a whole message for one string that is not UTF-8. So strings are parsed as bytes, and maps, whose
    keys cannot be bytes, as lists of entries. Both are the same on the wire.
    """

    def __init__(self, schema: CompiledSchema) -> None:
        self._map_entries = schema.map_entries
        self._string_fields: set[str] = set()
        self._repeated_fields: set[str] = set()
        self._pool = descriptor_pool.DescriptorPool()
        for original in schema.files:
            file = descriptor_pb2.FileDescriptorProto.FromString(original.SerializeToString())
            for name, message in walk_messages(file):
                self._relax_type(name, message)
            self._pool.Add(file)

    def read(self, type_name: str, data: bytes) -> Fields:
        """Return all fields. One that is not set is null, unless Protobuf cannot tell that from its default.

        Raises:
            DecodeError: the bytes are no message of that type.
        """
        return self._read_fields(self._parse(type_name, data))

    def fits(self, type_name: str, data: bytes) -> bool:
        """Return whether a type declares all fields of a message."""
        try:
            return len(unknown_fields.UnknownFieldSet(self._parse(type_name, data))) == 0
        except DecodeError:
            return False

    def _relax_type(self, name: str, message: Any) -> None:
        """Change a type's strings to bytes and its maps to lists, and remember which fields were strings or are repeated."""
        message.options.ClearField("map_entry")
        for field in message.field:
            if field.label == field.LABEL_REPEATED:
                self._repeated_fields.add(f"{name}.{field.name}")
            if field.type == field.TYPE_STRING:
                self._string_fields.add(f"{name}.{field.name}")
                field.type = field.TYPE_BYTES
                if field.default_value:  # that of bytes has C escapes
                    field.default_value = "".join(f"\\{byte:03o}" for byte in field.default_value.encode())

    def _parse(self, type_name: str, data: bytes) -> Any:
        return message_factory.GetMessageClass(self._pool.FindMessageTypeByName(type_name)).FromString(data)

    def _read_fields(self, message: Any) -> Fields:
        fields: Fields = {}
        for field in message.DESCRIPTOR.fields:
            if field.full_name in self._repeated_fields:
                fields[field.name] = self._read_items(field, getattr(message, field.name))
            elif field.has_presence and not field.has_default_value and not message.HasField(field.name):
                fields[field.name] = None
            else:
                fields[field.name] = self._read_value(field, getattr(message, field.name))
        return fields

    def _read_items(self, field: Any, items: Any) -> list[Any] | Fields:
        if field.message_type is None or field.message_type.full_name not in self._map_entries:
            return [self._read_value(field, item) for item in items]
        parts = field.message_type.fields_by_name
        return {
            str(self._read_value(parts["key"], entry.key)): self._read_value(parts["value"], entry.value)
            for entry in items
        }

    def _read_value(self, field: Any, value: Any) -> Any:
        if (message_type := field.message_type) is not None:
            fields = self._read_fields(value)
            # Connect's converter declares this message again in each schema, under that schema's package.
            if message_type.name == "VariableScaleDecimal":
                return _read_decimal(fields)
            convert = _VALUE_TYPES.get(message_type.full_name)
            return fields if convert is None else convert(fields)
        if field.full_name in self._string_fields:
            return value.decode(errors="surrogateescape")
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return field.enum_type.values_by_number[value].name
        return widen_float(value) if field.type == field.TYPE_FLOAT else value


def _read_timestamp(fields: Fields) -> datetime | str:
    try:
        return _EPOCH + timedelta(seconds=fields["seconds"], microseconds=fields["nanos"] // 1_000)
    except OverflowError:
        return format_infinity(fields["seconds"])


def _read_time_of_day(fields: Fields) -> CompositeValue:
    seconds = 3_600 * fields["hours"] + 60 * fields["minutes"] + fields["seconds"]
    return CompositeValue(fields, EncodedTime(seconds * 10**9 + fields["nanos"], "time of day", 1).isoformat())


def _read_decimal(fields: Fields) -> Any:
    return decode_decimal(fields.get("value"), fields.get("scale") or 0)


def _read_json_value(fields: Fields) -> Any:
    value = next((value for name, value in fields.items() if value is not None and name != "null_value"), None)
    # It has only doubles, but the id 7 is not "7.0".
    return int(value) if isinstance(value, float) and value.is_integer() else value


# Messages that stand for one value.
_VALUE_TYPES: dict[str, Callable[[Fields], Any]] = {
    "google.protobuf.Timestamp": _read_timestamp,
    "google.protobuf.Duration": lambda fields: (fields["seconds"] * 10**9 + fields["nanos"]) / 10**9,
    "google.protobuf.Struct": lambda fields: fields["fields"],
    "google.protobuf.ListValue": lambda fields: fields["values"],
    "google.protobuf.Value": _read_json_value,
    "google.type.Date": lambda fields: CompositeValue(fields, "{year:04}-{month:02}-{day:02}".format_map(fields)),
    "google.type.TimeOfDay": _read_time_of_day,
    "confluent.type.Decimal": _read_decimal,
    **{f"google.protobuf.{kind}Value": lambda fields: fields["value"] for kind in _WRAPPERS},
}
