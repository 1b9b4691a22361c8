"""Events of a topic as typed columns, for analysis: the rows of ``fluvial archive --decoded`` and ``--results``.

The archiver calls a `RowFormat` from this module to decode the Avro records of each batch into Arrow columns. A table's fields
get the types of its SQL columns, and other fields get a type that follows from their Avro type.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.archive.cells import RECORD
from fluvial.base.archive.reader import EVENTS, RESULTS
from fluvial.base.archive.writer import RowFormat
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import SchemaSource
from fluvial.base.formats.avro.sql_arrow import table_arrays
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.arrow import spans_to_binary
from fluvial.base.formats.columnar.arrow_columns import column_to_arrow
from fluvial.base.formats.columnar.records import (
    Column,
    DoubleLists,
    Doubles,
    Longs,
    Mask,
    RecordColumns,
    Spans,
    StringLists,
    take,
    take_columns,
)
from fluvial.base.results.layout import DELETED
from fluvial.base.transport.deletions import is_deletion

VIEWS_NAMESPACE = "fluvial.views"
ERROR = "decode_error"
RESERVED = frozenset({"topic", "partition", "log_date", "offset", "timestamp", "record_key", ERROR})
_BEFORE = [RECORD.field("offset"), RECORD.field("timestamp"), pa.field("record_key", pa.binary())]
_LOGICAL = {
    "timestamp-millis": pa.timestamp("ms", tz="UTC"),
    "timestamp-micros": pa.timestamp("us", tz="UTC"),
    "date": pa.date32(),
}
_TYPES = {
    "boolean": pa.bool_(), "int": pa.int32(), "long": pa.int64(), "float": pa.float64(), "double": pa.float64(),
    "string": pa.string(), "enum": pa.string(), "bytes": pa.binary(), "fixed": pa.binary(),
}  # fmt: skip
_PLAIN: Mapping[type, pa.DataType] = {
    Longs: pa.int64(), Doubles: pa.float64(), Spans: pa.string(), StringLists: pa.list_(pa.string()),
    DoubleLists: pa.list_(pa.float64()),
}  # fmt: skip


def event_row_format(schema: dict[str, Any], schemas: SchemaSource) -> RowFormat:
    """Return the conversion of Avro records to rows: offset, timestamp, record_key, the fields, decode_error.

    A record that cannot be decoded becomes a row without fields, with the reason in ``decode_error``. Records without a value
    are omitted. In the result topic of a view, the boolean column `DELETED` marks the records that delete a row. If the registry
    does not answer, the conversion raises `RegistryUnavailableError`.
    """
    decoder = Decoder(schema, schemas)
    table = TableRules.of(schema)
    nothing = np.zeros(0, np.int64)
    spans = Spans(np.zeros(0, np.uint8), nothing, nothing)
    columns = decoder.decode(RecordColumns("", 0, nothing, nothing, spans, spans, nothing, 0)).columns
    types = {f["name"]: field_type(f["type"], columns[f["name"]]) for f in schema["fields"]}
    if table is not None:
        types = {name: array.type for name, array in table_arrays(table, columns).items()}
    fields = [pa.field(column_name(name), kind) for name, kind in types.items()]
    is_view = schema.get("namespace") == VIEWS_NAMESPACE
    fields += [pa.field(DELETED, pa.bool_())] if is_view else []
    made = pa.schema([*_BEFORE, *fields, pa.field(ERROR, pa.string())])

    def make(records: RecordColumns, _: Mask) -> pa.RecordBatch:
        events = decoder.decode(records)
        why: list[str | None] = [None] * len(records)
        for e in events.errors:
            why[e.row] = e.message
        bad = np.zeros(len(records), np.bool_)
        bad[[e.row for e in events.errors]] = True
        rows = np.flatnonzero(events.ok | bad)
        is_decoded = pa.array(events.ok[rows])
        arrays = [
            pa.array(records.offset[rows]),
            pa.array(records.timestamp[rows]).cast(made.field("timestamp").type),
            spans_to_binary(records.key.take(rows)),
        ]
        if table is not None:  # the decoder has set invalid rows to null
            columns = table_arrays(table, take_columns(events.columns, rows))
        else:
            columns = {
                name: pc.if_else(is_decoded, field_array(take(events.columns[name], rows), kind), pa.scalar(None, kind))
                for name, kind in types.items()
            }
        arrays += columns.values()
        arrays += [pa.array(is_deletion(records)[rows])] if is_view else []
        arrays.append(pa.array([why[i] for i in rows.tolist()], pa.string()))
        return pa.RecordBatch.from_arrays(arrays, schema=made)

    repeated = tuple(f.name for f in fields if pa.types.is_string(f.type))
    return RowFormat(EVENTS, made, make, ("record_key", *repeated, ERROR))


def result_row_format(schema: dict[str, Any], schemas: SchemaSource) -> RowFormat:
    """Return the conversion of a result topic's records into the rows of an archive file."""
    return replace(event_row_format(schema, schemas), content=RESULTS)


def column_name(field: str) -> str:
    """Return the name of a field's column. A name that the archive uses for its own columns gets the prefix ``event_``."""
    return f"event_{field}" if field in RESERVED else field


def field_type(avro: Any, column: Column) -> pa.DataType:
    """Return the Arrow type of a field, by its logical type, its Avro type, or the type of its column."""
    if isinstance(avro, list):
        rest = [branch for branch in avro if branch != "null"]
        return field_type(rest[0], column) if len(rest) == 1 else _PLAIN[type(column)]
    kind = avro.get("type") if isinstance(avro, dict) else avro
    logical = avro.get("logicalType") if isinstance(avro, dict) else None
    if isinstance(column, Longs) and logical in _LOGICAL:
        return _LOGICAL[logical]
    plain = _PLAIN[type(column)]
    if isinstance(column, StringLists | DoubleLists) or not isinstance(kind, str) or logical == "decimal":
        return plain
    return _TYPES.get(kind, plain)


def field_array(column: Column, kind: pa.DataType) -> pa.Array:
    """Convert a field's column to an Arrow array of its type."""
    if isinstance(column, Spans):
        return spans_to_binary(column, kind)
    array = column_to_arrow(column)
    if pa.types.is_date32(kind):
        return array.cast(pa.int32()).cast(kind)
    return array.cast(kind)
