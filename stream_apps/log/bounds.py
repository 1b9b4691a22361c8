"""Asks Kafka which offsets each partition of a topic still has, so that callers can tell whether records can be read again."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest

from fluvial.base.transport.admin import KafkaAdmin, partitions_of
from fluvial.settings import Settings


@dataclass(frozen=True, slots=True)
class Log:
    """The extent of a topic in Kafka: its id, and the first and the end offset of each partition."""

    topic_id: str = ""
    first_offsets: tuple[int, ...] = ()
    end_offsets: tuple[int, ...] = ()

    def has_deleted(self, next_offsets: Sequence[int]) -> bool:
        """Return whether Kafka has deleted records that a reader needs, which continues at these offsets, by partition.

        For partitions beyond the end of ``next_offsets``, the reader is taken to be at offset 0.
        """
        return any(offset < first for offset, first in zip_longest(next_offsets, self.first_offsets, fillvalue=0))


def read_logs(settings: Settings, topics: Iterable[str]) -> dict[str, Log]:
    """Return the logs of the topics that exist. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    admin = KafkaAdmin.connect(settings.kafka)
    counts = {topic: count for topic, count in sorted(admin.find_partition_counts(set(topics)).items()) if count}
    firsts = admin.first_offsets(partitions_of(counts))
    ends = admin.end_offsets(partitions_of(counts))
    ids = admin.topic_ids(counts)
    return {
        topic: Log(
            ids.get(topic, ""),
            tuple(firsts[topic, partition] for partition in range(count)),
            tuple(ends[topic, partition] for partition in range(count)),
        )
        for topic, count in counts.items()
    }
