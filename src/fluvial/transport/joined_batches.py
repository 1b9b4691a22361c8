"""Treat consecutive fetched batches of one partition as one. A batch costs milliseconds, however few records it has."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import inf

import numpy as np

from fluvial.columns import concat_spans
from fluvial.records import I64, Mask, RecordColumns, Spans
from fluvial.transport.fetch import FetchedBatch


def can_join(batches: Sequence[FetchedBatch], batch: FetchedBatch, max_bytes: int, max_offsets: float = inf) -> bool:
    """Return whether a batch continues some batches, and all of them together are within the limits."""
    return (
        bool(batches)
        and batches[-1].next_offset == batch.first_offset
        and batch.next_offset - batches[0].first_offset <= max_offsets
        and sum(earlier.size_bytes for earlier in batches) + batch.size_bytes <= max_bytes
    )


def join_batches(batches: Sequence[FetchedBatch]) -> FetchedBatch:
    """Return a batch with the records of held batches. Acknowledging it acknowledges all of them."""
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
        CorruptRecordBatchError: see `FetchedBatch.columns`.
    """
    parts = [batch.columns() for batch in batches]
    if len(parts) == 1:
        return parts[0]
    values = concat_spans([part.value for part in parts])
    shift = values.start - np.concatenate([part.value.start for part in parts])
    header_start = np.concatenate([part.header_start for part in parts])
    key_start, key_length = (np.concatenate([getattr(p.key, name) for p in parts]) for name in ("start", "length"))
    return replace(
        parts[-1],
        offset=np.concatenate([part.offset for part in parts]),
        timestamp=np.concatenate([part.timestamp for part in parts]),
        key=Spans(values.buffer, key_start + shift, key_length),
        value=values,
        header_start=np.where(header_start < 0, -1, header_start + shift),
    )
