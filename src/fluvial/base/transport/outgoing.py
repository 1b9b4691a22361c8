"""The records that a `Publisher` hands to its producer thread, as columns. Nothing here performs I/O.

A column of keys or values is usually `Spans`: byte strings as starts and lengths in one buffer, where the length −1 is null.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import add
from typing import NamedTuple

import numpy as np

from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import I64, Spans

# librdkafka's values for "the key decides the partition" and "the current time".
BY_KEY = -1
NOW = 0

# A key and a value.
Record = tuple[bytes | None, bytes | None]
Headers = list[tuple[str, bytes | None]]
# For each name of a header, the value of each record. A record has no header whose value is null.
HeaderColumns = Mapping[str, Spans | Sequence[bytes | None]]


class ProducerRecord(NamedTuple):
    """One record to publish, with headers; ``timestamp`` is in epoch ms, None lets the client set it."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    partition: int | None = None
    timestamp: int | None = None


class ByteStrings:
    """A column of values that are Python objects already. In the shared buffer of `Spans`, each would be copied twice."""

    def __init__(self, strings: list[bytes | None]) -> None:
        self._strings = strings
        self.length: I64 = np.array([-1 if string is None else len(string) for string in strings], np.int64)

    def __len__(self) -> int:
        return len(self._strings)

    def bytes_at(self, row: int) -> bytes | None:
        """Return one string."""
        return self._strings[row]

    def take(self, rows: I64) -> "ByteStrings":
        """Return the strings with these row numbers."""
        return ByteStrings([self._strings[row] for row in rows.tolist()])

    def as_iterable(self) -> list[bytes | None]:
        """Return all strings."""
        return self._strings


@dataclass(frozen=True, slots=True)
class OutgoingRecords:
    """n records to publish.

    Attributes:
        keys: n spans.
        values: n strings.
        partitions: int64[n], a partition or `BY_KEY`; None if the key decides for all records.
        timestamps: int64[n], epoch ms or `NOW`; None if all records get the current time.
        headers: the headers of each record; None if no record has any.
        shared_headers: further headers that all records have. They cost much less than headers for each record.
    """

    keys: Spans
    values: Spans | ByteStrings
    partitions: I64 | None
    timestamps: I64 | None
    headers: Sequence[Headers] | None
    shared_headers: Headers = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.values)

    def take(self, rows: I64) -> "OutgoingRecords":
        """Return the records with these row numbers."""
        return OutgoingRecords(
            self.keys.take(rows),
            self.values.take(rows),
            None if self.partitions is None else self.partitions[rows],
            None if self.timestamps is None else self.timestamps[rows],
            None if self.headers is None else [self.headers[row] for row in rows.tolist()],
            self.shared_headers,
        )

    def split(self, max_records: int) -> list["OutgoingRecords"]:
        """Return the records in order, in parts that are not empty."""
        if 0 < len(self) <= max_records:
            return [self]
        rows = np.arange(len(self))
        return [self.take(rows[first : first + max_records]) for first in range(0, len(self), max_records)]

    def count_bytes(self) -> int:
        """Return the size of all keys, values and headers."""
        header_bytes = sum(map(len, filter(None, chain.from_iterable(chain.from_iterable(self.headers or ())))))
        header_bytes += len(self) * sum(len(name) + len(value or b"") for name, value in self.shared_headers)
        return int((np.maximum(self.keys.length, 0) + np.maximum(self.values.length, 0)).sum()) + header_bytes


def from_columns(
    keys: Spans | None,
    values: Spans,
    partition: int | I64 | None,
    timestamps: I64 | None,
    headers: HeaderColumns | None,
) -> OutgoingRecords:
    """Return records from columns of equal length. ``partition`` is one number for all records, or one for each.

    Raises:
        ValueError: the columns have different lengths.
    """
    n = len(values)
    if any(column is not None and len(column) != n for column in (keys, timestamps, *(headers or {}).values())):
        raise ValueError(f"all columns must have {n} rows, like the values")
    return OutgoingRecords(
        repeat_text(None, n) if keys is None else keys,
        values,
        None if partition is None else np.full(n, partition, np.int64),
        timestamps,
        group_by_record(headers) if headers else None,
    )


def from_records(records: Sequence[ProducerRecord]) -> OutgoingRecords:
    """Return single records as columns."""
    return OutgoingRecords(
        spans_from_strings([record.key for record in records]),
        ByteStrings([record.value for record in records]),
        np.array([BY_KEY if record.partition is None else record.partition for record in records], np.int64),
        np.array([record.timestamp or NOW for record in records], np.int64),
        [list(record.headers) for record in records],
    )


def group_by_record(headers: HeaderColumns) -> list[Headers]:
    """Return the headers of each record."""
    grouped: list[Headers] = []
    for name, column in headers.items():
        values = column.tolist() if isinstance(column, Spans) else column
        own: list[Headers] = [[] if value is None else [(name, value)] for value in values]
        grouped = list(map(add, grouped, own, strict=True)) if grouped else own
    return grouped
