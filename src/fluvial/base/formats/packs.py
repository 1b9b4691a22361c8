"""Encodes and opens packs: the records of a task topic, each of which holds many unchanged records of a table.

A router encodes them, and the task's worker opens them. A pack has an array of "entries", with the offset, timestamp, partition
and sizes of each record, and its "contents": the keys, values and headers of these records, one after the other. One entry may
also stand for a whole record batch of the origin.

For a worker, a pack is one event with one offset. Each record in it has a "slot": that offset, followed by its index in the pack.
"""

import io
import struct
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import fastavro
import numpy as np

from fluvial.base.formats.columnar.records import I64, U8, Mask, RecordColumns, RowError, Spans, take_records
from fluvial.base.formats.columnar.strings import compact_strings
from fluvial.base.formats.division import MAX_PACK_RECORDS, PACK_SCHEMA, SLOT_BITS
from fluvial.base.formats.record_batches import parse, walk
from fluvial.errors import CorruptRecordBatchError

# In an entry, this value length marks a record that no pack can hold.
TOO_LARGE = -2
# This key length marks an entry whose value is a whole record batch of the origin. `Pack.decode` lists its records instead.
RECORD_BATCH = -3
# The header of a pack that may have records whose schemas the router did not know.
GUESSED_HEADER = "fluvial-guessed"
# ``lengths`` has the sizes of the key, the value and Kafka's header section. −1 is null.
ENTRY = np.dtype([("offset", "<i8"), ("timestamp", "<i8"), ("partition", "<i4"), ("lengths", "<i4", 3)])
KEY, VALUE, HEADERS = range(3)
_PARSED_SCHEMA = fastavro.parse_schema(PACK_SCHEMA)
_STORED_FIELDS = [stored["name"] for stored in PACK_SCHEMA["fields"]]
_ARRAY_TYPES: dict[str, Any] = {"first_offsets": "<i8", "next_offsets": "<i8", "entries": ENTRY, "contents": "u1"}
_FRAME = struct.Struct(">BI")
_MAX_VARINT_BYTES = 5


@dataclass(frozen=True, slots=True)
class Pack:
    """All records for one task between two offsets of each partition of the origin.

    Attributes:
        generation: the router's generation. A table ignores the packs of other generations.
        origin_id: Kafka's id of the origin, or empty.
        unrouted: how many offsets the router was behind.
        first_offsets: where the pack begins in each partition of the origin.
        next_offsets: where it ends in each partition.
        entries: an array of `ENTRY`. Once the pack is opened, each record of its record batches has its own entry.
        contents: the keys, values and headers. They stay as they are stored, also when the pack is opened.
    """

    generation: int
    origin_id: str
    unrouted: int
    first_offsets: I64
    next_offsets: I64
    entries: np.ndarray
    contents: U8

    def encode(self, schema_id: int) -> bytes:
        """Return the value of its record."""
        fields = {name: getattr(self, name) for name in _STORED_FIELDS}
        fields |= {name: array.tobytes() for name, array in fields.items() if isinstance(array, np.ndarray)}
        stream = io.BytesIO()
        stream.write(_FRAME.pack(0, schema_id))
        fastavro.schemaless_writer(stream, _PARSED_SCHEMA, fields)
        return stream.getvalue()

    @staticmethod
    def decode(value: bytes) -> "Pack":
        """Return the opened pack in a value. Raises `ValueError` if there is none."""
        return _open_values({0: value}).packs[0]


@dataclass(frozen=True, slots=True)
class PackedRecords:
    """The contents of the packs in a batch.

    Attributes:
        packs: the opened packs, by their offsets in the task topic.
        records: the records in all packs, with the origin as their topic, and slots in the place of offsets.
        entries: an `ENTRY` for each of these records.
    """

    packs: Mapping[int, Pack]
    records: RecordColumns
    entries: np.ndarray

    @property
    def unrouted(self) -> int:
        """How many offsets the router was behind at the last pack."""
        return self.packs[max(self.packs)].unrouted if self.packs else 0


def open_packs(records: RecordColumns, origin_topic: str) -> tuple[PackedRecords, list[RowError]]:
    """Return the contents of a batch of a task topic, and an error for each value that is no pack."""
    rows = np.flatnonzero(records.value.length >= 0).tolist()
    values = {records.offset.item(row): records.value.bytes_at(row) or b"" for row in rows}
    errors = []
    try:
        packed = _open_values(values)
    except ValueError:
        for row, offset in zip(rows, list(values), strict=True):
            try:
                Pack.decode(values[offset])
            except ValueError as error:
                errors.append(RowError(row, "decode", "InvalidPack", f"only routers may write to this topic: {error}"))
                del values[offset]
        packed = _open_values(values)
    next_slot = records.next_offset << SLOT_BITS
    unpacked = replace(packed.records, topic=origin_topic, partition=records.partition, next_offset=next_slot)
    return replace(packed, records=unpacked), errors


