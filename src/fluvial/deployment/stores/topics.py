"""Reads the end offsets of topics, and later tells whether a topic has lost records before them. All functions block.

Sinks store these ends in Cassandra. If Kafka is restored from a backup, a partition is shorter than its stored end, or has grown
again with other records. The second case shows in their timestamps, which are later than any that was noted.
"""

from collections.abc import Collection

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.stores.sink_progress import TopicEnds
from fluvial.errors import TransportError


def read_topic_ends(admin: KafkaAdmin, topics: Collection[str]) -> dict[str, TopicEnds]:
    """Return the ends of some topics. A topic that does not exist is left out.

    Raises:
        TransportError: Kafka does not answer, or denies access.
    """
    shapes = admin.topic_shapes(topics)
    places = {topic: [(topic, p) for p in range(shape.partitions)] for topic, shape in shapes.items()}
    every_place = [place for own in places.values() for place in own]
    ends = admin.end_offsets(every_place)
    try:
        # After the ends, so that it includes all records before them.
        newest = admin.newest_timestamps(every_place)
    except TransportError:  # brokers before Kafka 3.0 cannot tell
        newest = {}
    return {
        topic: TopicEnds(
            shapes[topic].id,
            tuple(ends[place] for place in own),
            tuple(newest.get(place, -1) for place in own),
        )
        for topic, own in places.items()
    }


def first_offsets(admin: KafkaAdmin, topic: str, partitions: int) -> list[int]:
    """Return the first offset that each partition still has."""
    offsets = admin.first_offsets([(topic, p) for p in range(partitions)])
    return [offsets[topic, p] for p in range(partitions)]


def truncated_partitions(admin: KafkaAdmin, topic: str, noted: TopicEnds) -> list[int]:
    """Return the partitions that no longer have the records before the noted ends, even if newer ones have their offsets."""
    ends = admin.end_offsets([(topic, p) for p in range(len(noted.ends))])
    later = {(topic, p): ms + 1 for p, ms in enumerate(noted.newest_ms) if ms >= 0}
    first_later = {p: offset for (_, p), (offset, _) in admin.first_since(later).items()}
    return [p for p, end in enumerate(noted.ends) if ends[topic, p] < end or first_later.get(p, end) < end]
