"""Protobuf values in Confluent's framing: a schema id, the position of the message's type in that schema, and the message."""

from collections.abc import Callable, Mapping
from datetime import UTC
from typing import Any
from uuid import UUID

from google.protobuf import json_format, message_factory
from google.protobuf.message import DecodeError

from fluvial.avro.decode_kernel import FRAME
from fluvial.avro.header_ids import SCHEMA_ID_HEADER, schema_id_of
from fluvial.avro.schema import UnknownSchemaError
from fluvial.columnar.records import RecordColumns, RowError
from fluvial.errors import SchemaError
from fluvial.producers.external.cells import DECODE, CompositeValue
from fluvial.producers.external.logical_types import EncodedTime, decode_decimal
from fluvial.producers.external.protobuf_schemas import compile_schema, require_compiler
from fluvial.transport.record_batches import header_values

# Returns the text of a schema, and those of its imports by file name.
ProtobufSchemas = Callable[[int | UUID], tuple[str, Mapping[str, str]]]

_GUID_FRAME = 17
_WRAPPERS = ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
# Messages that stand for one value.
_SPECIAL: dict[str, Callable[[Any], Any]] = {
    "google.protobuf.Timestamp": lambda message: message.ToDatetime(UTC),
    "google.protobuf.Duration": lambda message: message.seconds + message.nanos / 1e9,
    "confluent.type.Decimal": lambda message: decode_decimal(message.value, message.scale),
    "google.type.Date": lambda m: CompositeValue(_fields(m), f"{m.year:04}-{m.month:02}-{m.day:02}"),
    "google.type.TimeOfDay": lambda message: CompositeValue(_fields(message), _format_time_of_day(message)),
    **{f"google.protobuf.{kind}Value": lambda message: message.value for kind in _WRAPPERS},
    **{f"google.protobuf.{kind}": json_format.MessageToDict for kind in ("Struct", "Value", "ListValue")},
}


class _BadValueError(Exception):
    """Its arguments are the type and the message of a record's error."""


class ProtobufFormat:
    """A `RecordFormat` for messages of any type in the registry. Enums become their names, timestamps times."""

    def __init__(self, schemas: ProtobufSchemas) -> None:
        """Create it.

        Raises:
            SettingsError: ``protoc`` is not installed.
        """
        require_compiler()
        self._schemas = schemas
        # The file descriptor of each schema, or why it has none.
        self._files: dict[int | UUID, Any] = {}

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        headers = header_values(records, SCHEMA_ID_HEADER)
        documents, errors = [], []
        for row, value in enumerate(records.value.tolist()):
            try:
                frame = (headers and headers.bytes_at(row)) or b""
                documents.append(None if value is None else self._read(frame + value))
            except _BadValueError as e:
                documents.append(None)
                errors.append(RowError(row, DECODE, *e.args))
        return documents, errors

    def _read(self, value: bytes) -> dict[str, Any]:
        at = _GUID_FRAME if value[:1] == b"\1" else FRAME
        if (schema_id := schema_id_of(value[:at])) is None:
            raise _BadValueError("NotFramed", "the value does not begin with a 0 byte and a schema id")
        descriptor, at = _find_type(self._load_file(schema_id), value, at)
        try:
            return _fields(message_factory.GetMessageClass(descriptor).FromString(value[at:]))
        except (DecodeError, ValueError, ArithmeticError, RecursionError) as e:
            raise _BadValueError("BadValue", f"not a valid {descriptor.full_name}: {e}") from None

    def _load_file(self, schema_id: int | UUID) -> Any:
        if schema_id not in self._files:
            try:
                self._files[schema_id] = compile_schema(*self._schemas(schema_id))
            except UnknownSchemaError as e:  # not kept: it may be registered later
                raise _BadValueError("UnknownSchema", str(e)) from None
            except SchemaError as e:
                self._files[schema_id] = f"schema id {schema_id}: {e}"
        if isinstance(file := self._files[schema_id], str):
            raise _BadValueError("UnsupportedSchema", file)
        return file


def _find_type(file: Any, value: bytes, at: int) -> tuple[Any, int]:
    """Return the type that the indexes at a position name, and the position after them. No indexes name the first type."""
    try:
        count, at = _read_index(value, at)
        index, at = _read_index(value, at) if count else (0, at)
        descriptor = list(file.message_types_by_name.values())[index]
        for _ in range(count - 1):
            index, at = _read_index(value, at)
            descriptor = descriptor.nested_types[index]
    except IndexError:
        raise _BadValueError(
            "BadMessageIndex", "the bytes after the schema id name no message of that schema"
        ) from None
    return descriptor, at


def _read_index(value: bytes, at: int) -> tuple[int, int]:
    """Return a zigzag varint that is not negative, and the position after it."""
    number = 0
    for shift in range(0, 35, 7):
        number |= (value[at] & 0x7F) << shift
        at += 1
        if value[at - 1] < 0x80 and not number & 1:
            return number >> 1, at
        if value[at - 1] < 0x80:
            break
    raise IndexError


def _fields(message: Any) -> dict[str, Any]:
    """Return all fields. One that is not set is null, unless Protobuf cannot tell that from its default."""
    document = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.has_presence:
            is_given = message.HasField(field.name) or field.has_default_value
            document[field.name] = _plain(field, value) if is_given else None
        elif isinstance(value, Mapping):
            item_field = field.message_type.fields_by_name["value"]
            document[field.name] = {str(key): _plain(item_field, item) for key, item in value.items()}
        elif isinstance(value, str | bytes | int | float):
            document[field.name] = _plain(field, value)
        else:
            document[field.name] = [_plain(field, item) for item in value]
    return document


def _format_time_of_day(message: Any) -> str:
    seconds = 3_600 * message.hours + 60 * message.minutes + message.seconds
    return EncodedTime(seconds * 10**9 + message.nanos, "time of day", 1).isoformat()


def _plain(field: Any, value: Any) -> Any:
    if field.message_type is not None:
        # Connect's converter declares this message again in each schema, under that schema's package.
        if field.message_type.name == "VariableScaleDecimal":
            parts = _fields(value)
            return decode_decimal(parts.get("value"), parts.get("scale"))
        convert = _SPECIAL.get(field.message_type.full_name)
        return _fields(value) if convert is None else convert(value)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return value
