"""The events of one side of a join that are still needed, in the order of their offsets."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import values_of
from fluvial.base.formats.columnar.records import I64, take_columns
from fluvial.pipelines.engine.stored_columns import compact, restore_columns, store_columns
from fluvial.pipelines.operators.join.matching import KEY_HASH, Columns, concat_events
from fluvial.pipelines.repair.ranges import find

# Small batches are merged up to this size. A step only touches the chunks that have its times.
CHUNK_EVENTS = 16_384
# Looking keys up only pays if it sorts out most events of a chunk.
SELECTIVE_RATIO = 8


@dataclass(frozen=True, slots=True)
class _Chunk:
    """Events, their least and greatest time, and their size."""

    events: Columns
    count: int
    first: int
    last: int
    size_bytes: int


class EventBuffer:
    """Events as columns, of which ``event_time`` has their time."""

    def __init__(self, event_time: str) -> None:
        self._event_time = event_time
        self._chunks: list[_Chunk] = []

    def __len__(self) -> int:
        return sum(chunk.count for chunk in self._chunks)

    @property
    def size_bytes(self) -> int:
        """The memory that it takes. Safe to call while another thread changes it."""
        return sum(chunk.size_bytes for chunk in self._chunks)

    def add(self, events: Columns) -> None:
        """Append a copy of events."""
        if not (count := len(events[self._event_time])):
            return
        parts = [events]
        chunks = self._chunks
        # Like the digits of a binary counter: each event is copied only a few times.
        while chunks and chunks[-1].count <= 2 * count and chunks[-1].count + count <= CHUNK_EVENTS:
            count += chunks[-1].count
            parts.insert(0, chunks.pop().events)
        chunks.append(self._new_chunk(concat_events(parts)))

    def take_before(self, time: int) -> list[Columns]:
        """Remove and return the events before a time."""
        taken = []
        remaining = []
        for chunk in self._chunks:
            if chunk.first >= time:
                remaining.append(chunk)
            elif chunk.last < time:
                taken.append(chunk.events)
            else:
                is_before = values_of(chunk.events, self._event_time) < time
                taken.append(take_columns(chunk.events, np.flatnonzero(is_before)))
                remaining.append(self._new_chunk(take_columns(chunk.events, np.flatnonzero(~is_before))))
        self._chunks = remaining
        return taken

    def discard(self, column: str, values: I64, last: int) -> None:
        """Remove the events that have one of these values in a column. None of them is after the time ``last``."""
        ascending = np.sort(values)
        remaining = []
        for chunk in self._chunks:
            if chunk.first > last:
                remaining.append(chunk)
                continue
            kept = np.flatnonzero(find(ascending, values_of(chunk.events, column)) < 0)
            if len(kept) == chunk.count:
                remaining.append(chunk)
            elif len(kept):
                remaining.append(self._new_chunk(take_columns(chunk.events, kept)))
        self._chunks = remaining

    def candidates(self, key_hashes: I64, last: int) -> list[Columns]:
        """Return the events through the time ``last`` that have one of these keys, and possibly others."""
        chunks = [chunk for chunk in self._chunks if chunk.first <= last]
        is_selective = SELECTIVE_RATIO * len(key_hashes) < sum(chunk.count for chunk in chunks)
        keys = np.sort(key_hashes) if is_selective else None
        parts = []
        for chunk in chunks:
            is_needed = values_of(chunk.events, self._event_time) <= last
            if keys is not None:
                is_needed &= find(keys, values_of(chunk.events, KEY_HASH)) >= 0
            if is_needed.all():
                parts.append(chunk.events)
            elif is_needed.any():
                parts.append(compact(take_columns(chunk.events, np.flatnonzero(is_needed))))
        return parts

    def state(self) -> dict[str, NDArray[Any]]:
        """Return the events as arrays, which are never changed."""
        return store_columns(concat_events([chunk.events for chunk in self._chunks])) if self._chunks else {}

    def restore(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Restore what `state` returned."""
        self._chunks = []
        if events := restore_columns(arrays):
            rows = np.arange(len(events[self._event_time]))
            for at in range(0, len(rows), CHUNK_EVENTS):
                self._chunks.append(self._new_chunk(take_columns(events, rows[at : at + CHUNK_EVENTS])))

    def _new_chunk(self, events: Columns) -> _Chunk:
        times = values_of(events, self._event_time)
        events = compact(events)
        size_bytes = sum(array.nbytes for array in store_columns(events).values())
        return _Chunk(events, len(times), int(times.min()), int(times.max()), size_bytes)
