"""Treat consecutive fetched batches of one partition as one. A batch costs milliseconds, however few records it has."""

import mmap
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from math import inf

import numpy as np

from fluvial.base.formats.columnar.records import I64, U8, Mask, RecordColumns, Spans
from fluvial.base.transport.fetch import FetchedBatch

# Records are rarely more than this many times as large as their compressed batches.
EXPANSION = 8
# A buffer of at least this size is mapped instead of taken from the heap.
MAPPED_BYTES = 8 << 20


def can_join(batches: Sequence[FetchedBatch], batch: FetchedBatch, max_bytes: int, max_offsets: float = inf) -> bool:
    """Return whether a batch continues some batches, and all of them together are within the limits."""
    return (
        bool(batches)
        and batches[-1].next_offset == batch.first_offset
        and batch.next_offset - batches[0].first_offset <= max_offsets
        and sum(earlier.size_bytes for earlier in batches) + batch.size_bytes <= max_bytes
    )


def join_batches(batches: Sequence[FetchedBatch]) -> FetchedBatch:
    """Return one batch with the records of consecutive batches. Acknowledging it acknowledges all of them.

    The caller must have held these batches, so that their stream does not acknowledge them.
    """
    first, last = batches[0], batches[-1]
    if first is last:
        return first

    def log_append_time(offset: I64) -> Mask:
        is_brokers = np.zeros(len(offset), np.bool_)
        for batch in batches:
            is_inside = (batch.first_offset <= offset) & (offset < batch.next_offset)
            is_brokers[is_inside] = batch.log_append_time(offset[is_inside])
        return is_brokers

    def acknowledge() -> None:
        for batch in batches:
            batch.ack()

    joined = FetchedBatch(
        first.topic,
        first.partition,
        first.first_offset,
        last.next_offset,
        sum(batch.size_bytes for batch in batches),
        partial(read_records, batches),
        log_append_time,
        last.log_end,
    )
    joined.bind(acknowledge)
    return joined


def read_records(batches: Sequence[FetchedBatch]) -> RecordColumns:
    """Return the records of consecutive batches of one partition.

    Raises:
        CorruptRecordBatchError: a checksum does not match, or a batch cannot be parsed.
    """
    if len(batches) == 1:
        return batches[0].columns()
    # One part at a time: the bytes of all of them would exist twice.
    parts = (batch.columns() for batch in batches)
    return concatenate_records(parts, EXPANSION * sum(batch.size_bytes for batch in batches))


def concatenate_records(parts: Iterable[RecordColumns], expected_bytes: int) -> RecordColumns:
    """Return the records of at least one part in one buffer, with the partition and the next offset of the last part."""
    buffer, used, numbers = _reserve(expected_bytes), 0, []
    for part in parts:
        shift = used
        used += len(part.value.buffer)
        if used > len(buffer):
            full, buffer = buffer, _reserve(2 * used)
            buffer[:shift] = full[:shift]
        buffer[shift:used] = part.value.buffer
        header_start = np.where(part.header_start < 0, -1, part.header_start + shift)
        spans = part.key.start + shift, part.key.length, part.value.start + shift, part.value.length
        numbers.append(np.array([part.offset, part.timestamp, header_start, *spans]))
    offset, timestamp, header_start, key_start, key_length, value_start, value_length = np.concatenate(numbers, axis=1)
    buffer = buffer[:used]
    return replace(
        part,
        offset=offset,
        timestamp=timestamp,
        key=Spans(buffer, key_start, key_length),
        value=Spans(buffer, value_start, value_length),
        header_start=header_start,
    )


def _reserve(size: int) -> U8:
    """Return a buffer. A large one only takes the memory that is written, and unlike the heap, returns it when it is deleted."""
    if size < MAPPED_BYTES:
        return np.empty(size, np.uint8)
    return np.frombuffer(mmap.mmap(-1, size, mmap.MAP_PRIVATE), np.uint8)
