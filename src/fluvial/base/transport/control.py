"""Reads and writes control topics, whose facts are values with text keys.

They hold the record of the deployment, the list of erased records, the resolutions of dead letters, the cursors of feeds, and the
positions of copiers. Each has a topic of its own, because permissions and retention differ.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.fencing import write_fenced
from fluvial.base.transport.messages import write_records
from fluvial.base.transport.polling import growing_pauses
from fluvial.base.transport.ranges import read_range
from fluvial.base.transport.reading import open_log_reader, read_batches
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

# `read_last` first searches this many offsets at the end of the topic; aborted transactions may require more.
TAIL_OFFSETS = 16
# Kafka aborts the transaction of a killed command after ``kafka.request_timeout_seconds``, and checks that every ten seconds.
# A write waits this much longer than that timeout for open transactions to end.
ABORT_SECONDS = 30.0
POLL_SECONDS = 0.5


@dataclass(frozen=True)
class ControlTopic[T]:
    """A control topic and the format of its values. Methods raise `TransportError`, and all but `read_last` block.

    A missing topic counts as empty, unless it ``is_required``: deployments of earlier releases lack some control topics.
    Readers get no records behind an open transaction. So if the topic ``has_transactions``, writes wait for their end.
    """

    kafka: KafkaSettings
    name: str
    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]
    is_required: bool = False
    has_transactions: bool = False

    def read_all(self) -> Iterator[tuple[str, T]]:
        """Yield all values with their keys, including superseded ones; those of one key in the order of writing."""
        return ((key, self.decode(value)) for key, value in self._read_records() if value)

    def read_newest(self, key: str) -> T | None:
        """Return the newest value of a key; None if there is none, or a tombstone has deleted it."""
        value = self.read_encoded().get(key)
        return self.decode(value) if value else None

    def read_encoded(self) -> dict[str, bytes]:
        """Return the newest value of each key at one moment, as it is stored."""
        return {key: value for key, value in dict(self._read_records()).items() if value}

    async def read_last(self) -> T | None:
        """Return the last value of an existing topic with one key. It searches backwards, so the topic may be long."""
        async with open_log_reader(self.kafka, {self.name}) as reader:
            first, end = (await reader.bounds([(self.name, 0)]))[self.name, 0]
            length = TAIL_OFFSETS
            while end > first:
                begin = max(first, end - length)
                values: list[bytes | None] = []
                async for batch in read_batches(reader, self.name, {0: (begin, end)}):
                    values += batch.columns().value[-1:].tolist()
                if values and values[-1] is not None:
                    return self.decode(values[-1])
                end = begin
                length *= TAIL_OFFSETS
        return None

    def write(self, values: Mapping[str, T]) -> None:
        """Store values by key, and return when readers get them."""
        write_records(self.kafka, self.name, {key: self.encode(value) for key, value in values.items()})
        if self.has_transactions:
            self._wait_for_transactions()

    def write_fenced(self, values: Mapping[str, T]) -> None:
        """Store values by key in a transaction, and return when readers get them.

        Only a command that holds the lease of the deployment may call it. Raises `LeaseLostError` if another command has taken
        over.
        """
        write_fenced(self.name, {key: self.encode(value) for key, value in values.items()})
        self._wait_for_transactions()

    def _wait_for_transactions(self) -> None:
        admin = KafkaAdmin.connect(self.kafka)
        place = self.name, 0
        end = admin.end_offsets([place])[place]
        deadline = self.kafka.clients.clock() + self.kafka.request_timeout_seconds + ABORT_SECONDS
        pauses = growing_pauses(POLL_SECONDS)
        while admin.last_stable_offset(place) < end:
            if self.kafka.clients.clock() > deadline:
                raise TransportError(
                    f"an open transaction hides the newest records of {self.name}",
                    hint="if it does not end, look for it with `kafka-transactions find-hanging`",
                )
            self.kafka.clients.sleep(next(pauses))

    def _read_records(self) -> Iterator[tuple[str, bytes | None]]:
        admin = KafkaAdmin.connect(self.kafka)
        partitions = admin.find_partition_counts([self.name]).get(self.name, 0)
        if self.is_required and not partitions:
            admin.topic_shapes([self.name])  # fails if the user may not see it
            partitions = 1  # the reader waits for a topic that has just been created
        for _, record in read_range(self.kafka, self.name, dict.fromkeys(range(partitions), (0, None))):
            yield (record.key or b"").decode(errors="replace"), record.value
