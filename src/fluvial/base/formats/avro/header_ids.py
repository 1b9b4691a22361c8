"""Finds the writer schema of each record, by the id in front of its value or in a header.

Confluent's newer serializers can put an id or a GUID into a header, instead of the frame (a 0 byte and the id) in front of the
value. Decoders keep ids in integer arrays, so each GUID gets a local id: a number above all of the registry's ids.
"""

from collections.abc import Collection
from threading import Lock
from typing import Any
from uuid import UUID

import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME, NO_VALUE, frame_ids
from fluvial.base.formats.avro.schema import SchemaSource, UnknownSchemaError
from fluvial.base.formats.avro.writer_aliases import apply_writer_aliases
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import I64, RecordColumns, RowError, Spans
from fluvial.base.formats.record_batches import header_values
from fluvial.errors import SchemaError

SCHEMA_ID_HEADER = "__value_schema_id"
# Ids in front of values have 32 bits.
_FIRST_LOCAL_ID = 1 << 32


def schema_id_of(header: bytes) -> int | UUID | None:
    """Return the schema id or GUID in the value of the header; None if it contains neither."""
    if len(header) == FRAME and header[0] == 0:
        return int.from_bytes(header[1:], "big")
    return UUID(bytes=header[1:]) if len(header) == 17 and header[0] == 1 else None


class WriterSchemas:
    """The schemas of records, by the ids in front of their values, or by local ids for the GUIDs in headers. Thread-safe."""

    def __init__(self, schemas: SchemaSource, read_names: Collection[str] = ()) -> None:
        """A writer's field that is not in ``read_names``, the reader's names, is renamed to one of its aliases that is."""
        self._schemas = schemas
        self._read_names = read_names
        self._lock = Lock()
        self._local: dict[UUID, int] = {}
        self._guids: dict[int, UUID] = {}
        self._known_ids: set[int] = set()

    def original_id(self, schema_id: int) -> int | UUID:
        """Return the id or GUID that the records contain."""
        return self._guids.get(schema_id, schema_id)

    def by_id(self, schema_id: int) -> Any:
        """Return the schema of a registry's id or a local id. Raises `UnknownSchemaError` or `RegistryUnavailableError`."""
        schema = self._schemas.by_id(self.original_id(schema_id))
        self._known_ids.add(schema_id)
        return apply_writer_aliases(schema, self._read_names) if self._read_names else schema

    def are_known(self, records: RecordColumns) -> bool:
        """Return whether `by_id` has returned the schemas of all records before. Ids in headers count as unknown."""
        headers = header_values(records, SCHEMA_ID_HEADER)
        if headers is not None and (headers.length >= 0).any():
            return False
        value = records.value
        ids = frame_ids(read_only(value.buffer), np.ascontiguousarray(value.start), np.ascontiguousarray(value.length))
        return self._known_ids.issuperset(ids[ids >= 0].tolist())

    def framed(self, records: RecordColumns, stage: str) -> tuple[Spans, I64, list[RowError]]:
        """Return the records' values, their schema ids (negative where there is none), and the errors of invalid headers.

        The span of a value whose id is in a header begins `FRAME` bytes early, so that a decoder can skip a frame in all values.

        Raises:
            RegistryUnavailableError: a GUID is not known yet, and the registry is unavailable.
        """
        given = records.value
        start, length = np.ascontiguousarray(given.start), np.ascontiguousarray(given.length)
        buffer = read_only(given.buffer)
        ids = frame_ids(buffer, start, length)
        headers = header_values(records, SCHEMA_ID_HEADER)
        errors: list[RowError] = []
        if headers is not None:
            rows = np.flatnonzero((headers.length >= 0) & (length >= 0))
            texts = headers.take(rows).tolist()
            ids_by_header = {text: self._find(text or b"") for text in dict.fromkeys(texts)}
            for row, text in zip(rows.tolist(), texts, strict=True):
                schema = ids_by_header[text]
                ids[row] = schema if isinstance(schema, int) else NO_VALUE
                if not isinstance(schema, int):
                    errors.append(RowError(row, stage, *schema))
            start, length = start.copy(), length.copy()
            start[rows] -= FRAME
            length[rows] += FRAME
        return Spans(buffer, start, length), ids, errors

    def _find(self, header: bytes) -> int | tuple[str, str]:
        """Return the id for the value of a header, or the type and message of its error."""
        schema_id = schema_id_of(header)
        if schema_id is None:
            return "BadSchemaHeader", f"the header {SCHEMA_ID_HEADER} contains neither a schema id nor a GUID"
        if isinstance(schema_id, int):
            return schema_id
        if schema_id not in self._local:
            try:
                self._schemas.by_id(schema_id)
            except UnknownSchemaError as e:  # not kept: there may be any number of them
                return "UnknownSchema", str(e)
            except SchemaError:
                pass  # the decoder reports it for the id
            with self._lock:
                local = self._local.get(schema_id, _FIRST_LOCAL_ID + len(self._local))
                self._guids[local] = schema_id
                self._local[schema_id] = local
        return self._local[schema_id]
