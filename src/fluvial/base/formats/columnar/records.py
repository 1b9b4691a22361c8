"""Columns of raw Kafka records and of decoded events: the interface between transport, codecs and processors.

There is no object per record; strings are spans of one byte buffer.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from io import BytesIO

import numpy as np
from numpy.typing import NDArray

U8 = NDArray[np.uint8]
I64 = NDArray[np.int64]
F64 = NDArray[np.float64]
Mask = NDArray[np.bool_]

# Kafka's partition numbers are int32.
EVERY_PARTITION = range(2**31)

# 0001-01-01T00:00Z: earlier times cannot be formatted.
EARLIEST_MS = -62_135_596_800_000

# For strings above this length, one Python call for each takes less time than copying all of them once more.
LONG_STRING_BYTES = 16 << 10
# A loop over this many strings takes less time than finding out how they are arranged.
FEW_STRINGS = 64


@dataclass(frozen=True, slots=True)
class Spans:
    """n byte strings as spans of one buffer: string i is ``buffer[start[i] : start[i] + length[i]]``; length −1 is null."""

    buffer: U8
    start: I64
    length: I64

    def __len__(self) -> int:
        return len(self.start)

    def __getitem__(self, rows: slice) -> "Spans":
        """Return some of the strings, sharing the buffer."""
        return Spans(self.buffer, self.start[rows], self.length[rows])

    def bytes_at(self, i: int) -> bytes | None:
        """Return string i as bytes, or None when it is null."""
        n = int(self.length[i])
        if n < 0:
            return None
        a = int(self.start[i])
        return self.buffer[a : a + n].tobytes()

    def tolist(self) -> list[bytes | None]:
        """Return all strings as bytes."""
        strings = self.as_iterable()
        return strings if isinstance(strings, list) else list(strings)

    def as_iterable(self) -> Iterable[bytes | None]:
        """Return all strings as bytes, for one pass. Strings that are made on demand reuse the same memory."""
        if len(self) <= FEW_STRINGS:
            data = self.buffer.data
            spans = zip(self.start.tolist(), self.length.tolist(), strict=True)
            return (None if length < 0 else data[start : start + length].tobytes() for start, length in spans)
        if self.length.sum() > LONG_STRING_BYTES * len(self):
            return map(self.bytes_at, range(len(self)))
        low = self.start.min()
        end = self.start + self.length
        text = self.buffer[low : end.max(initial=0)].tobytes()
        shortest = self.length.min()
        if shortest > 0 and not np.count_nonzero(self.length != shortest):  # of one length, as many ids are
            at_each_byte: NDArray[np.void] = np.ndarray(len(text) - shortest + 1, f"V{shortest}", text, strides=(1,))
            strings: list[bytes] = at_each_byte[self.start - low].tolist()
            return strings
        if shortest >= 0 and not np.count_nonzero(self.start[1:] != end[:-1]):  # adjacent, as encoders write them
            return map(BytesIO(text).read, self.length.tolist())
        bounds = zip((self.start - low).tolist(), (end - low).tolist(), strict=True)
        return [text[a:b] if b >= a else None for a, b in bounds]

    def take(self, rows: I64 | Mask) -> "Spans":
        """Return the strings at the given row numbers (or where the mask is true), sharing the buffer."""
        return Spans(self.buffer, self.start[rows], self.length[rows])


@dataclass(frozen=True, slots=True)
class Doubles:
    """n doubles; ``valid[i]`` is false where the value is null (its ``values[i]`` is then 0.0)."""

    values: F64
    valid: Mask

    def __len__(self) -> int:
        return len(self.values)


@dataclass(frozen=True, slots=True)
class Longs:
    """n 64-bit integers (also int, date, timestamps and booleans, as Avro stores them); null as in `Doubles`."""

    values: I64
    valid: Mask

    def __len__(self) -> int:
        return len(self.values)


@dataclass(frozen=True, slots=True)
class StringLists:
    """n lists of strings: list i is ``items[offsets[i] : offsets[i + 1]]``. ``offsets`` has n + 1 entries."""

    offsets: I64
    items: Spans

    def __len__(self) -> int:
        return len(self.offsets) - 1


@dataclass(frozen=True, slots=True)
class DoubleLists:
    """n lists of doubles: list i is ``items[offsets[i] : offsets[i + 1]]``. ``offsets`` has n + 1 entries."""

    offsets: I64
    items: F64

    def __len__(self) -> int:
        return len(self.offsets) - 1


Column = Spans | Doubles | Longs | StringLists | DoubleLists


@dataclass(frozen=True, slots=True)
class RecordColumns:
    """The records of one partition between two offsets, in offset order.

    ``offset`` and ``timestamp`` (broker or producer time, epoch ms) are int64[n]; ``header_start`` is where each record's
    header section starts in ``value.buffer`` (at the varint of the header count), −1 for values that are not from Kafka and
    have none. ``key``, ``value`` share one buffer.
    ``next_offset`` is the offset after everything that these columns cover, including compaction gaps, control batches and
    aborted transactions; it may be far after ``offset[-1]``, and n may be 0.
    """

    topic: str
    partition: int
    offset: I64
    timestamp: I64
    key: Spans
    value: Spans
    header_start: I64
    next_offset: int

    def __len__(self) -> int:
        return len(self.offset)


@dataclass(frozen=True, slots=True)
class RowError:
    """Why row ``row`` of a `RecordColumns` cannot be used."""

    row: int
    stage: str
    error_type: str
    message: str


@dataclass(frozen=True, slots=True)
class EventColumns:
    """Decoded events, row for row with the `RecordColumns` they come from.

    ``columns`` maps each field of the reader's schema to its column (length n). Where ``ok`` is false (marks, nulls, invalid
    rows) the columns contain zeros and empty spans; ``errors`` has one entry per invalid row, ascending.
    """

    columns: Mapping[str, Column]
    ok: Mask
    errors: tuple[RowError, ...]

    def __len__(self) -> int:
        return len(self.ok)

    def longs(self, name: str) -> Longs:
        """Return a field that is an integer, a time or a boolean."""
        column = self.columns[name]
        assert isinstance(column, Longs), name
        return column

    def spans(self, name: str) -> Spans:
        """Return a field that is a string."""
        column = self.columns[name]
        assert isinstance(column, Spans), name
        return column


def is_null(column: Column) -> Mask:
    """Return where a column is null; lists never are."""
    if isinstance(column, Spans):
        return column.length < 0
    return ~column.valid if isinstance(column, Doubles | Longs) else np.zeros(len(column), np.bool_)


def before_offset(records: RecordColumns, end: int) -> RecordColumns:
    """Return the records before an offset."""
    if records.next_offset <= end:
        return records
    rows = slice(int(np.searchsorted(records.offset, end)))
    return replace(
        records,
        offset=records.offset[rows],
        timestamp=records.timestamp[rows],
        key=records.key[rows],
        value=records.value[rows],
        header_start=records.header_start[rows],
        next_offset=end,
    )


def take_records(records: RecordColumns, rows: I64) -> RecordColumns:
    """Return the records in some rows, sharing their buffer."""
    return replace(
        records,
        offset=records.offset[rows],
        timestamp=records.timestamp[rows],
        key=records.key.take(rows),
        value=records.value.take(rows),
        header_start=records.header_start[rows],
    )


def take_columns(columns: Mapping[str, Column], rows: I64) -> dict[str, Column]:
    """Return the given rows of all columns, in that order."""
    return {name: take(column, rows) for name, column in columns.items()}


def take(column: Column, rows: I64) -> Column:
    """Return the given rows of a column, in that order (strings share the buffer)."""
    if isinstance(column, Spans):
        return column.take(rows)
    if isinstance(column, Doubles):
        return Doubles(column.values[rows], column.valid[rows])
    if isinstance(column, Longs):
        return Longs(column.values[rows], column.valid[rows])
    counts = np.diff(column.offsets)[rows]
    offsets = np.concatenate([np.zeros(1, np.int64), np.cumsum(counts)])
    within = np.arange(int(offsets[-1])) - np.repeat(offsets[:-1], counts)
    places = np.repeat(column.offsets[:-1][rows], counts) + within
    if isinstance(column, StringLists):
        return StringLists(offsets, column.items.take(places))
    return DoubleLists(offsets, column.items[places])
