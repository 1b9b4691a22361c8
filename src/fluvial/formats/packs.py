"""A *pack* is one record of a task topic that holds many unchanged records of the table's own topic.

For a stage, it is one event with one offset. Each record in it has a *slot*: that offset, followed by its index in the pack.
"""

import io
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

import fastavro
import numpy as np

from fluvial.formats.columnar.records import I64, U8, RecordColumns, RowError, Spans
from fluvial.formats.columnar.strings import compact_strings
from fluvial.formats.division import PACK_SCHEMA, SLOT_BITS

MAX_PACK_RECORDS = 1 << SLOT_BITS
# The length of the value of a record that no pack can hold.
TOO_LARGE = -2
# ``lengths`` are those of the key, the value and Kafka's header section. −1 is null.
ENTRY = np.dtype([("offset", "<i8"), ("timestamp", "<i8"), ("partition", "<i4"), ("lengths", "<i4", 3)])
KEY, VALUE, HEADERS = range(3)
_PARSED_SCHEMA = fastavro.parse_schema(PACK_SCHEMA)
_FRAME = struct.Struct(">BI")
_MAX_VARINT_BYTES = 5


@dataclass(frozen=True, slots=True)
class Pack:
    """All records for one task between two offsets of each partition. See `PACK_SCHEMA`."""

    generation: int
    origin_id: str
    unrouted: int
    first_offsets: I64
    next_offsets: I64
    entries: np.ndarray
    contents: U8

    def encode(self, schema_id: int) -> bytes:
        """Return the value of its record."""
        fields = {name: getattr(self, name) for name in self.__slots__}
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
            pack._check_bounds()
        except (EOFError, IndexError, OverflowError) as error:
            raise ValueError("it is incomplete") from error
        return pack

    def _check_bounds(self) -> None:
        """Compiled code reads the contents without checks."""
        partitions = self.entries["partition"]
        lengths = _list_lengths(self.entries)
        if len(self.first_offsets) != len(self.next_offsets) or len(partitions) > MAX_PACK_RECORDS:
            raise ValueError("its sizes are invalid")
        if ((partitions < 0) | (partitions >= len(self.next_offsets))).any():
            raise ValueError("a partition is invalid")
        if np.maximum(lengths, 0).sum() != len(self.contents):
            raise ValueError("its lengths do not match its contents")
        if lengths[HEADERS].any():
            header_lengths = measure_headers(self.contents, _find_starts(lengths)[HEADERS])
            if not np.array_equal(header_lengths, lengths[HEADERS]):
                raise ValueError("its headers are invalid")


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
    starts = _find_starts(lengths)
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


def copy_records(records: RecordColumns, partitions: I64, max_bytes: int) -> tuple[np.ndarray, U8, I64]:
    """Return the entries and contents of records, and the n + 1 bounds of these contents. Larger ones become `TOO_LARGE`."""
    buffer = records.value.buffer
    starts = np.column_stack([records.key.start, records.value.start, records.header_start.clip(min=0)])
    header_lengths = measure_headers(buffer, records.header_start)
    lengths = np.column_stack([records.key.length, records.value.length, header_lengths])
    sizes = records.key.length.clip(min=0) + records.value.length.clip(min=0) + header_lengths
    oversized_rows = np.flatnonzero(sizes > max_bytes)
    lengths[oversized_rows] = (-1, TOO_LARGE, 0)
    sizes[oversized_rows] = 0
    entries = np.empty(len(records), ENTRY)
    entries["offset"] = records.offset
    entries["timestamp"] = records.timestamp
    entries["partition"] = partitions
    for part in (KEY, VALUE, HEADERS):
        entries["lengths"][:, part] = lengths[:, part]
    contents = compact_strings(Spans(buffer, starts.ravel(), lengths.ravel())).buffer
    return entries, contents, np.append(0, np.cumsum(sizes))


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


def _find_starts(lengths: I64) -> tuple[I64, I64, I64]:
    """Return where keys, values and headers start. Absent headers start at −1."""
    sizes = np.maximum(lengths, 0)
    header_starts = np.cumsum(sizes.sum(axis=0)) - sizes[HEADERS]
    value_starts = header_starts - sizes[VALUE]
    return value_starts - sizes[KEY], value_starts, np.where(sizes[HEADERS] > 0, header_starts, -1)
