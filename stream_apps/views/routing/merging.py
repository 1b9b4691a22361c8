"""Merges the partitions of a topic by broker time, and keeps the order within each. Nothing here performs I/O.

A record may leave once no partition can still have an earlier one. For an idle partition, only its end offset shows that:
whatever is appended after the ends were read is later than all that was fetched before. So no clock is needed.

An open transaction hides the rest of its partition. Only records that are earlier than its first one may leave meanwhile:
the tasks cut their epochs by time, so an earlier record must never follow a later one.

A copier writes each truncation into all partitions. These copies leave together, after all that precedes any of them.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np

from fluvial.base.formats.columnar.records import I64, RecordColumns, Spans
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.truncations import find_truncations

# About this many records leave the merge at once.
ROUND_RECORDS = 100_000
BUFFER_BYTES = 8 << 20
# In ``batch_tasks``, marks an ordinary record, as opposed to a stand-in for a whole record batch.
SINGLE_RECORD = -1


@dataclass(frozen=True, slots=True)
class Merged:
    """Records of several partitions in their common order, and the offsets before which all records have now left.

    Attributes:
        batch_tasks: for each record, the task of the whole record batch for which it stands in (`whole_batches`), or
            `SINGLE_RECORD`.
    """

    records: RecordColumns
    partitions: I64
    batch_tasks: I64
    next_offsets: I64


@dataclass(slots=True)
class _Piece:
    """The rows ``begin`` to ``end`` of a batch. ``times`` ascend. Both ``times`` and ``batch_tasks`` cover the whole batch."""

    records: RecordColumns
    batch_tasks: I64
    times: I64
    begin: int
    end: int
    is_truncation: bool = False
    #: Whether the ends were read after it was fetched.
    is_confirmed: bool = False

    @property
    def size_bytes(self) -> float:
        return self.records.value.buffer.nbytes * (self.end - self.begin) / len(self.records)

    @property
    def first_ms(self) -> int:
        return int(self.times[self.begin])

    @property
    def offset_count(self) -> int:
        return int(self.records.offset[self.end - 1] + 1 - self.records.offset[self.begin])


@dataclass(slots=True)
class _Queue:
    fetched_offset: int
    end_offset: int = 0
    pieces: deque[_Piece] = field(default_factory=deque)
    #: The time of the record at ``fetched_offset``, while that is known to begin an open transaction.
    transaction_ms: float | None = None

    @property
    def complete_through_ms(self) -> float:
        """The time before which it has fetched all records, unless it is at its end."""
        fetched_ms = self.pieces[-1].times[-1] if self.pieces else -math.inf
        return fetched_ms if self.transaction_ms is None else max(fetched_ms, self.transaction_ms - 1)

    @property
    def next_offset(self) -> int:
        return int(self.pieces[0].records.offset[self.pieces[0].begin]) if self.pieces else self.fetched_offset

    @property
    def is_at_truncation(self) -> bool:
        return bool(self.pieces) and self.pieces[0].is_truncation

    @property
    def allows_truncation(self) -> bool:
        """Whether it is at its copy of a truncation, or has none, like a partition that was added later."""
        is_drained = not any(piece.is_confirmed or piece.is_truncation for piece in self.pieces)
        return self.is_at_truncation or (is_drained and self.fetched_offset >= self.end_offset)

    def list_before_truncation(self) -> list[_Piece]:
        count = next((number for number, piece in enumerate(self.pieces) if piece.is_truncation), len(self.pieces))
        return list(self.pieces)[:count]


class RecordMerge:
    """Holds the fetched records of a topic until their turn has come."""

    def __init__(self, topic: str, first_offsets: Sequence[int]) -> None:
        self._topic = topic
        self._queues = list(map(_Queue, first_offsets))
        self._is_truncation_due = False

    def __bool__(self) -> bool:
        return any(queue.pieces for queue in self._queues)

    @property
    def fetched_offsets(self) -> list[int]:
        """Where the next batch of each partition begins."""
        return [queue.fetched_offset for queue in self._queues]

    @property
    def next_offsets(self) -> I64:
        """The offsets before which all records have left."""
        return np.array([queue.next_offset for queue in self._queues], np.int64)

    @property
    def open_transactions(self) -> dict[int, int]:
        """The first offsets of the open transactions that it knows, by partition."""
        queues = enumerate(self._queues)
        return {partition: queue.fetched_offset for partition, queue in queues if queue.transaction_ms is not None}

    @property
    def awaits_transaction(self) -> bool:
        """Whether no further record can leave before an open transaction ends."""
        limits = [queue.complete_through_ms for queue in self._queues if queue.transaction_ms is not None]
        if not limits or self._is_truncation_due:
            return False
        for queue in self._queues:
            if not queue.pieces and queue.transaction_ms is None and queue.fetched_offset < queue.end_offset:
                return False
            if queue.pieces and not queue.is_at_truncation and queue.pieces[0].first_ms <= min(limits):
                return False
        return True

    def note_transaction(self, partition: int, first_ms: float) -> None:
        """Note that the next record of a partition is the first of an open transaction, and has this time."""
        self._queues[partition].transaction_ms = first_ms

    def count_backlog(self) -> int:
        """Return the number of unfetched offsets, plus the held records that were fetched before the end offsets were last read.

        What waits for a transaction is no backlog: tasks would put off their work for records that do not come.
        """
        if self.awaits_transaction:
            return 0
        pieces = (piece for queue in self._queues for piece in queue.pieces)
        return self.count_unfetched() + sum(piece.offset_count for piece in pieces if piece.is_confirmed)

    def count_unfetched(self) -> int:
        """Return how many offsets before the known end offsets have not been fetched yet."""
        return sum(max(queue.end_offset - queue.fetched_offset, 0) for queue in self._queues)

    def list_needed_partitions(self) -> list[int]:
        """Return the partitions to fetch before the next `take`.

        That keeps at most `BUFFER_BYTES`, and one batch for each partition.
        """
        share = BUFFER_BYTES / max(len(self._queues), 1)
        return [
            partition
            for partition, queue in enumerate(self._queues)
            if queue.fetched_offset < queue.end_offset and sum(piece.size_bytes for piece in queue.pieces) < share
        ]

    def set_ends(self, end_offsets: Sequence[int]) -> None:
        """Note the end offsets, which must have been read after all batches so far. They may include new partitions."""
        self._add_partitions(len(end_offsets))
        for queue, end_offset in zip(self._queues, end_offsets, strict=False):
            queue.end_offset = end_offset
            for piece in queue.pieces:
                piece.is_confirmed = True

    def add(self, records: RecordColumns, batch_tasks: I64 | None = None) -> None:
        """Take the next batch of a partition. If it has stand-ins for whole record batches, ``batch_tasks`` has their tasks."""
        self._add_partitions(records.partition + 1)
        queue = self._queues[records.partition]
        begin = int(records.offset.searchsorted(queue.fetched_offset))
        if records.next_offset > queue.fetched_offset:
            queue.fetched_offset = records.next_offset
            queue.transaction_ms = None
        # No record can have arrived after its successor. A timestamp that says so would hold back its partition, so it is
        # lowered.
        times = np.minimum.accumulate(records.timestamp[::-1])[::-1]
        if batch_tasks is None:
            batch_tasks = np.broadcast_to(SINGLE_RECORD, len(records))
        cut_piece = partial(_Piece, records, batch_tasks, times)
        pieces = []
        for row in (begin + np.flatnonzero(find_truncations(records.key[begin:]))).tolist():
            pieces += [cut_piece(begin, row), cut_piece(row, row + 1, is_truncation=True)]
            begin = row + 1
        pieces.append(cut_piece(begin, len(records)))
        for earlier in queue.pieces if len(times) else ():
            earlier.times = np.minimum(earlier.times, times[0])
        queue.pieces.extend(piece for piece in pieces if piece.begin < piece.end)

    def _add_partitions(self, count: int) -> None:
        self._queues += [_Queue(0) for _ in range(len(self._queues), count)]

    def take(self) -> Merged:
        """Remove and return the records whose turn has come."""
        if self._is_truncation_due:
            self._is_truncation_due = False
            return self._merge([queue.pieces.popleft() for queue in self._queues if queue.is_at_truncation])
        ready = [piece for queue in self._queues for piece in queue.list_before_truncation()]
        limit_ms = self._find_limit(ready)
        leaving = []
        for piece in ready:
            end = piece.begin + int(np.count_nonzero(piece.times[piece.begin : piece.end] <= limit_ms))
            if end > piece.begin:
                leaving.append(replace(piece, end=end))
                piece.begin = end
            if end == piece.end:
                self._queues[piece.records.partition].pieces.popleft()
        has_truncation = any(queue.is_at_truncation and queue.pieces[0].is_confirmed for queue in self._queues)
        self._is_truncation_due = has_truncation and all(queue.allows_truncation for queue in self._queues)
        return self._merge(leaving)

    def _find_limit(self, ready: Sequence[_Piece]) -> float:
        """Return the time through which no further record can turn up."""
        pieces = (piece for queue in self._queues for piece in queue.pieces)
        limits = [max((piece.times[piece.end - 1] for piece in pieces if piece.is_confirmed), default=-math.inf)]
        limits += [
            queue.complete_through_ms
            for queue in self._queues
            if queue.fetched_offset < queue.end_offset and not any(piece.is_truncation for piece in queue.pieces)
        ]
        if sum(piece.end - piece.begin for piece in ready) > ROUND_RECORDS:
            times = np.concatenate([piece.times[piece.begin : piece.end] for piece in ready])
            limits.append(np.partition(times, ROUND_RECORDS)[ROUND_RECORDS])
        return min(limits)

    def _merge(self, pieces: Sequence[_Piece]) -> Merged:
        if not pieces:
            no_rows = np.zeros(0, np.int64)
            return Merged(columns_of(self._topic, 0, (), 0), no_rows, no_rows, self.next_offsets)
        order = np.argsort(np.concatenate([piece.times[piece.begin : piece.end] for piece in pieces]), kind="stable")
        counts = [piece.end - piece.begin for piece in pieces]
        buffers = [piece.records.value.buffer for piece in pieces]
        buffer = np.concatenate(buffers)
        shifts = np.repeat(np.cumsum([0, *map(len, buffers[:-1])]), counts)[order]
        columns = (np.concatenate(parts)[order] for parts in zip(*map(_list_columns, pieces), strict=True))
        offsets, timestamps, key_starts, key_lengths, value_starts, value_lengths, header_starts, batch_tasks = columns
        keys = Spans(buffer, key_starts + shifts, key_lengths)
        values = Spans(buffer, value_starts + shifts, value_lengths)
        header_starts = np.where(header_starts < 0, -1, header_starts + shifts)
        records = RecordColumns(self._topic, 0, offsets, timestamps, keys, values, header_starts, 0)
        partitions = np.repeat([piece.records.partition for piece in pieces], counts)[order]
        return Merged(records, partitions, batch_tasks, self.next_offsets)


def _list_columns(piece: _Piece) -> list[I64]:
    records = piece.records
    spans = (records.key.start, records.key.length, records.value.start, records.value.length)
    columns = (records.offset, records.timestamp, *spans, records.header_start, piece.batch_tasks)
    return [column[piece.begin : piece.end] for column in columns]
