"""Turn columns of records into Kafka's record batches, without an object per record. Nothing here performs I/O.

Layout: Kafka's message format v2, https://kafka.apache.org/documentation/#recordbatch (all integers big-endian).
"""

import gzip
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import cramjam
import google_crc32c
import lz4.frame
import numpy as np

from fluvial.columnar.columns import concat_spans, read_only, repeat_text, spans_from_strings
from fluvial.columnar.records import I64, Spans
from fluvial.transport.partitioner import murmur2
from fluvial.transport.record_batches import CODECS, HEADER_BYTES
from fluvial.transport.record_writer import write_records

BY_KEY = -1
# The most that a record needs in addition to key, value and headers; and a header in addition to name and value.
RECORD_OVERHEAD_BYTES, HEADER_OVERHEAD_BYTES = 36, 10
# Smaller batches gain little, and each reader would have to set up a decompressor for them.
MIN_COMPRESSED_BYTES = 512

_TRANSACTIONAL_BIT = 0x10
# Base offset, length of the rest, leader epoch, format and checksum; then the part that the checksum covers.
_PREFIX, _CHECKED_HEADER = struct.Struct(">qiibI"), struct.Struct(">hiqqqhii")
_COMPRESS: dict[str, Callable[[Any], Any]] = {
    "gzip": lambda records: gzip.compress(records, 6, mtime=0),
    "snappy": cramjam.snappy.compress_raw,
    # Kafka reads only independent blocks.
    "lz4": lambda records: lz4.frame.compress(records, block_linked=False, store_size=False),
    "zstd": lambda records: cramjam.zstd.compress(records, 3),
}