def _open_values(values: Mapping[int, bytes]) -> PackedRecords:
    """Open the packs at some offsets together, so that their records are not copied again.

    Raises:
        ValueError: a value is no pack. That does not depend on the other values.
    """
    try:
        stored_packs = {offset: _read_pack(value) for offset, value in values.items()}
        return _open_stored_packs(stored_packs)
    except (EOFError, IndexError, OverflowError) as error:
        raise ValueError("it is incomplete") from error
    except CorruptRecordBatchError as error:
        raise ValueError(error.message) from error


def _read_pack(value: bytes) -> Pack:
    """Return a pack as it is stored."""
    stream = io.BytesIO(value)
    stream.seek(_FRAME.size)
    fields: Any = fastavro.schemaless_reader(stream, _PARSED_SCHEMA, None)
    pack = Pack(**fields | {name: np.frombuffer(fields[name], kind) for name, kind in _ARRAY_TYPES.items()})
    partitions = pack.entries["partition"]
    if len(pack.first_offsets) != len(pack.next_offsets) or len(partitions) > MAX_PACK_RECORDS:
        raise ValueError("its sizes are invalid")
    if ((partitions < 0) | (partitions >= len(pack.next_offsets))).any():
        raise ValueError("a partition is invalid")
    # Compiled code reads the contents without checks.
    if np.maximum(_list_lengths(pack.entries), 0).sum() != len(pack.contents):
        raise ValueError("its lengths do not match its contents")
    return pack


def _open_stored_packs(stored_packs: Mapping[int, Pack]) -> PackedRecords:
    """Return the records of all packs in one buffer, with their slots as offsets."""
    entries = np.frombuffer(b"".join(pack.entries.view(np.uint8).data for pack in stored_packs.values()), ENTRY)
    contents = np.concatenate([*(pack.contents for pack in stored_packs.values()), np.zeros(1, np.uint8)])
    bounds = np.cumsum([0, *(len(pack.entries) for pack in stored_packs.values())])
    records = _locate_records(entries, contents)
    if (entries["lengths"][:, KEY] == RECORD_BATCH).any():
        records, entries, bounds = _open_record_batches(records, entries, bounds)
    packs = {}
    slots = np.arange(len(entries))
    for (offset, pack), (begin, end) in zip(stored_packs.items(), pairwise(bounds.tolist()), strict=True):
        packs[offset] = replace(pack, entries=entries[begin:end])
        slots[begin:end] += (offset << SLOT_BITS) - begin
    return PackedRecords(packs, replace(records, offset=slots), entries)


def _locate_records(entries: np.ndarray, contents: U8) -> RecordColumns:
    """Return a row for each stored entry."""
    lengths = _list_lengths(entries)
    starts = _find_starts(lengths)
    if lengths[HEADERS].any() and not np.array_equal(measure_headers(contents, starts[HEADERS]), lengths[HEADERS]):
        raise ValueError("its headers are invalid")
    np.maximum(lengths, -1, out=lengths)
    keys = Spans(contents, starts[KEY], lengths[KEY])
    values = Spans(contents, starts[VALUE], lengths[VALUE])
    return RecordColumns("", 0, entries["offset"], entries["timestamp"].copy(), keys, values, starts[HEADERS], 0)


def _open_record_batches(
    stored: RecordColumns, stored_entries: np.ndarray, pack_bounds: I64
) -> tuple[RecordColumns, np.ndarray, I64]:
    """Return the records, entries and bounds of the packs, with each record batch replaced by its records."""
    is_batch = stored_entries["lengths"][:, KEY] == RECORD_BATCH
    batches = compact_strings(stored.value.take(is_batch)).buffer.tobytes()
    headers = walk(batches)
    if not np.array_equal(headers.end - headers.start, stored.value.length[is_batch]):
        raise ValueError("a record batch is invalid")
    counts = np.ones(len(stored), np.int64)
    counts[is_batch] = headers.records
    bounds = np.append(0, np.cumsum(counts))[pack_bounds]
    if np.diff(bounds).max() > MAX_PACK_RECORDS:
        raise ValueError("a record batch is invalid")
    records = parse("its origin", 0, 0, batches, headers, np.arange(len(headers)), 0)
    if len(records) != headers.records.sum() or not headers.records.all():
        raise ValueError("a record batch is invalid")
    is_single = np.repeat(~is_batch, counts)
    if not is_batch.all():
        records = _insert_records(records, compact_records(stored, np.flatnonzero(~is_batch)), is_single)
    entries = _list_entries(records, np.repeat(stored_entries["partition"], counts))
    entries[is_single] = stored_entries[~is_batch]  # only these show `TOO_LARGE`
    return records, entries, bounds


