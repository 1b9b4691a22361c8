"""Record batches from aiokafka's fetcher: for batch topics, one `FetchedBatch` per fetched partition, no object per record.

A "batch topic" is one that the app has chosen to read in this way. `FinishedPrefix` tracks which offsets of a partition may be
committed.

Only the consumer whose fetcher is passed to `enable_batches` is changed; every other aiokafka consumer of the process
keeps the stock classes.
"""

import sys
from collections import deque
from collections.abc import Awaitable, Callable, Container, Hashable, Iterator
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
from aiokafka.consumer import fetcher as stock
from aiokafka.record.memory_records import MemoryRecords
from aiokafka.structs import ConsumerRecord, TopicPartition

from fluvial.base.formats.columnar.records import I64, Mask, RecordColumns, Spans
from fluvial.base.formats.record_batches import BatchHeaders, parse, readable, walk

# The most that one system call reads from a broker's connection.
RECEIVE_BYTES = 2 << 20


@dataclass(frozen=True, slots=True)
class EncodedBatches:
    """The record batches with the committed records of a fetch, as the broker has sent them.

    The first batch may begin before the fetched offset. Each attribute has one element for each batch.
    """

    contents: Spans
    first_offsets: I64
    counts: I64


class FetchedBatch:
    """The record batches of one fetched partition, from ``first_offset`` up to (not including) ``next_offset``.

    An agent gets one of these per fetch. It may have no records (control batches, aborted transactions); process it like any
    other, so that its offsets are committed, too. It is acknowledged when the agent's ``async for`` requests the next one, but
    not if the agent raises an exception, returns or is cancelled.

    To acknowledge a batch later, call `hold` in the loop's body (or iterate over ``stream.noack()``), and `ack` when its results
    are durable. Batches may be finished in any order; only the contiguous finished prefix of a partition is committed.
    """

    __slots__ = (
        "_acknowledge",
        "_columns",
        "_log_append_time",
        "first_offset",
        "held",
        "log_end",
        "next_offset",
        "partition",
        "select_encoded",
        "size_bytes",
        "topic",
    )

    def __init__(
        self,
        topic: str,
        partition: int,
        first_offset: int,
        next_offset: int,
        size_bytes: int,
        columns: Callable[[], RecordColumns],
        log_append_time: Callable[[I64], Mask] | None = None,
        log_end: int = 0,
    ) -> None:
        """``log_end`` is the offset after the partition's last readable record at the time of the fetch.

        ``columns`` and ``log_append_time`` are the functions behind the methods of these names.
        """
        self.log_end = log_end
        self.topic = topic
        self.partition = partition
        self.first_offset = first_offset
        self.next_offset = next_offset
        self.size_bytes = size_bytes
        self.held = False
        self._columns = columns
        self._log_append_time = log_append_time
        self._acknowledge: Callable[[], None] | None = None
        # Returns the record batches as the broker has sent them. It is None unless the batch comes straight from a broker.
        self.select_encoded: Callable[[], EncodedBatches] | None = None

    def columns(self) -> RecordColumns:
        """Verify, decompress and parse the records. Run it in a thread; it releases the GIL.

        Rows are the committed data records at or after ``first_offset``, in offset order. Every call parses them again.

        Raises:
            CorruptRecordBatchError: a checksum does not match or a batch cannot be parsed. It must stop the worker.
        """
        return self._columns()

    def keep_columns(self) -> RecordColumns:
        """Parse the records, and let `columns` return this result from now on. It takes far more memory than the batch."""
        records = self._columns()
        self._columns = lambda: records
        return records

    def log_append_time(self, offset: I64) -> Mask:
        """Return for the offsets of its records whether the timestamp is the broker's, not the producer's."""
        if self._log_append_time is None:
            return np.zeros(len(offset), np.bool_)
        return self._log_append_time(offset)

    def handle(self) -> "FetchedBatch":
        """Return the same batch with its own `hold` and `ack`, for one stream."""
        return FetchedBatch(
            self.topic,
            self.partition,
            self.first_offset,
            self.next_offset,
            self.size_bytes,
            self._columns,
            self._log_append_time,
            self.log_end,
        )

    def bind(self, acknowledge: Callable[[], None] | None) -> None:
        """Set the function that `ack` calls. The stream does this when it passes the batch to its agent."""
        self._acknowledge = acknowledge

    def hold(self) -> None:
        """Keep the batch unacknowledged until `ack` is called."""
        self.held = True

    def ack(self) -> None:
        """Acknowledge a held batch, on the app's event loop. This has no effect if a rebalance has revoked it."""
        if self._acknowledge is not None:
            acknowledge, self._acknowledge = self._acknowledge, None
            acknowledge()

    def __repr__(self) -> str:
        return f"<{self.topic}[{self.partition}] offsets {self.first_offset}..{self.next_offset - 1}>"


