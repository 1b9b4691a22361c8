"""Lets the steps of a command share what they have read of the checkpoint topic. `fluvial apply` reads it twenty times.

Each read still asks Kafka for the records since the last. An earlier read is only continued if Kafka cannot have removed a
tombstone in between. So no deletion is missed.
"""

import time
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass, field

from fluvial.base.transport.client_pool import TOPIC_POOL
from fluvial.stream_apps.checkpoints.index import ReadTopic, StoredRecord

# A larger topic is read anew each time.
MAX_BYTES = 16 << 20
# The longest time from the start of one read to the end of a read that continues it. Tombstones stay for a minute.
MAX_AGE_SECONDS = 30.0
# What Python needs for a record, besides its key and value.
_RECORD_BYTES = 250


@dataclass(slots=True)
class _CompactedLog:
    """The newest record of each key of a partition, in the order of their offsets.

    Most keys are those of deleted chunks. So a tombstone only stays while it is the last record, and shows where to continue.
    """

    last_read_began_at: float
    records: dict[bytes, StoredRecord] = field(default_factory=dict)
    size_bytes: int = 0

    @property
    def is_outdated(self) -> bool:
        return time.time() - self.last_read_began_at > MAX_AGE_SECONDS

    def add(self, record: StoredRecord) -> int:
        """Add a record, and return by how many bytes the log has grown."""
        added_bytes = _measure(record)
        if self.records and next(reversed(self.records.values())).value is None:
            added_bytes -= _measure(self.records.popitem()[1])
        if replaced := self.records.pop(record.key, None):
            added_bytes -= _measure(replaced)
        self.records[record.key] = record
        self.size_bytes += added_bytes
        return added_bytes


def _measure(record: StoredRecord) -> int:
    return _RECORD_BYTES + len(record.key) + len(record.value or b"")


def read_partitions(read: ReadTopic, topic: Hashable, partitions: Collection[int]) -> Iterator[StoredRecord]:
    """Yield all records of some partitions, perhaps without those that compaction would remove. Blocking.

    ``topic`` identifies the topic and its cluster in the cache. Without an open `TOPIC_POOL`, nothing is cached.
    """
    whole_spans = dict.fromkeys(partitions, (0, None))
    lease = TOPIC_POOL.lease((_CompactedLog, topic), dict)
    if lease.find_pool() is None:
        yield from read(whole_spans)
        return
    logs: dict[int, _CompactedLog] = lease.client
    began_at = time.time()
    for number in partitions:
        if number not in logs or logs[number].is_outdated:
            logs[number] = _CompactedLog(began_at)
    requested_logs = {number: logs[number] for number in partitions}
    # The last known records are read again. If they differ, the topic was truncated or created again.
    unconfirmed = {
        number: next(reversed(log.records.values())) for number, log in requested_logs.items() if log.records
    }
    continued_logs = [logs[number] for number in unconfirmed]
    news = read({**whole_spans, **{number: (record.offset, None) for number, record in unconfirmed.items()}})
    size_bytes = sum(log.size_bytes for log in logs.values())
    for record in news:
        if unconfirmed.get(record.partition, record) != record:
            break
        unconfirmed.pop(record.partition, None)
        size_bytes += requested_logs[record.partition].add(record)
        if size_bytes > MAX_BYTES:
            break
    if unconfirmed or any(log.is_outdated for log in continued_logs):
        yield from read(whole_spans)
        return
    for log in requested_logs.values():
        log.last_read_began_at = began_at
    records = [record for log in requested_logs.values() for record in log.records.values()]
    if size_bytes <= MAX_BYTES:
        lease.release()
    yield from records
    yield from news
