"""Counts the events that are not in the partition of their key, as Kafka's Java client and fluvial's producers choose it.

Such events are harmless as long as all producers agree, so a worker only counts them. `fluvial.deployment.ledger.split_keys`
finds out whether a key has events in several partitions, and takes the times to replay from these counts.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import numpy as np

from fluvial.base.compiling import inlined, kernel, load_word
from fluvial.base.formats.columnar.columns import read_only
from fluvial.base.formats.columnar.keys import key_spans
from fluvial.base.formats.columnar.records import I64, U8, Spans
from fluvial.base.transport.partitioner import murmur2_at
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.plans import TopicPlan
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch

# The value of a checkpoint's manifest that has a `EventPlacement`.
PLACEMENT = "placement"

_LATEST_MS = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class EventPlacement:
    """How the events of one partition were placed. Times are event times in epoch ms.

    Attributes:
        misplaced: the number of events whose key field belongs to another partition.
        without_key: how many of them have no record key.
        with_other_key: how many of them have a record key that differs from their key field.
        first_misplaced_ms: the least time of a misplaced event.
        last_misplaced_ms: the greatest one.
        last_misplaced_offset: the offset of the newest one.
        first_event_ms: the least time of any event.
    """

    misplaced: int = 0
    without_key: int = 0
    with_other_key: int = 0
    first_misplaced_ms: int = _LATEST_MS
    last_misplaced_ms: int = -_LATEST_MS
    last_misplaced_offset: int = -1
    first_event_ms: int = _LATEST_MS

    @classmethod
    def of_checkpoint(cls, values: Mapping[str, Any]) -> "EventPlacement":
        """Return the placement in the values of a checkpoint. Missing counts are 0."""
        stored = values.get(PLACEMENT, {})
        return cls(**{name: stored[name] for name in _FIELDS if name in stored})


_FIELDS = tuple(field.name for field in fields(EventPlacement))
_COUNTS = np.dtype([(name, np.int64) for name in _FIELDS])


@dataclass(frozen=True, slots=True)
class Partitioning:
    """How the events of a topic should be placed: by a hash of ``key_field``, in one of ``partitions``."""

    key_field: str
    partitions: int


def key_fields(catalog: Catalog, plans: Mapping[str, TopicPlan]) -> dict[str, str]:
    """Return the key field of each topic whose pipelines need the events of a key in one partition."""
    topics = [topic for name, topic in catalog.event_topics.items() if name in plans and plans[name].pipelines]
    return {topic.name: topic.key for topic in topics if topic.key is not None}


def count_placement(
    before: EventPlacement, batch: StageBatch, partitioning: Partitioning, *, partition: int, event_time: str
) -> EventPlacement:
    """Return the placement after a batch of a partition. ``event_time`` is the field with the time of its events."""
    (keys,) = key_spans(batch.events.columns, [partitioning.key_field])
    counts = np.array([tuple(getattr(before, name) for name in _FIELDS)], _COUNTS)
    _count(
        read_only(batch.kind),
        read_only(batch.offset),
        read_only(batch.events.longs(event_time).values),
        _arrays(keys),
        _arrays(batch.record_key),
        partition,
        partitioning.partitions,
        counts,
    )
    return EventPlacement(*counts[0].item())


def _arrays(spans: Spans) -> tuple[U8, I64, I64]:
    return read_only(spans.buffer), read_only(spans.start), read_only(spans.length)


@inlined
def _bytes_equal(left: U8, left_start: int, right: U8, right_start: int, length: int) -> bool:
    difference = np.uint64(0)
    if length < 8:
        for i in range(length):
            difference |= np.uint64(left[left_start + i] ^ right[right_start + i])
    else:
        for i in range(0, length, 8):
            word = min(i, length - 8)  # the last one may overlap the one before
            difference |= load_word(left, left_start, word) ^ load_word(right, right_start, word)
    return not difference


@kernel
def _count(
    kind: U8,
    offset: I64,
    time: I64,
    keys: tuple[U8, I64, I64],
    record_keys: tuple[U8, I64, I64],
    partition: int,
    partitions: int,
    counts: Any,
) -> None:
    key_buffer, key_start, key_length = keys
    record_buffer, record_start, record_length = record_keys
    total = counts[0]
    first_event_ms = total.first_event_ms
    for row in range(len(kind)):
        length = key_length[row]
        if kind[row] != EVENT or length < 0:
            continue
        first_event_ms = min(first_event_ms, time[row])
        key_hash = np.uint32(murmur2_at(key_buffer, key_start[row], length) & np.uint64(0x7FFFFFFF))
        if np.uint32(key_hash % np.uint32(partitions)) == partition:
            continue
        total.misplaced += 1
        total.first_misplaced_ms = min(total.first_misplaced_ms, time[row])
        total.last_misplaced_ms = max(total.last_misplaced_ms, time[row])
        total.last_misplaced_offset = offset[row]
        if record_length[row] < 0:
            total.without_key += 1
        elif record_length[row] != length or not _bytes_equal(
            key_buffer, key_start[row], record_buffer, record_start[row], length
        ):
            total.with_other_key += 1
    total.first_event_ms = first_event_ms