def batch_of(records: RecordColumns, first_offset: int) -> FetchedBatch:
    """Return parsed records as if Kafka had sent them for a fetch from an offset."""
    size = records.value.buffer.nbytes
    return FetchedBatch(records.topic, records.partition, first_offset, records.next_offset, size, lambda: records)


@dataclass(slots=True)
class _Delivery:
    end: int
    finished: bool = False


class FinishedPrefix:
    """Tracks the deliveries of one partition, which arrive in offset order and finish in any order.

    A delivery covers every offset from the previous one's end to its own (compaction gaps, control batches and aborted
    transactions in between included), so the committable position is the end of the last delivery before the first
    unfinished one. Kafka's convention: a position is the next offset to read; ``position`` is where the finished
    prefix ends, ``delivered`` where the deliveries do.
    """

    __slots__ = ("_commit_limit", "_partial_end", "_queue", "_unfinished", "delivered", "position")

    def __init__(self, position: int) -> None:
        """Start at the first offset to read."""
        self.position = position
        self.delivered = position
        self._queue: deque[_Delivery] = deque()
        self._unfinished: dict[Hashable, _Delivery] = {}
        self._commit_limit = sys.maxsize
        self._partial_end = position

    @property
    def committable(self) -> int:
        """The offset to commit."""
        return min(max(self.position, self._partial_end), self._commit_limit)

    def finish_part(self, first: int, end: int) -> None:
        """Let the offsets from ``first`` to ``end`` be committed although their deliveries are unfinished.

        The call is ignored unless the range begins at ``position`` and has been delivered.
        """
        if first == self.position and end <= self.delivered:
            self._partial_end = max(self._partial_end, end)

    def limit_commits(self, offset: int) -> None:
        """Never commit beyond an unfinished offset, so that the records from there on are read again after a rebalance."""
        self._commit_limit = min(self._commit_limit, offset)

    def deliver(self, token: Hashable, end: int) -> None:
        """Add a delivery that covers everything before ``end``; ``token`` identifies it until it is finished."""
        entry = _Delivery(end)
        self.delivered = end
        self._queue.append(entry)
        self._unfinished[token] = entry

    def finish(self, token: Hashable) -> bool:
        """Finish a delivery; return whether it was known and unfinished."""
        entry = self._unfinished.pop(token, None)
        if entry is None:
            return False
        entry.finished = True
        while self._queue and self._queue[0].finished:
            self.position = self._queue.popleft().end
        return True

    def abandon(self) -> None:
        """Remove unfinished deliveries: another consumer reads them again."""
        self._queue.clear()
        self._unfinished.clear()

    def rewind(self) -> None:
        """Remove unfinished deliveries, and expect the next one at the position."""
        self.abandon()
        self.delivered = self.position

    def __contains__(self, token: Hashable) -> bool:
        """Return whether a delivery is known and unfinished."""
        return token in self._unfinished

    def __len__(self) -> int:
        """Return the number of unfinished deliveries."""
        return len(self._unfinished)


class RawRecords(MemoryRecords):  # type: ignore[misc]
    """aiokafka's view of a record set, which also keeps the bytes."""

    def __init__(self, raw: bytes) -> None:
        super().__init__(raw)
        self.raw = raw