def _insert_records(records: RecordColumns, added: RecordColumns, is_added: Mask) -> RecordColumns:
    """Return the records of both in one buffer. The mask has an item for each row of the result."""
    is_present = ~is_added

    def mix(present_values: I64, added_values: I64) -> I64:
        values = np.empty(len(is_added), np.int64)
        values[is_present] = present_values
        values[is_added] = added_values
        return values

    buffer = np.concatenate([records.value.buffer, added.value.buffer])
    shift = len(records.value.buffer)

    def mix_spans(present_spans: Spans, added_spans: Spans) -> Spans:
        starts = mix(present_spans.start, added_spans.start + shift)
        return Spans(buffer, starts, mix(present_spans.length, added_spans.length))

    return replace(
        records,
        offset=mix(records.offset, added.offset),
        timestamp=mix(records.timestamp, added.timestamp),
        key=mix_spans(records.key, added.key),
        value=mix_spans(records.value, added.value),
        header_start=mix(records.header_start, np.where(added.header_start < 0, -1, added.header_start + shift)),
    )


def compact_records(records: RecordColumns, rows: I64) -> RecordColumns:
    """Return a copy of some records, in a buffer without any other bytes."""
    selected = take_records(records, rows)
    entries, contents, _ = copy_records(selected, records.partition, sys.maxsize)
    lengths = _list_lengths(entries)
    starts = _find_starts(lengths)
    keys = Spans(contents, starts[KEY], lengths[KEY])
    values = Spans(contents, starts[VALUE], lengths[VALUE])
    return replace(selected, key=keys, value=values, header_start=starts[HEADERS])


def copy_records(records: RecordColumns, partitions: I64 | int, max_bytes: int) -> tuple[np.ndarray, U8, I64]:
    """Return the entries and contents for a pack of n records, and the n + 1 positions that delimit their contents.

    A record of more than ``max_bytes`` gets no contents, and its entry is marked `TOO_LARGE`.
    """
    entries = _list_entries(records, partitions)
    lengths = entries["lengths"]
    sizes = records.key.length.clip(min=0) + records.value.length.clip(min=0) + lengths[:, HEADERS]
    oversized_rows = np.flatnonzero(sizes > max_bytes)
    lengths[oversized_rows] = (-1, TOO_LARGE, 0)
    sizes[oversized_rows] = 0
    starts = np.column_stack([records.key.start, records.value.start, records.header_start.clip(min=0)])
    parts = Spans(records.value.buffer, starts.ravel(), lengths.astype(np.int64).ravel())
    return entries, compact_strings(parts).buffer, np.append(0, np.cumsum(sizes))


def _list_entries(records: RecordColumns, partitions: I64 | int) -> np.ndarray:
    """Return an `ENTRY` for each record. ``partitions`` are those that the records have in the origin."""
    entries = np.empty(len(records), ENTRY)
    entries["offset"] = records.offset
    entries["timestamp"] = records.timestamp
    entries["partition"] = partitions
    entries["lengths"][:, KEY] = records.key.length
    entries["lengths"][:, VALUE] = records.value.length
    entries["lengths"][:, HEADERS] = measure_headers(records.value.buffer, records.header_start)
    return entries


def measure_headers(buffer: U8, starts: I64) -> I64:
    """Return the lengths of some header sections; 0 for a record without headers."""
    rows = np.flatnonzero((starts >= 0) & (buffer[starts] != 0))
    if not len(rows):
        return np.zeros_like(starts)
    ends = starts.copy()
    counts, ends[rows] = _read_varints(buffer, starts[rows])
    while (has_more := counts > 0).any():
        rows = rows[has_more]
        counts = counts[has_more] - 1
        name_lengths, name_starts = _read_varints(buffer, ends[rows])
        if (name_lengths < 0).any():
            raise ValueError("a header has no name")
        value_lengths, value_starts = _read_varints(buffer, name_starts + name_lengths)
        ends[rows] = value_starts + value_lengths.clip(min=0)
    return ends - starts


def _read_varints(buffer: U8, starts: I64) -> tuple[I64, I64]:
    """Return the zigzag numbers at some positions, and the positions after them."""
    numbers = np.zeros_like(starts)
    ends = starts.copy()
    rows = np.arange(len(starts))
    for place in range(_MAX_VARINT_BYTES):
        digits = buffer[ends[rows]].astype(np.int64)
        numbers[rows] |= (digits & 0x7F) << (7 * place)
        ends[rows] += 1
        rows = rows[digits >= 0x80]
        if not len(rows):
            return (numbers >> 1) ^ -(numbers & 1), ends
    raise ValueError("a length is too long")


def _list_lengths(entries: np.ndarray) -> I64:
    """Return the lengths of n entries as int64[3, n]. NumPy is slow on many rows of three."""
    return np.ascontiguousarray(entries["lengths"].T, np.int64)


def _find_starts(lengths: I64) -> I64:
    """Return where adjacent keys, values and headers start, as int64[3, n]. Absent headers start at −1."""
    sizes = np.maximum(lengths, 0)
    header_starts = np.cumsum(sizes.sum(axis=0)) - sizes[HEADERS]
    value_starts = header_starts - sizes[VALUE]
    return np.stack([value_starts - sizes[KEY], value_starts, np.where(sizes[HEADERS] > 0, header_starts, -1)])
