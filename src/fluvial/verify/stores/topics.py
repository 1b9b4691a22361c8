"""Ask Kafka for the marks of topics, and whether a log still is the one that a mark describes. Everything here blocks."""

from collections.abc import Collection

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, OffsetSpec

from fluvial.transport.admin import topic_shapes
from fluvial.transport.offsets import list_offsets, offsets_at
from fluvial.verify.stores.marks import TopicMark

TIMEOUT_SECONDS = 10.0


def mark_topics(admin: AdminClient, topics: Collection[str]) -> dict[str, TopicMark]:
    """Return the marks of those topics that exist.

    Raises:
        KafkaException, TransportError: Kafka does not answer, or denies access.
    """
    shapes = topic_shapes(admin, topics, TIMEOUT_SECONDS)
    places = {topic: [(topic, p) for p in range(shape.partitions)] for topic, shape in shapes.items()}
    every_place = [place for own in places.values() for place in own]
    ends = offsets_at(admin, every_place, OffsetSpec.latest(), TIMEOUT_SECONDS)
    try:
        # After the ends, so that it includes all records before them.
        newest = list_offsets(admin, dict.fromkeys(every_place, OffsetSpec.max_timestamp()), TIMEOUT_SECONDS)
    except KafkaException:  # brokers before Kafka 3.0 cannot tell
        newest = {}
    return {
        topic: TopicMark(
            shapes[topic].id,
            tuple(ends[place] for place in own),
            tuple(newest[place].timestamp if place in newest else -1 for place in own),
        )
        for topic, own in places.items()
    }


def first_offsets(admin: AdminClient, topic: str, partitions: int) -> list[int]:
    """Return the first offset that each partition still has."""
    offsets = offsets_at(admin, [(topic, p) for p in range(partitions)], OffsetSpec.earliest(), TIMEOUT_SECONDS)
    return [offsets[topic, p] for p in range(partitions)]


def truncated_partitions(admin: AdminClient, topic: str, mark: TopicMark) -> list[int]:
    """Return the partitions that no longer have the records before the mark's ends, even if newer ones have their offsets."""
    ends = offsets_at(admin, [(topic, p) for p in range(len(mark.ends))], OffsetSpec.latest(), TIMEOUT_SECONDS)
    later = {(topic, p): OffsetSpec.for_timestamp(ms + 1) for p, ms in enumerate(mark.newest_ms) if ms >= 0}
    first_later = {p: answer.offset for (_, p), answer in list_offsets(admin, later, TIMEOUT_SECONDS).items()}
    return [p for p, end in enumerate(mark.ends) if ends[topic, p] < end or 0 <= first_later.get(p, -1) < end]
