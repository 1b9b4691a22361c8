"""Decodes types that the compiled decoder does not support with fastavro, and re-encodes them as plain columns.

These types are decimals, unions of numbers and nullable arrays. `Decoder` then reads the re-encoded data as usual.

To guard fastavro, recursive and too deep schemas are rejected, and a compiled program first checks the structure of every datum,
so that lengths and counts match the available bytes.
"""

import io
from decimal import Decimal
from threading import Lock
from typing import Any

import fastavro
import numpy as np

from fluvial.base.formats.avro import decode_kernel as kernel
from fluvial.base.formats.avro.decode_program import STAGE, DecodeProgram, describe_error
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import ColumnLayout, ColumnSpec, UnknownSchemaError, parse_type, writer_schema
from fluvial.base.formats.columnar.records import I64, RowError, Spans
from fluvial.errors import SchemaError

MAX_DATUM_BYTES = 1 << 20
_KINDS = {"long": "long", "double": "double"}


def columnar_schema(layout: ColumnLayout) -> dict[str, Any]:
    """Return the schema of a layout's columns in their plain form: longs, doubles, strings, bytes and lists of them."""
    fields = []
    for c in layout.columns:
        text = "bytes" if c.item.kind in {"bytes", "fixed"} else "string"
        plain: Any = _KINDS.get(c.kind, text)
        if c.kind in ("strings", "doubles"):
            plain = {"type": "array", "items": "double" if c.kind == "doubles" else text}
        fields.append({"name": c.name, "type": ["null", plain] if c.null_index >= 0 else plain})
    return {"type": "record", "name": "Columns", "fields": fields}


class Transcoder:
    """Converts framed values to unframed data of the columnar schema, row by row."""

    def __init__(self, reader_schema: Any, layout: ColumnLayout, schemas: WriterSchemas) -> None:
        self._reader = _parse_for_fastavro(reader_schema)
        self._columnar = fastavro.parse_schema(columnar_schema(layout))
        self._columns = layout.columns
        self._schemas = schemas
        self._lock = Lock()
        self._writers: dict[int, Any] = {}
        self._checks: dict[int, StructureCheck] = {}

    def transcode(self, value: Spans, ids: I64) -> tuple[Spans, list[RowError]]:
        """Return the rows' data (length −1 where there is none) and the errors of bad rows. ``ids`` are their schemas.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry is unavailable.
        """
        errors: list[RowError] = []
        parts: list[bytes | None] = []
        for row, schema_id in enumerate(ids.tolist()):
            try:
                parts.append(self._transcode_row(value, row, schema_id))
            except _BadRowError as e:
                parts.append(None)
                errors.append(RowError(row, STAGE, e.kind, e.text))
        length = np.array([-1 if p is None else len(p) for p in parts], np.int64)
        width = np.maximum(length, 0)
        joined = np.frombuffer(b"".join(p for p in parts if p), np.uint8)
        return Spans(joined, np.cumsum(width) - width, length), errors

    def _transcode_row(self, value: Spans, row: int, schema_id: int) -> bytes | None:
        if schema_id == kernel.NO_VALUE:
            return None
        if schema_id < 0:
            raise _BadRowError("NotFramed", "the value does not begin with a 0 byte and a schema id")
        self._load_writer(schema_id)
        start, length = int(value.start[row]) + kernel.FRAME, int(value.length[row]) - kernel.FRAME
        if length > MAX_DATUM_BYTES:
            raise _BadRowError("TooLong", f"the datum has {length:,} bytes; the limit is {MAX_DATUM_BYTES:,}")
        datum = value.buffer[start : start + length]
        if errors := self._checks[schema_id].find_errors(Spans(datum, np.zeros(1, np.int64), np.array([length]))):
            raise _BadRowError(*errors[0])
        try:
            event = fastavro.schemaless_reader(io.BytesIO(datum.tobytes()), self._writers[schema_id], self._reader)
            out = io.BytesIO()
            fastavro.schemaless_writer(out, self._columnar, {c.name: _plain(c, event[c.name]) for c in self._columns})
        except UnicodeDecodeError:
            raise _BadRowError("InvalidUtf8", "a string that is not UTF-8") from None
        except Exception as e:  # noqa: BLE001 - fastavro passes on any exception
            raise _BadRowError("SchemaMismatch", f"{type(e).__name__}: {e}") from None
        return out.getvalue()

    def _load_writer(self, schema_id: int) -> None:
        if schema_id in self._writers:
            return
        try:
            schema = writer_schema(self._schemas.by_id(schema_id))
            check = StructureCheck(schema)
        except UnknownSchemaError as e:
            raise _BadRowError("UnknownSchema", str(e)) from None
        except SchemaError as e:
            raise _BadRowError("UnsupportedSchema", f"schema id {self._schemas.original_id(schema_id)}: {e}") from None
        with self._lock:
            self._checks[schema_id] = check
            self._writers[schema_id] = _parse_for_fastavro(schema)


class StructureCheck:
    """Finds malformed data of one writer schema, which must not reach fastavro.

    Raises:
        SchemaError: the schema is invalid, recursive or too large.
    """

    def __init__(self, schema: Any) -> None:
        program = DecodeProgram(ColumnLayout(()))
        program.add_skip(parse_type(schema))
        self._code = np.array(program.code, np.int64)

    def find_errors(self, data: Spans) -> dict[int, tuple[str, str]]:
        """Return the type and message of each error, by row. The data have no frames."""
        entry = np.zeros(len(data), np.int64)
        out = kernel.new_columns(len(data), longs=0, doubles=0, spans=0, strings=0, double_lists=0, room=0)
        loops = np.empty((2, kernel.MAX_LOOPS), np.int64)
        kernel.decode(data.buffer, data.start, data.length, entry, self._code, entry[:0], 0, loops, 0, out)
        return {row: describe_error(int(out.error[row]), "") for row in np.flatnonzero(out.error).tolist()}


def _plain(column: ColumnSpec, value: Any) -> Any:
    """Convert a value from fastavro for the columnar schema."""
    if column.kind in ("strings", "doubles"):
        return [_item(column, v) for v in value or ()]
    return None if value is None else _item(column, value)


def _item(column: ColumnSpec, value: Any) -> Any:
    match value:
        case Decimal():
            return float(value)
        case bool():
            return int(value)
        # A default of bytes is a string whose code points are the bytes.
        case str() if column.item.kind in ("bytes", "fixed"):
            return value.encode("latin-1")
    return value


class _BadRowError(Exception):
    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind, self.text = kind, text


def _parse_for_fastavro(schema: Any) -> Any:
    return fastavro.parse_schema(_without_logical_types(schema))


def _without_logical_types(node: Any) -> Any:
    """Remove logical types except for decimals: columns have the stored values, and fastavro rejects dates that Python lacks."""
    if isinstance(node, list):
        return [_without_logical_types(n) for n in node]
    if not isinstance(node, dict):
        return node
    dropped = "logicalType" in node and node["logicalType"] != "decimal"
    return {
        key: child if key in {"default", "aliases", "symbols"} else _without_logical_types(child)
        for key, child in node.items()
        if not (dropped and key == "logicalType") and not key.startswith("__")
    }
