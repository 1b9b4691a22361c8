"""Decodes Avro records into columns, without a Python object per record. Their writers may have used any mix of schemas.

Each value is framed as by Confluent: a 0 byte and a schema id precede it, unless a header has the id. `decode_program` compiles
each writer schema into a program, which the compiled loop `decode_kernel` runs. A program's "entry point" is where it begins.
Types that the loop does not support are first converted row by row (`transcoder`). A mark becomes a blank row.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from threading import Lock
from typing import Any

import numpy as np

from fluvial.base.formats.avro import decode_kernel as kernel
from fluvial.base.formats.avro.decode_program import STAGE, DecodeProgram, describe_error
from fluvial.base.formats.avro.header_ids import WriterSchemas
from fluvial.base.formats.avro.schema import (
    AvroType,
    ColumnLayout,
    SchemaSource,
    UnknownSchemaError,
    column_layout,
    parse_type,
    time_ratios,
    writer_schema,
)
from fluvial.base.formats.avro.table_decoding import TableBatch
from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.avro.transcoder import Transcoder, columnar_schema
from fluvial.base.formats.avro.writer_aliases import hide_dropped_fields, list_field_names
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.records import (
    I64,
    U8,
    Column,
    DoubleLists,
    Doubles,
    EventColumns,
    Longs,
    RecordColumns,
    RowError,
    Spans,
    StringLists,
)
from fluvial.base.formats.record_batches import TICK_HEADER, null_value_longs
from fluvial.errors import SchemaError


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """An immutable copy of the programs, which threads use without the lock, and the entry point or error of each schema id."""

    code: I64
    constants: U8
    field_names: Mapping[int, str]
    default_items: int
    uses_text_constants: bool
    entries: Mapping[int, int]
    refused: Mapping[int, tuple[str, str]]


class Decoder:
    """Decodes values as records of the reader schema. Thread-safe; releases the GIL.

    Rows are converted from their writer schema by Avro's resolution rules. Fields of the reader schema can be numbers,
    booleans, strings, bytes, fixed, enums (each also nullable), and arrays of strings or doubles. Decimals, unions of numbers
    and nullable arrays are supported, too, but slower: fastavro decodes them row by row. If the reader schema
    describes a SQL table, `TableBatch` then converts the values to the table's types and checks its constraints.
    """

    def __init__(self, reader_schema: Any, schemas: SchemaSource) -> None:
        """Create a decoder.

        Raises:
            SchemaError: the reader schema is invalid, or one of its fields has no columnar form.
        """
        #: Provides the schemas of writers by their ids.
        self.source = schemas
        self._reader_schema = reader_schema
        self._ratios: dict[int, Mapping[str, tuple[int, int]]] = {}
        self._reader = parse_type(reader_schema)
        self._layout = column_layout(self._reader)
        self._table = TableRules.of(reader_schema)
        self._schemas = WriterSchemas(schemas, list_field_names(reader_schema) if self._table else ())
        self._writers: dict[int, AvroType] = {}
        self._transcoder: Transcoder | None = None
        if not all(c.native for c in self._layout.columns):
            self._transcoder = Transcoder(reader_schema, self._layout, self._schemas)
            self._reader = parse_type(columnar_schema(self._layout))
            self._layout = column_layout(self._reader)
        self._program = DecodeProgram(self._layout)
        self._lock = Lock()
        # The cached results for an empty batch and for a batch of one mark, by the number of records.
        self._blank_events: dict[int, EventColumns] = {}
        self._snapshot = _Snapshot(np.zeros(0, np.int64), np.zeros(0, np.uint8), {}, 0, False, {}, {})

    @property
    def reader_schema(self) -> Any:
        """The schema with which it was created."""
        return self._reader_schema

    def knows_schemas(self, records: RecordColumns) -> bool:
        """Return whether `decode` is sure to need no request to the registry."""
        return self._schemas.are_known(records)

    def decode(self, records: RecordColumns) -> EventColumns:
        """Decode the records' values.

        Returns:
            Columns of n rows. A row with a null value is not ok, but has no error; all other rows that are not ok have one.

        Raises:
            RegistryUnavailableError: a writer schema is not known yet, and the registry is unavailable.
        """
        if self._table is None or len(records) > 1 or not null_value_longs(records, TICK_HEADER).valid.all():
            return self._decode(records)
        # An unchanged table gets only a mark in each epoch, and its columns are always the same.
        if len(records) not in self._blank_events:
            self._blank_events[len(records)] = self._decode(records)
        return self._blank_events[len(records)]

    def _decode(self, records: RecordColumns) -> EventColumns:
        value, writer_ids, errors = self._schemas.framed(records, STAGE)
        if self._transcoder is not None:
            value, transcoding_errors = self._transcoder.transcode(value, writer_ids)
            errors += transcoding_errors
            value = Spans(read_only(value.buffer), value.start, value.length)
            ids = np.where(value.length < 0, np.int64(kernel.NO_VALUE), np.int64(0))
            snapshot = self._snapshot_for_transcoded()
            frame = 0
        else:
            ids = writer_ids
            frame = kernel.FRAME
            snapshot = self._snapshot_with(_distinct(ids))
        entry = self._entries(ids, snapshot, errors)
        columns, error, error_at = _run_kernel(self._layout, snapshot, value, frame, entry)
        for row in np.flatnonzero(error):
            kind, text = describe_error(int(error[row]), snapshot.field_names.get(int(error_at[row]), ""))
            errors.append(RowError(int(row), STAGE, kind, text))
        errors.sort(key=lambda e: e.row)
        events = EventColumns(columns, (entry >= 0) & (error == 0), tuple(errors))
        if self._table is None:
            self._convert_times(writer_ids, columns)
            return events
        batch = TableBatch(self._table, records, events)
        for schema_id in _distinct(ids[events.ok]):
            batch.adapt_writer(self._writers[schema_id], ids == schema_id)
        return batch.finish()

    def _convert_times(self, ids: I64, columns: Mapping[str, Column]) -> None:
        """Convert times whose writer uses another unit than the reader schema."""
        for i in _distinct(ids):
            if i >= 0 and i not in self._ratios:
                try:
                    self._ratios[i] = time_ratios(self._schemas.by_id(i), self._reader_schema)
                except SchemaError:
                    continue  # its rows are errors
            for name, (factor, divisor) in self._ratios.get(i, {}).items():
                column, rows = columns[name], ids == i
                assert isinstance(column, Longs)
                column.values[rows] = column.values[rows] * factor // divisor

    def _entries(self, ids: I64, snapshot: _Snapshot, errors: list[RowError]) -> I64:
        entries = np.full(len(ids), -1, np.int64)
        for i in _distinct(ids):
            if (entry := snapshot.entries.get(i, -1)) >= 0:
                entries[ids == i] = entry
            elif i != kernel.NO_VALUE:
                kind, text = _FRAME_ERRORS.get(i) or snapshot.refused[i]
                errors += (RowError(int(row), STAGE, kind, text) for row in np.flatnonzero(ids == i))
        return entries

    def _snapshot_for_transcoded(self) -> _Snapshot:
        """Return the program that reads the output of the transcoder."""
        with self._lock:
            if 0 not in self._snapshot.entries:
                self._extend({0: self._program.add(self._reader, self._reader)}, {})
            return self._snapshot

    def _snapshot_with(self, ids: list[int]) -> _Snapshot:
        """Return a snapshot with all of the ids; compile new ones."""
        snapshot = self._snapshot
        new = [i for i in ids if i >= 0 and i not in snapshot.entries and i not in snapshot.refused]
        if not new:
            return snapshot
        unknown: dict[int, tuple[str, str]] = {}
        schemas = {}
        for i in new:
            try:
                schemas[i] = writer_schema(hide_dropped_fields(self._schemas.by_id(i), self._reader_schema))
            except UnknownSchemaError as e:
                unknown[i] = ("UnknownSchema", str(e))
            except SchemaError as e:
                unknown[i] = ("UnsupportedSchema", f"schema id {self._schemas.original_id(i)}: {e}")
        with self._lock:
            entries, refused = {}, {}
            for i, schema in schemas.items():
                try:
                    writer = self._writers[i] = parse_type(schema)
                    if self._table is not None and writer.without_null().kind == "union":
                        raise SchemaError("a union of several types", hint="write a table with one record type")
                    entries[i] = self._program.add(writer, self._reader)
                except SchemaError as e:
                    refused[i] = ("SchemaMismatch", f"schema id {self._schemas.original_id(i)}: {e}")
            self._extend(entries, refused)
            snapshot = self._snapshot
        if not unknown:
            return snapshot
        return replace(snapshot, refused={**snapshot.refused, **unknown})

    def _extend(self, entries: Mapping[int, int], refused: Mapping[int, tuple[str, str]]) -> None:
        program, old = self._program, self._snapshot
        self._snapshot = _Snapshot(
            np.array(program.code, np.int64),
            np.frombuffer(bytes(program.constants), np.uint8),
            dict(program.field_names),
            program.default_items,
            program.uses_text_constants,
            {**old.entries, **entries},
            {**old.refused, **refused},
        )


_FRAME_ERRORS = {
    kernel.NO_MAGIC: ("BadMagic", "the value does not begin with a 0 byte and a schema id"),
    kernel.TOO_SHORT: ("NotFramed", "the value is too short for a 0 byte and a schema id"),
}


def _distinct(ids: I64) -> list[int]:
    """Return the different ids, ascending. Marks interrupt the runs of one id, so only the first of each run is sorted."""
    later_ids = ids[1:]
    return sorted({*ids[:1].tolist(), *later_ids[later_ids != ids[:-1]].tolist()})


def _run_kernel(
    layout: ColumnLayout, snapshot: _Snapshot, value: Spans, frame: int, entry: I64
) -> tuple[dict[str, Column], U8, I64]:
    """Decode values, skipping ``frame`` bytes of each. ``entry`` has each row's entry point, or −1 to leave it blank.

    Return the columns, each row's error code, and the position of the instruction at which it has failed.
    """
    n = len(value)
    kinds = [c.kind for c in layout.columns]
    n_spans, n_strings, n_double_lists = kinds.count("span"), kinds.count("strings"), kinds.count("doubles")
    n_spans += sum(c.is_nested for c in layout.columns)
    buffer = value.buffer
    constants_at = np.full(n_spans + n_strings, len(buffer), np.int64)
    for c in layout.columns:
        if c.kind == "span" and c.is_enum:
            constants_at[c.slot] = 0
    if snapshot.uses_text_constants:
        buffer = read_only(np.concatenate((buffer, snapshot.constants)))
    room = 4 * n + 64
    out = kernel.new_columns(
        n,
        longs=kinds.count("long"),
        doubles=kinds.count("double"),
        spans=n_spans,
        strings=n_strings,
        double_lists=n_double_lists,
        room=room,
    )
    start, length, loops = value.start + frame, value.length - frame, np.empty((2, kernel.MAX_LOOPS), np.int64)
    done = 0
    while True:
        done = kernel.decode(
            buffer, start, length, entry, snapshot.code, constants_at, snapshot.default_items, loops, done, out
        )
        if done == n:
            break
        room = 2 * room + int(length[done]) + snapshot.default_items
        if n_strings:
            out = out._replace(string_start=_grow(out.string_start, room), string_length=_grow(out.string_length, room))
        if n_double_lists:
            out = out._replace(double_items=_grow(out.double_items, room))
    columns: dict[str, Column] = {}
    for c in layout.columns:
        s = c.slot
        if c.kind == "long":
            columns[c.name] = Longs(out.longs[s], out.long_valid[s])
        elif c.kind == "double":
            columns[c.name] = Doubles(out.doubles[s], out.double_valid[s])
        elif c.is_nested:
            lengths = np.where(out.span_length[s] < 0, -1, out.span_start[s + 1] - out.span_start[s])
            columns[c.name] = Spans(buffer, out.span_start[s], lengths)
        elif c.kind == "span":
            columns[c.name] = Spans(snapshot.constants if c.is_enum else buffer, out.span_start[s], out.span_length[s])
        elif c.kind == "strings":
            used = int(out.string_offsets[s, n])
            items = Spans(buffer, out.string_start[s, :used], out.string_length[s, :used])
            columns[c.name] = StringLists(out.string_offsets[s], items)
        else:
            columns[c.name] = DoubleLists(out.double_offsets[s], out.double_items[s, : int(out.double_offsets[s, n])])
    return columns, out.error, out.error_at


def _grow(items: np.ndarray[Any, Any], room: int) -> Any:
    larger = np.empty((items.shape[0], room), items.dtype)
    larger[:, : items.shape[1]] = items
    return larger