class ProducerRecord(NamedTuple):
    """One record to publish, with headers; ``timestamp`` is in epoch ms, None lets the client set it."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...] = ()
    partition: int | None = None
    timestamp: int | None = None


@dataclass(frozen=True, slots=True)
class OutgoingRecords:
    """n records to publish.

    Attributes:
        keys: n spans.
        values: n spans.
        timestamps: int64[n], epoch ms.
        partitions: int64[n], where `BY_KEY` lets the key decide; None if it does for all records.
        headers: name and value of each of a record's ``header_slots``; a slot with a null name is unused.
        sizes: int64[n], the most bytes that each record needs in a batch.
    """

    keys: Spans
    values: Spans
    timestamps: I64
    partitions: I64 | None
    header_slots: int
    headers: Spans
    sizes: I64

    def __len__(self) -> int:
        return len(self.sizes)


def from_columns(
    keys: Spans | None,
    values: Spans,
    now_ms: int,
    partition: int | I64 | None = None,
    timestamps: I64 | None = None,
    headers: Mapping[str, Spans] | None = None,
) -> OutgoingRecords:
    """Return records from columns; see `Publisher.publish`.

    Raises:
        ValueError: the columns have different lengths.
    """
    n = len(values)
    partitions = None if partition is None else np.full(n, partition, np.int64)
    if any(column is not None and len(column) != n for column in (keys, timestamps, *(headers or {}).values())):
        raise ValueError(f"all columns must have {n} rows, like the values")
    header_spans = _interleave(headers, n) if headers else _NO_HEADERS
    keys = repeat_text(None, n) if keys is None else keys
    return _assemble(keys, values, timestamps, now_ms, partitions, len(headers or ()), header_spans)


def from_records(records: Sequence[ProducerRecord], now_ms: int) -> OutgoingRecords:
    """Return single records as columns."""
    slots = max((len(record.headers) for record in records), default=0)
    texts: list[str | bytes | None] = []
    for record in records:
        texts += [text for header in record.headers for text in header]
        texts += [None] * (2 * (slots - len(record.headers)))
    return _assemble(
        spans_from_strings([record.key for record in records]),
        spans_from_strings([record.value for record in records]),
        np.array([record.timestamp or 0 for record in records], np.int64),
        now_ms,
        np.array([BY_KEY if record.partition is None else record.partition for record in records], np.int64),
        slots,
        spans_from_strings(texts),
    )


def _assemble(
    keys: Spans,
    values: Spans,
    timestamps: I64 | None,
    now_ms: int,
    partitions: I64 | None,
    header_slots: int,
    headers: Spans,
) -> OutgoingRecords:
    n = len(values)
    sizes = np.maximum(keys.length, 0) + np.maximum(values.length, 0) + RECORD_OVERHEAD_BYTES
    if header_slots:
        sizes += np.maximum(headers.length, 0).reshape(n, 2 * header_slots).sum(axis=1)
        sizes += HEADER_OVERHEAD_BYTES * header_slots
    times = np.full(n, now_ms, np.int64) if timestamps is None else np.where(timestamps == 0, now_ms, timestamps)
    times = times.astype(np.int64, copy=False)
    return OutgoingRecords(_frozen(keys), _frozen(values), times, partitions, header_slots, _frozen(headers), sizes)


def _interleave(headers: Mapping[str, Spans], n: int) -> Spans:
    """Return the names and values of all headers, record by record."""
    columns = []
    for name, values in headers.items():
        names = repeat_text(name, n)
        columns += [Spans(names.buffer, names.start, np.where(values.length < 0, -1, names.length)), values]
    return concat_spans(columns).take(np.arange(n * len(columns)).reshape(len(columns), n).T.ravel())


def _frozen(spans: Spans) -> Spans:
    """Return spans with the one combination of array types for which the kernels are compiled."""
    return Spans(read_only(spans.buffer), read_only(spans.start), read_only(spans.length))


_NO_HEADERS = spans_from_strings([])


def choose_partitions(records: OutgoingRecords, rows: I64, count: int, keyless: int) -> I64:
    """Return the partitions of some rows in a topic with ``count`` of them; records without a key go to ``keyless``."""
    keys = _frozen(records.keys.take(rows))
    partitions = np.where(keys.length < 0, keyless, (murmur2(keys) & 0x7FFFFFFF) % count)
    if records.partitions is None:
        return partitions
    given = records.partitions[rows]
    return np.where(given == BY_KEY, partitions, given)


def split_by_partition(
    records: OutgoingRecords, rows: I64, partitions: I64, max_bytes: int
) -> Iterator[tuple[int, I64, int]]:
    """Yield partition, rows and size of runs of at most ``max_bytes``, or of one record. Rows keep their order.

    There is at least one row, and ``partitions`` has a number that is not negative for each.
    """
    counts = np.bincount(partitions)
    # numpy has a radix sort for 16 bits.
    rows = rows[np.argsort(partitions.astype(np.uint16) if len(counts) <= 1 << 16 else partitions, kind="stable")]
    bytes_until = np.cumsum(records.sizes[rows])
    used = np.flatnonzero(counts)
    start = bytes_before = 0
    for partition, end in zip(used.tolist(), np.cumsum(counts[used]).tolist(), strict=True):
        while start < end:
            stop = end
            if bytes_until[end - 1] - bytes_before > max_bytes:
                stop = max(start + 1, int(np.searchsorted(bytes_until, bytes_before + max_bytes, side="right")))
            size = int(bytes_until[stop - 1]) - bytes_before
            yield partition, rows[start:stop], size
            start, bytes_before = stop, bytes_before + size


class ProducerIdentity(NamedTuple):
    """The numbers by which brokers recognise the batches of one producer."""

    producer_id: int
    epoch: int
    is_transactional: bool = False


@dataclass(frozen=True, slots=True)
class BatchBody:
    """The encoded and compressed records of a batch; ``codec`` is an index into `CODECS`."""

    payload: bytes
    codec: int
    records: int
    first_ms: int
    newest_ms: int

    def with_header(self, identity: ProducerIdentity, sequence: int) -> bytes:
        """Return the whole record batch, whose first record has this sequence number."""
        attributes = self.codec | (_TRANSACTIONAL_BIT if identity.is_transactional else 0)
        times = self.first_ms, self.newest_ms
        header = _CHECKED_HEADER.pack(attributes, self.records - 1, *times, *identity[:2], sequence, self.records)
        checksum = google_crc32c.extend(google_crc32c.value(header), self.payload)
        # The length counts what follows it.
        return _PREFIX.pack(0, HEADER_BYTES - 12 + len(self.payload), -1, 2, checksum) + header + self.payload


def encode_batch(runs: Sequence[tuple[OutgoingRecords, I64]], size: int, compression: str) -> BatchBody:
    """Encode some rows of each of several `OutgoingRecords` as one batch. ``size`` is the sum of their ``sizes``."""
    out = np.empty(size, np.uint8)
    at = count = 0
    first_ms = newest_ms = int(runs[0][0].timestamps[runs[0][1][0]])
    for records, rows in runs:
        keys, values, headers = records.keys, records.values, records.headers
        at, run_ms = write_records(
            out,
            at,
            count,
            first_ms,
            rows,
            records.timestamps,
            *(keys.buffer, keys.start, keys.length),
            *(values.buffer, values.start, values.length),
            records.header_slots,
            *(headers.buffer, headers.start, headers.length),
        )
        count, newest_ms = count + len(rows), max(newest_ms, run_ms)
    if compression != "none" and at >= MIN_COMPRESSED_BYTES:
        compressed = bytes(_COMPRESS[compression](out[:at].data))
        if len(compressed) < at:
            return BatchBody(compressed, CODECS.index(compression), count, first_ms, newest_ms)
    return BatchBody(out[:at].tobytes(), 0, count, first_ms, newest_ms)


@cache
def compile_writing_kernels() -> None:
    """Compile the code for publishing, or load it from numba's cache. Blocking."""
    records, rows = from_records([ProducerRecord(b"key", b"value")], 0), np.arange(1)
    choose_partitions(records, rows, 1, 0)
    encode_batch([(records, rows)], int(records.sizes[0]), "none")
