"""Decodes the Protobuf records of an external topic to dicts, with schemas from the registry.

Values have Confluent's framing: a schema id, the message indexes, and the message. The indexes give the position of the message's
type in that schema, one for each level of nesting. The id and the indexes may be in a header instead.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any
from uuid import UUID

from google.protobuf.message import DecodeError

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER, schema_id_of
from fluvial.base.formats.avro.schema import UnknownSchemaError
from fluvial.base.formats.columnar.records import RecordColumns, RowError
from fluvial.base.formats.record_batches import header_values
from fluvial.errors import SchemaError
from fluvial.producers.external.cells import DECODE
from fluvial.producers.external.protobuf_messages import MessageReader
from fluvial.producers.external.protobuf_schemas import CompiledSchema, compile_schema, require_compiler

log = logging.getLogger(__name__)

# Returns the text of a schema, and those of its imports by file name.
ProtobufSchemas = Callable[[int | UUID], tuple[str, Mapping[str, str]]]

_GUID_FRAME = 17
_BAD_INDEX = ("BadMessageIndex", "the bytes after the schema id name no message of that schema")


class _BadValueError(Exception):
    """Its arguments are the type and the message of a record's error."""


class _Writer:
    """Reads the messages of one registered schema."""

    def __init__(self, schema_id: int | UUID, schema: CompiledSchema) -> None:
        self._schema_id = schema_id
        self._schema = schema
        self._types: dict[tuple[int, ...], list[str]] = {}
        self._has_warned = False
        try:
            self._reader = MessageReader(schema)
        except TypeError as e:
            raise SchemaError(f"the package protobuf rejects it: {e}") from None

    def read(self, indexes: tuple[int, ...], data: bytes) -> dict[str, Any]:
        type_name = self._choose_type(indexes, data)
        try:
            return self._reader.read(type_name, data)
        # A schema can declare a type of its own under a well-known name.
        except (DecodeError, KeyError, TypeError, ValueError, RecursionError) as e:
            raise _BadValueError("BadValue", f"not a valid {type_name}: {e}") from None

    def _choose_type(self, indexes: tuple[int, ...], data: bytes) -> str:
        names = self._types.get(indexes) or self._schema.find_types(indexes)
        if not names:
            raise _BadValueError(*_BAD_INDEX)
        self._types[indexes] = names
        if len(names) > 1:
            names = [name for name in names if self._reader.fits(name, data)] or names
        if len(names) > 1 and not self._has_warned:
            self._has_warned = True
            log.warning(
                "schema id %s: records are read as %s, but a serializer that counts the entries of maps, such as Python's, "
                "means %s. If yours does, let it register the schema itself, without normalize.schemas",
                self._schema_id,
                *names,
            )
        return names[0]


class ProtobufFormat:
    """A `RecordFormat` for messages of any type in the registry. Enums become their names, timestamps times."""

    def __init__(self, schemas: ProtobufSchemas) -> None:
        """Check that the compiler of Protobuf is installed.

        Raises:
            SettingsError: ``protoc`` is not installed.
        """
        require_compiler()
        self._schemas = schemas
        # The reader of each schema, or why it has none.
        self._writers: dict[int | UUID, _Writer | str] = {}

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
        writer = self._load_writer(schema_id)
        indexes, at = _read_indexes(value, at)
        return writer.read(indexes, value[at:])

    def _load_writer(self, schema_id: int | UUID) -> _Writer:
        if schema_id not in self._writers:
            try:
                self._writers[schema_id] = _Writer(schema_id, compile_schema(*self._schemas(schema_id)))
            except UnknownSchemaError as e:  # not kept: it may be registered later
                raise _BadValueError("UnknownSchema", str(e)) from None
            except SchemaError as e:
                self._writers[schema_id] = f"schema id {schema_id}: {e}"
        if isinstance(writer := self._writers[schema_id], str):
            raise _BadValueError("UnsupportedSchema", writer)
        return writer


def _read_indexes(value: bytes, at: int) -> tuple[tuple[int, ...], int]:
    """Return the message indexes at a position, and the position after them. An empty list names the first type."""
    indexes = []
    try:
        count, at = _read_index(value, at)
        for _ in range(count):
            index, at = _read_index(value, at)
            indexes.append(index)
    except IndexError:
        raise _BadValueError(*_BAD_INDEX) from None
    return tuple(indexes) or (0,), at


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