class BatchRecords:
    """Replaces aiokafka's ``PartitionRecords``: yields one record, whose value is the `FetchedBatch`.

    Its offset is the last one of the fetch, so that offset + 1 is the next one to read, after control batches and compaction
    gaps. ``next_fetch_offset`` moves there when the record is taken, as aiokafka's ``FetchResult`` expects.
    """

    def __init__(
        self,
        tp: TopicPartition,
        raw: bytes,
        aborted: list[tuple[int, int]],
        fetch_offset: int,
        isolation: int,
        log_end: int = 0,
    ) -> None:
        self._log_end = log_end
        self.next_fetch_offset = fetch_offset
        self._tp = tp
        self._raw: bytes | None = raw
        self._aborted = aborted if isolation == stock.READ_COMMITTED else []

    def __iter__(self) -> Iterator[ConsumerRecord]:
        return self

    def __next__(self) -> ConsumerRecord:
        if self._raw is None:
            raise StopIteration
        raw, self._raw = self._raw, None
        headers = walk(raw)
        first, after = self.next_fetch_offset, int(headers.next_offset[-1])
        if after <= first:
            raise StopIteration
        self.next_fetch_offset = after
        [chosen] = (readable(headers, self._aborted) & (headers.next_offset > first)).nonzero()
        tp = self._tp

        def columns() -> RecordColumns:
            return parse(tp.topic, tp.partition, first, raw, headers, chosen, after)

        def log_append_time(offset: I64) -> Mask:
            within = np.searchsorted(headers.base_offset, offset, side="right") - 1
            return np.asarray(headers.log_append_time[within], np.bool_)

        batch = FetchedBatch(tp.topic, tp.partition, first, after, len(raw), columns, log_append_time, self._log_end)
        batch.select_encoded = partial(_select_encoded_batches, raw, headers, chosen)
        timestamp = int(headers.max_timestamp[-1])
        return ConsumerRecord(tp.topic, tp.partition, after - 1, timestamp, 0, None, batch, None, -1, len(raw), ())


def _select_encoded_batches(raw: bytes, headers: BatchHeaders, chosen: I64) -> EncodedBatches:
    contents = Spans(np.frombuffer(raw, np.uint8), headers.start, headers.end - headers.start)
    return EncodedBatches(contents.take(chosen), headers.base_offset[chosen], headers.records[chosen])


def compile_kernels() -> None:
    """Compile the code for reading, or load it from numba's cache. It takes seconds, so no batch should wait for it."""
    parse("", 0, 0, b"", walk(b""), np.zeros(0, np.int64), 0)


def enable_batches(fetcher: stock.Fetcher, topics: Container[str]) -> None:
    """Make a fetcher return `FetchedBatch` values for ``topics``; other topics are not changed.

    The original method that handles fetch responses is bound again with two names replaced. So aiokafka still handles positions,
    high watermarks, errors and preferred replicas.
    """

    def partition_records(
        tp: TopicPartition,
        records: RawRecords,
        aborted: list[tuple[int, int]] | None,
        fetch_offset: int,
        key_deserializer: Any,
        value_deserializer: Any,
        check_crcs: bool,
        isolation: int,
    ) -> Any:
        if tp.topic in topics:
            state = fetcher._subscriptions.subscription.assignment.state_value(tp)
            log_end = state.lso if isolation == stock.READ_COMMITTED else state.highwater
            return BatchRecords(tp, records.raw, list(aborted or []), fetch_offset, isolation, log_end or 0)
        return stock.PartitionRecords(
            tp, records, aborted, fetch_offset, key_deserializer, value_deserializer, check_crcs, isolation
        )

    method = stock.Fetcher._proc_fetch_request
    names = {**method.__globals__, "MemoryRecords": RawRecords, "PartitionRecords": partition_records}
    rebound = FunctionType(method.__code__, names, method.__name__, method.__defaults__, method.__closure__)
    fetcher._proc_fetch_request = MethodType(rebound, fetcher)
    fetcher._client._get_conn = partial(_connect_for_large_responses, fetcher._client._get_conn)


async def _connect_for_large_responses(connect: Callable[..., Awaitable[Any]], node_id: int, **options: Any) -> Any:
    """Return aiokafka's connection to a broker, which reads in large pieces.

    By default, asyncio pauses and resumes the socket for every 256 KiB, and each time waits for the GIL. Memory stays
    limited without that, because a broker sends only what was requested.
    """
    connection = await connect(node_id, **options)
    if connection is not None and connection.connected():
        connection._reader._limit = sys.maxsize
        if not connection._writer.get_extra_info("sslcontext"):  # TLS has buffers of its own
            connection._writer.transport.max_size = RECEIVE_BYTES
    return connection
