"""Avro values in Confluent's framing, with writer schemas of any structure."""

import io
from typing import Any

import fastavro
import numpy as np
from fastavro.read import LOGICAL_READERS

from fluvial.avro.decode_kernel import FRAME, NO_VALUE
from fluvial.avro.header_ids import WriterSchemas
from fluvial.avro.schema import SchemaSource, UnknownSchemaError, writer_schema
from fluvial.avro.transcoder import StructureCheck
from fluvial.columnar.records import RecordColumns, RowError, Spans
from fluvial.errors import SchemaError
from fluvial.producers.external.cells import DECODE
from fluvial.producers.external.logical_types import LogicalType, find_logical_type

# fastavro's readers are global. Under a name of its own, this one leaves other users of fastavro alone.
_OWN_TYPE = "fluvial-connect"
_CARRIERS = ("int", "long", "bytes", "fixed", "string", "record")


class AvroFormat:
    """A `RecordFormat` that decodes each record with its writer's schema. Logical types become Python's."""

    def __init__(self, schemas: SchemaSource) -> None:
        self._schemas = WriterSchemas(schemas)
        self._writers: dict[int, tuple[StructureCheck, Any]] = {}
        LOGICAL_READERS.update({f"{carrier}-{_OWN_TYPE}": _read_logical_type for carrier in _CARRIERS})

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
                else:
                    errors.append(RowError(row, DECODE, *result))
        return documents, errors

    def _read_all(self, schema_id: int, data: Spans) -> list[dict[str, Any] | tuple[str, str]]:
        """Return each datum, or the type and message of its error."""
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

    def _load_writer(self, schema_id: int) -> tuple[StructureCheck, Any]:
        if schema_id not in self._writers:
            schema = writer_schema(self._schemas.by_id(schema_id))
            self._writers[schema_id] = StructureCheck(schema), fastavro.parse_schema(_mark_logical_types(schema))
        return self._writers[schema_id]


def _mark_logical_types(node: Any) -> Any:
    """Return a schema in which fastavro passes the values of Connect's and Debezium's types to `_read_logical_type`."""
    if isinstance(node, list):
        return [_mark_logical_types(branch) for branch in node]
    if not isinstance(node, dict):
        return node
    if node.get("type") in _CARRIERS and (logical_type := find_logical_type(node)) is not None:
        return node | {"logicalType": _OWN_TYPE, _OWN_TYPE: [logical_type.name, logical_type.scale]}
    return node | {
        part: _mark_logical_types(node[part]) for part in ("type", "fields", "items", "values") if part in node
    }


def _read_logical_type(value: Any, writer: Any, _reader: Any) -> Any:
    return LogicalType(*writer[_OWN_TYPE]).decode(value)


def _read(datum: bytes, schema: Any) -> dict[str, Any] | tuple[str, str]:
    try:
        document = fastavro.schemaless_reader(io.BytesIO(datum), schema, None, handle_unicode_errors="surrogateescape")
    except Exception as e:  # noqa: BLE001 — fastavro passes on any exception
        return "BadValue", f"{type(e).__name__}: {e}"
    return document if isinstance(document, dict) else ("NotARecord", "the value is not a record")
