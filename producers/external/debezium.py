"""Debezium's change events, as documents of a changing table: the row, and where the change is in the database's log. Pure."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from fluvial.declare.external import External
from fluvial.errors import PipelineError
from fluvial.formats.avro.sql_types import IS_SNAPSHOT, IS_TRUNCATION, SOURCE_MS, SOURCE_POSITION, TOMBSTONE
from fluvial.formats.columnar.records import RecordColumns, RowError
from fluvial.producers.convert.mapping import PayloadError
from fluvial.producers.external.cells import RecordFormat, find_value
from fluvial.producers.external.debezium_values import decode_untyped, is_unavailable
from fluvial.producers.external.fields import INVALID_FIELD, VALIDATE, FieldMapping
from fluvial.producers.external.json_schemas import is_envelope, without_envelope
from fluvial.producers.external.logical_types import decode_paths
from fluvial.producers.external.tombstones import read_deleted_keys

Document = dict[str, Any]


class ChangeReader:
    """Reads the change events for one table. Thread-safe.

    Raises:
        PipelineError: the mapping is not that of a changing table.
    """

    def __init__(self, source: External, mapping: FieldMapping, record_format: RecordFormat) -> None:
        if mapping.table is None or IS_TRUNCATION not in mapping.table.types:
            raise PipelineError(
                f"external topic {source.topic}: the format debezium needs a changing table",
                hint="declare it with CREATE TABLE and a PRIMARY KEY",
            )
        self._format = record_format
        self._logical_types = mapping.logical_types
        self._key_paths = mapping.find_key_paths()
        self._paths = mapping.paths
        self._untyped = {
            path: field.sql_type
            for field in mapping.fields
            if (path := source.fields.get(field.name, field.name)) not in self._logical_types
            and field.sql_type is not None
            and (field.kind == "typed" or (field.kind == "time" and source.time_unit == "auto"))
        }

    def read(self, records: RecordColumns) -> tuple[list[Document], list[int], list[RowError]]:
        """Return documents, the row of the record of each, and the errors.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        values, errors = self._format.decode(records)
        changes = list(map(without_envelope, values))
        needs_key = np.array(list(map(_is_deletion, changes)), np.bool_) & (records.key.length >= 0)
        needs_key[[error.row for error in errors]] = False
        keys = read_deleted_keys(records, np.flatnonzero(needs_key), self._format, self._key_paths)
        documents: list[Document] = []
        rows: list[int] = []
        for row, change in enumerate(changes):
            if change is None and row not in keys:
                continue
            data = records.value.bytes_at(row) or records.key.bytes_at(row) or b""
            has_schema = is_envelope(values[row]) or data.startswith((b"\0", b'{"schema":{'))
            try:
                parts = [keys[row]] if change is None else self._read_change(change, keys.get(row))
                documents += [self._decode_values(part, has_schema=has_schema) for part in parts]
                rows += [row] * len(parts)
            except PayloadError as error:
                errors.append(RowError(row, VALIDATE, INVALID_FIELD, str(error)))
        return documents, rows, errors

    def _read_change(self, change: Any, record_key: Document | None) -> list[Document]:
        operation = change.get("op") if isinstance(change, dict) else None
        if operation not in ("c", "r", "u", "d", "t"):
            raise PayloadError(
                "no change event of Debezium: op is not c, r, u, d or t (read flattened rows as json, avro or protobuf)"
            )
        origin = _read_origin(_read_part(change, "source"), operation)
        if operation == "t":
            return [origin | {TOMBSTONE: True, IS_TRUNCATION: True}]
        old_key = self._find_key(_read_part(change, "before"))
        if operation == "d":
            # Other columns of ``before`` may be placeholders, such as 0 and "".
            return [(old_key or record_key or {}) | origin | {TOMBSTONE: True}]
        if not (after := _read_part(change, "after")):
            raise PayloadError("after is missing or null")
        new_row = {path: _read_value(after, path) for path in self._paths} | origin
        if operation == "u" and old_key and old_key != self._find_key(new_row):
            return [old_key | origin | {TOMBSTONE: True}, new_row]
        return [new_row]

    def _find_key(self, image: Document) -> Document | None:
        key = {path: find_value(image, path) for path in self._key_paths}
        return None if None in key.values() else key

    def _decode_values(self, document: Document, *, has_schema: bool) -> Document:
        document = decode_paths(document, self._logical_types)
        for path, sql_type in self._untyped.items():
            try:
                document[path] = decode_untyped(document.get(path), sql_type, has_schema=has_schema)
            except ValueError as error:
                raise PayloadError(f"field {path}: {error}") from None
        return document


def _is_deletion(change: Any) -> bool:
    return change is None or (isinstance(change, dict) and change.get("op") == "d")


def _read_part(change: Document, name: str) -> Document:
    part = change.get(name) or {}
    if not isinstance(part, dict):
        raise PayloadError(f"{name} is no object; only the connectors for relational databases are supported")
    return part


def _read_value(after: Document, path: str) -> Any:
    if not is_unavailable(value := find_value(after, path)):
        return value
    raise PayloadError(
        f"field {path}: the database has left out this large value; set REPLICA IDENTITY FULL, and take a snapshot"
    )


def _read_origin(source: Mapping[str, Any], operation: str) -> Document:
    try:
        position = _read_position(source)
    except (ValueError, TypeError, OverflowError):
        raise PayloadError("source has an invalid log position") from None
    # A snapshot has the position at which the next change will be written, so it must sort before that.
    if position is not None and operation != "r":
        position += "+"
    time_ms = source.get("ts_ms") or (0 if position else None)
    return {SOURCE_POSITION: position, SOURCE_MS: time_ms, IS_SNAPSHOT: operation == "r"}


def _read_position(source: Mapping[str, Any]) -> str | None:
    """Return a text that sorts like the database's log. Protobuf may have 0 or "" for what is missing."""
    connector = source.get("connector")
    if source.get("snapshot") == "incremental":
        return None
    if connector == "postgresql" and source.get("lsn"):
        return f"{int(source['lsn']):016x}"
    if connector in ("mysql", "mariadb") and source.get("file"):
        # Without ``row``: it starts again in each event, and the events of a compressed transaction share ``pos``.
        return f"{int(str(source['file']).rpartition('.')[2]):08x}:{int(source.get('pos') or 0):016x}"
    if connector == "sqlserver" and source.get("commit_lsn"):
        return f"{source['commit_lsn']}:{source.get('change_lsn') or ''}".lower()
    return None
