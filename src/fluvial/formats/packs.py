"""A *pack* is one record of a task topic that holds many unchanged records of the table's own topic.

For a stage, it is one event with one offset. Each record in it has a *slot*: that offset, followed by its index in the pack.
"""

import io
import struct
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import fastavro
import numpy as np

from fluvial.errors import CorruptRecordBatchError
from fluvial.formats.columnar.records import I64, U8, RecordColumns, RowError, Spans, take_records
from fluvial.formats.columnar.strings import compact_strings
from fluvial.formats.division import MAX_PACK_RECORDS, PACK_SCHEMA, SLOT_BITS
from fluvial.transport.record_batches import parse, walk

# The length of the value of a record that no pack can hold.
TOO_LARGE = -2
# The length of the key of an entry whose value is a whole record batch of the origin. `Pack.decode` lists its records instead.
RECORD_BATCH = -3
# ``lengths`` are those of the key, the value and Kafka's header section. −1 is null.
ENTRY = np.dtype([("offset", "<i8"), ("timestamp", "<i8"), ("partition", "<i4"), ("lengths", "<i4", 3)])
KEY, VALUE, HEADERS = range(3)
_PARSED_SCHEMA = fastavro.parse_schema(PACK_SCHEMA)
_STORED_FIELDS = [stored["name"] for stored in PACK_SCHEMA["fields"]]
_FRAME = struct.Struct(">BI")
_MAX_VARINT_BYTES = 5


@dataclass(frozen=True, slots=True)
class Pack:
    """All records for one task between two offsets of each partition. See `PACK_SCHEMA`.

    Attributes:
        starts: where the keys, values and headers of a decoded pack are in its contents, as int64[3, n]. It is not stored.
    """

    generation: int
    origin_id: str
    unrouted: int
    first_offsets: I64
    next_offsets: I64
    entries: np.ndarray
    contents: U8
    starts: I64 = field(default_factory=lambda: np.zeros((3, 0), np.int64))

    def encode(self, schema_id: int) -> bytes:
        """Return the value of its record."""
        fields = {name: getattr(self, name) for name in _STORED_FIELDS}
        fields |= {name: array.tobytes() for name, array in fields.items() if isinstance(array, np.ndarray)}
        stream = io.BytesIO()
        stream.write(_FRAME.pack(0, schema_id))
        fastavro.schemaless_writer(stream, _PARSED_SCHEMA, fields)
        return stream.getvalue()

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Return the pack in a value. Raises `ValueError` if there is none."""
        stream = io.BytesIO(value)
        stream.seek(_FRAME.size)
        try:
            fields: Any = fastavro.schemaless_reader(stream, _PARSED_SCHEMA, None)
            types: dict[str, Any] = {"first_offsets": "<i8", "next_offsets": "<i8", "entries": ENTRY, "contents": "u1"}
            pack = cls(**fields | {name: np.frombuffer(fields[name], kind) for name, kind in types.items()})
            pack._check_partitions()
            return pack._locate_records()._open_record_batches()
        except (EOFError, IndexError, OverflowError) as error:
            raise ValueError("it is incomplete") from error
        except CorruptRecordBatchError as error:
            raise ValueError(error.message) from error

    def _check_partitions(self) -> None:
        partitions = self.entries["partition"]
        if len(self.first_offsets) != len(self.next_offsets) or len(partitions) > MAX_PACK_RECORDS:
            raise ValueError("its sizes are invalid")
        if ((partitions < 0) | (partitions >= len(self.next_offsets))).any():
            raise ValueError("a partition is invalid")

    def _locate_records(self) -> Self:
        """Compiled code reads the contents without checks."""
        lengths = _list_lengths(self.entries)
        if np.maximum(lengths, 0).sum() != len(self.contents):
            raise ValueError("its lengths do not match its contents")
        starts = _find_starts(lengths)
        if lengths[HEADERS].any():
            header_lengths = measure_headers(self.contents, starts[HEADERS])
            if not np.array_equal(header_lengths, lengths[HEADERS]):
                raise ValueError("its headers are invalid")
        return replace(self, starts=starts)

    def _open_record_batches(self) -> Self:
        """Return a located pack with an entry for each record of its batches."""
        is_batch = self.entries["lengths"][:, KEY] == RECORD_BATCH
        if not is_batch.any():
            return self
        sizes = self.entries["lengths"][is_batch, VALUE].astype(np.int64)
        batches = compact_strings(Spans(self.contents, self.starts[VALUE, is_batch], sizes)).buffer.tobytes()
        headers = walk(batches)
        record_count = headers.records.sum() + np.count_nonzero(~is_batch)
        if not np.array_equal(headers.end - headers.start, sizes) or record_count > MAX_PACK_RECORDS:
            raise ValueError("a record batch is invalid")
        records = parse("its origin", 0, 0, batches, headers, np.arange(len(headers)), 0)
        entries = _list_entries(records, np.repeat(self.entries["partition"][is_batch], headers.records))
        starts = np.stack([records.key.start, records.value.start, records.header_start])
        if is_batch.all():
            return replace(self, entries=entries, contents=records.value.buffer, starts=starts)
        places = np.cumsum(np.append(0, headers.records))[np.cumsum(is_batch)[~is_batch]]
        return replace(
            self,
            entries=np.insert(entries, places, self.entries[~is_batch]),
            contents=np.concatenate([self.contents, records.value.buffer]),
            starts=np.insert(starts + len(self.contents), places, self.starts[:, ~is_batch], axis=1),
        )


@dataclass(frozen=True, slots=True)
class PackedRecords:
    """The contents of the packs in a batch.

    Attributes:
        packs: by their offsets.
        records: with the name of the origin, and slots in the place of offsets.
        entries: an `ENTRY` for each.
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
    has_value = records.value.length >= 0
    packs = {}
    errors = []
    for row in np.flatnonzero(has_value).tolist():
        try:
            packs[int(records.offset[row])] = Pack.decode(records.value.bytes_at(row) or b"")
        except ValueError as error:
            errors.append(RowError(row, "decode", "InvalidPack", f"only routers may write to this topic: {error}"))
    entries = np.frombuffer(b"".join(pack.entries.view(np.uint8).data for pack in packs.values()), ENTRY)
    contents = np.concatenate([*(pack.contents for pack in packs.values()), np.zeros(1, np.uint8)])
    slots = [(offset << SLOT_BITS) + np.arange(len(pack.entries)) for offset, pack in packs.items()]
    lengths = _list_lengths(entries)
    np.maximum(lengths, -1, out=lengths)
    starts = _join_starts(list(packs.values()))
    unpacked = RecordColumns(
        topic=origin_topic,
        partition=records.partition,
        offset=np.concatenate([np.zeros(0, np.int64), *slots]),
        timestamp=entries["timestamp"].copy(),
        key=Spans(contents, starts[KEY], lengths[KEY]),
        value=Spans(contents, starts[VALUE], lengths[VALUE]),
        header_start=starts[HEADERS],
        next_offset=records.next_offset << SLOT_BITS,
    )
    return PackedRecords(packs, unpacked, entries), errors


def _join_starts(packs: Sequence[Pack]) -> I64:
    """Return `Pack.starts` in the concatenated contents."""
    shifts = np.cumsum([0, *(len(pack.contents) for pack in packs)]).tolist()
    parts = (np.where(pack.starts < 0, -1, pack.starts + shift) for pack, shift in zip(packs, shifts, strict=False))
    return np.concatenate([np.zeros((3, 0), np.int64), *parts], axis=1)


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
    """Return the entries and contents of records, and the n + 1 bounds of these contents. Larger ones become `TOO_LARGE`."""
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
