"""Defines the entries of which a view's saved rows consist, and builds them from result records or from rows of Cassandra.

An entry has the cells of a row, its version, and the columns below. A deletion is a "tombstone": all its cells are null, so that
nothing of an erased row is stored again.
"""

from decimal import MAX_PREC, Context, Decimal
from functools import cache

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.columnar.arrow import arrow_type, spans_to_binary
from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, take_columns
from fluvial.base.formats.row_versions import version_of
from fluvial.base.query.views.versions import VERSION
from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import cells_to_fields, fields_to_cells, run_query
from fluvial.base.transport.deletions import is_deletion
from fluvial.stream_apps.plan.views.results import view_schema
from fluvial.stream_apps.views.messages.result_records import TopicColumns, ViewChanges, changes_to_records

# The MD5 of the primary key in Avro.
KEY_DIGEST = "fluvial_key_digest"
# When the row was deleted, in epoch ms; null unless the entry is a tombstone.
DELETED_MS = "fluvial_deleted_ms"
# The position of the entry's record in the result topic. A row that was read from Cassandra has partition 0 and offset -1.
RESULT_PARTITION = "fluvial_result_partition"
RESULT_OFFSET = "fluvial_result_offset"
_EXACT = Context(prec=MAX_PREC)


@cache
def describe_entries(layout: ViewLayout) -> pa.Schema:
    """Return the schema of a view's entries."""
    cells = [(name, arrow_type(cql_type)) for name, cql_type in layout.cql_types.items()]
    numbers = [(name, pa.int64()) for name in (VERSION, RESULT_PARTITION, RESULT_OFFSET, DELETED_MS)]
    return pa.schema([*cells, (KEY_DIGEST, pa.binary()), *numbers])


def decode_entries(layout: ViewLayout, decoder: Decoder, records: RecordColumns) -> pa.Table:
    """Return the entries of result records, without those that sinks cannot read either."""
    events = decoder.decode(records)
    rows = np.flatnonzero(events.ok)
    versions = version_of(events.longs("generation").values, events.longs("source_offset").values)
    cells = fields_to_cells(layout, take_columns(events.columns, rows))
    entries = _build_entries(layout, cells, versions[rows], records.partition, records.offset[rows])
    return delete_entries(layout, entries, is_deletion(records)[rows], records.timestamp[rows])


def convert_changes(changes: ViewChanges) -> pa.Table:
    """Return the entries of changes that no result topic has."""
    layout = changes.view.layout
    records, is_deleted = changes_to_records(changes)
    return delete_entries(layout, convert_records(layout, records), is_deleted, changes.time_ms)


def convert_records(layout: ViewLayout, records: TopicColumns) -> pa.Table:
    """Return the entries of upserts that no result topic has."""
    versions = version_of(values_of(records.columns, "generation"), values_of(records.columns, "source_offset"))
    return _build_entries(layout, fields_to_cells(layout, records.columns), versions, 0, np.full(len(versions), -1))


def convert_scanned_rows(layout: ViewLayout, cells: pa.Table) -> pa.Table:
    """Return the entries of rows that were read from Cassandra, with all columns and their versions."""
    return _build_entries(layout, cells, cells[VERSION].to_numpy(), 0, np.full(len(cells), -1))


def delete_entries(layout: ViewLayout, entries: pa.Table, is_deleted: Mask, times_ms: I64 | int) -> pa.Table:
    """Return the entries with those in ``is_deleted`` turned into tombstones, deleted at ``times_ms``."""
    if not is_deleted.any():
        return entries
    remaining_rows = pa.array(np.arange(len(entries)), mask=is_deleted)
    columns = dict(zip(entries.schema.names, entries.columns, strict=True))
    columns |= {name: entries[name].take(remaining_rows) for name in layout.cql_types}
    deleted_ms = np.where(is_deleted, times_ms, entries[DELETED_MS].fill_null(0).to_numpy())
    columns[DELETED_MS] = pa.array(deleted_ms, mask=~(is_deleted | find_tombstones(entries)))
    return pa.table(columns, schema=entries.schema)


def find_tombstones(entries: pa.Table) -> Mask:
    """Return which entries delete their row."""
    return np.asarray(entries[DELETED_MS].is_valid(), np.bool_)


def _build_entries(layout: ViewLayout, cells: pa.Table, versions: I64, partition: int, offsets: I64) -> pa.Table:
    columns = {name: cells[name] for name in layout.cql_types} | {
        KEY_DIGEST: digest_cells(layout, cells, (*layout.partition_key, *layout.clustering)),
        VERSION: versions,
        RESULT_PARTITION: np.full(len(cells), partition),
        RESULT_OFFSET: offsets,
        DELETED_MS: pa.nulls(len(cells), pa.int64()),
    }
    return pa.table(columns).cast(describe_entries(layout))


def digest_cells(layout: ViewLayout, cells: pa.Table, names: tuple[str, ...]) -> pa.ChunkedArray:
    """Return the MD5 of some cells of each row in Avro. It is the same for rows of a result topic and of Cassandra."""
    columns = {name: cells[name] for name in names}
    for name, texts in columns.items():
        if layout.cql_types[name] == "decimal":
            columns[name] = pa.array(map(_normalize_decimal, texts.to_pylist()), pa.string())
    encoded = _build_encoder(layout, names).encode(cells_to_fields(layout, pa.table(columns)))
    return run_query("FROM input SELECT unhex(md5(c0))", [spans_to_binary(encoded)])[0]


def _normalize_decimal(text: str | None) -> str | None:
    """Return one spelling of a decimal. DuckDB prints no zero before the point, unlike Cassandra's driver."""
    return text and f"{Decimal(text).normalize(_EXACT):f}"


@cache
def _build_encoder(layout: ViewLayout, names: tuple[str, ...]) -> Encoder:
    schema = view_schema(layout)
    fields = {layout.fields[name] for name in names}
    return Encoder(schema | {"fields": [field for field in schema["fields"] if field["name"] in fields]}, schema_id=0)
