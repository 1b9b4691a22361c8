"""Decodes archived records as rows of a table. No value passes through a text, so nothing is parsed or normalised.

Records are read in two steps. The first reads each as the table was declared when it was written, without constraints, so
that it gets the defaults of its time and no values of a dropped column. The second applies the present declaration.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.header_ids import SCHEMA_ID_HEADER
from fluvial.base.formats.avro.schema import SchemaSource, StaticSchemas
from fluvial.base.formats.avro.sql_types import SQL_TABLE, TOMBSTONE
from fluvial.base.formats.columnar.columns import longs, values_of
from fluvial.base.formats.columnar.records import Column, EventColumns, Mask, RecordColumns, take_columns
from fluvial.base.formats.record_batches import header_value
from fluvial.base.transport.deployment import RecordedEdit
from fluvial.base.transport.erased import select_records
from fluvial.deployment.changes.views.edits.earlier_names import ABSENT_SUFFIX
from fluvial.deployment.changes.views.edits.replay import EditReplay
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.stream_apps.views.storage.workspace import Workspace, open_workspace

# The schema id of the records between the two steps, which are never published.
_INTERMEDIATE_ID = 0
_WORKSPACE_MB = 256


def open_import_workspace() -> Workspace:
    """Return a storage workspace that only provides the Arrow types of columns. An import stores no rows in it."""
    return open_workspace("", _WORKSPACE_MB, _WORKSPACE_MB)


@dataclass(frozen=True, slots=True)
class ConvertedRecords:
    """The valid ones of some records, their rows in the present schema, and the reasons of the others by offset."""

    records: RecordColumns
    columns: Mapping[str, Column]
    rejections: Mapping[int, str]


class RecordConverter:
    """Converts the records of one archived topic. ``edits`` are those of its table, the oldest first."""

    def __init__(self, table: SqlTable, schemas: SchemaSource, edits: Sequence[RecordedEdit] = ()) -> None:
        self._edits = edits
        replay = EditReplay(table, edits, open_import_workspace())
        old_tables = [replay.declare_for_decoding(number) for number in range(len(edits))]
        nullable_columns = tuple(replace(column, is_nullable=True) for column in table.columns)
        unconstrained = replace(table, columns=nullable_columns, checks=())
        self._readers = [_PeriodReader(old, table, schemas) for old in (*old_tables, unconstrained)]

    def convert(self, records: RecordColumns) -> Iterator[ConvertedRecords]:
        """Yield the rows of some records of one partition, in their order. Those without a value have none.

        Raises:
            RegistryUnavailableError: a schema is not known yet, and the registry does not answer.
        """
        end_offsets = [dict(enumerate(edit.end_offsets)).get(records.partition, 0) for edit in self._edits]
        periods = np.searchsorted(np.maximum.accumulate([0, *end_offsets])[1:], records.offset, "right")
        for period in np.unique(periods).tolist():
            yield self._readers[period].read(select_records(records, np.flatnonzero(periods == period)))


class _PeriodReader:
    """Reads the records between two edits."""

    def __init__(self, old: SqlTable, table: SqlTable, schemas: SchemaSource) -> None:
        self._table = table
        self._schemas = schemas
        self._old_decoder = Decoder(table_schema(old), schemas)
        self._old_encoder = Encoder(table_schema(old), _INTERMEDIATE_ID)
        # Avro's records have no names in them, so this schema reads the same bytes.
        columns = tuple(
            replace(column, name=column.name.removesuffix(ABSENT_SUFFIX), old_names=()) for column in old.columns
        )
        intermediate_schema = table_schema(replace(table, columns=columns, checks=()))
        self._decoder = Decoder(table_schema(table), StaticSchemas({_INTERMEDIATE_ID: intermediate_schema}))

    def read(self, records: RecordColumns) -> ConvertedRecords:
        old_rows = self._old_decoder.decode(records)
        rejections = _list_rejections(records, old_rows)
        readable_rows = np.flatnonzero(old_rows.ok)
        records = select_records(records, readable_rows)
        columns = take_columns(old_rows.columns, readable_rows)
        rows = self._apply_declaration(records, columns)
        rejections |= _list_rejections(records, rows)
        if self._table.primary_key and (has_replaced := self._find_once_valid(records, ~rows.ok)).any():
            # As after an edit, the row is gone. Leaving the record out would bring back the version before it.
            columns = {**columns, TOMBSTONE: longs(values_of(columns, TOMBSTONE) | has_replaced)}
            rows = self._apply_declaration(records, columns)
        valid_rows = np.flatnonzero(rows.ok)
        return ConvertedRecords(select_records(records, valid_rows), take_columns(rows.columns, valid_rows), rejections)

    def _apply_declaration(self, records: RecordColumns, columns: Mapping[str, Column]) -> EventColumns:
        values = self._old_encoder.encode(columns)
        no_headers = np.full(len(records), -1)
        return self._decoder.decode(replace(records, value=values, header_start=no_headers))

    def _find_once_valid(self, records: RecordColumns, is_candidate: Mask) -> Mask:
        """Return which candidates meet the constraints in the schema with which they were written."""
        schema_ids = np.full(len(records), -1)
        for row in np.flatnonzero(is_candidate).tolist():
            schema_ids[row] = _read_schema_id(records, row)
        was_valid = np.zeros(len(records), np.bool_)
        for schema_id in np.unique(schema_ids[schema_ids >= 0]).tolist():
            schema = self._schemas.by_id(schema_id)
            if SQL_TABLE in schema:
                rows = np.flatnonzero(schema_ids == schema_id)
                was_valid[rows] = Decoder(schema, self._schemas).decode(select_records(records, rows)).ok
        return was_valid


def _read_schema_id(records: RecordColumns, row: int) -> int:
    """Return −1 for a tombstone, and for an id in a header, which only other producers write."""
    value = records.value.bytes_at(row)
    if value is None or header_value(records, row, SCHEMA_ID_HEADER) is not None:
        return -1
    return int.from_bytes(value[1:FRAME])


def _list_rejections(records: RecordColumns, rows: EventColumns) -> dict[int, str]:
    return {int(records.offset[error.row]): error.message for error in rows.errors}
