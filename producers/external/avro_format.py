"""Decodes the Avro records of an external topic to dicts, whatever the structure of their writer's schema.

Values have Confluent's framing. fastavro trusts its input, so the structure of each datum is checked before fastavro reads it.
"""

import io
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import fastavro
import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME, NO_VALUE
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import SchemaSource, UnknownSchemaError, writer_schema
from fluvial.base.formats.avro.transcoder import StructureCheck
from fluvial.base.formats.columnar.records import RecordColumns, RowError, Spans
from fluvial.errors import SchemaError
from fluvial.producers.external.avro_structure import InterpretedCheck
from fluvial.producers.external.avro_values import mark_conversions, register_readers
from fluvial.producers.external.cells import DECODE

# For one writer schema: the check of a datum's structure, and the parsed schema for fastavro.
_Writer = tuple[StructureCheck | InterpretedCheck, Any]


@dataclass(frozen=True, slots=True)
class PrimitiveDatum(RowError):
    """A valid datum that is no record. That is an error in a value, but usual in a key."""

    value: Any = field(repr=False)


class AvroFormat:
    """A `RecordFormat` that decodes each record with its writer's schema. Logical types become Python's."""

    def __init__(self, schemas: SchemaSource) -> None:
        self._source = schemas
        self._schemas = WriterSchemas(schemas)
        self._writers: dict[int, _Writer] = {}
        register_readers()

    def expect_names(self, names: Collection[str]) -> None:
        """From now on, return a renamed field under its Avro alias if only that old name is among ``names``."""
        self._schemas = WriterSchemas(self._source, names)
        self._writers = {}

    def decode(self, records: RecordColumns) -> tuple[list[Any], list[RowError]]:
        """Return a dict for each record, and the errors.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        values, ids, errors = self._schemas.framed(records, DECODE)
        documents: list[Any] = [None] * len(values)
        for schema_id in np.unique(ids[ids != NO_VALUE]).tolist():
            rows = np.flatnonzero(ids == schema_id)
            data = Spans(values.buffer, values.start[rows] + FRAME, values.length[rows] - FRAME)
            for row, result in zip(rows.tolist(), self._read_all(schema_id, data), strict=True):
                if isinstance(result, dict):
                    documents[row] = result
                elif isinstance(result, tuple):
                    errors.append(RowError(row, DECODE, *result))
                else:
                    errors.append(PrimitiveDatum(row, DECODE, "NotARecord", "the value is not a record", result))
        return documents, errors

    def _read_all(self, schema_id: int, data: Spans) -> list[Any]:
        """Return each datum, or a tuple with the type and message of its error."""
        if schema_id < 0:
            return [("NotFramed", "the value does not begin with a 0 byte and a schema id")] * len(data)
        try:
            check, schema = self._load_writer(schema_id)
        except UnknownSchemaError as e:
            return [("UnknownSchema", str(e))] * len(data)
        except SchemaError as e:
            return [("UnsupportedSchema", f"schema id {self._schemas.original_id(schema_id)}: {e}")] * len(data)
        faults = check.find_errors(data)
        return [faults.get(i) or _read(datum or b"", schema) for i, datum in enumerate(data.tolist())]

    def _load_writer(self, schema_id: int) -> _Writer:
        if schema_id not in self._writers:
            self._writers[schema_id] = _prepare_writer(self._schemas.by_id(schema_id))
        return self._writers[schema_id]


def _prepare_writer(registered: Any) -> _Writer:
    try:
        schema = mark_conversions(writer_schema(registered))
    except (KeyError, TypeError, AttributeError, RecursionError) as e:
        raise SchemaError(f"invalid Avro schema: {type(e).__name__}: {e}") from None
    try:
        return StructureCheck(schema), fastavro.parse_schema(schema)
    except SchemaError:
        return InterpretedCheck(schema), fastavro.parse_schema(schema)


def _read(datum: bytes, schema: Any) -> Any:
    try:
        return fastavro.schemaless_reader(io.BytesIO(datum), schema, None, handle_unicode_errors="surrogateescape")
    except Exception as e:  # noqa: BLE001 — fastavro passes on any exception
        return "BadValue", f"{type(e).__name__}: {e}"
