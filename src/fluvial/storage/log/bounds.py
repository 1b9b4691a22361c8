"""The offsets that the log of a topic has."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from fluvial.settings import Settings
from fluvial.transport.admin import KafkaAdmin
from fluvial.transport.groups import GroupProgress


@dataclass(frozen=True, slots=True)
class Log:
    """A topic: its id, and the first and the end offset of each partition."""

    topic_id: str = ""
    first_offsets: tuple[int, ...] = ()
    end_offsets: tuple[int, ...] = ()


def read_logs(settings: Settings, topics: Iterable[str]) -> dict[str, Log]:
    """Return those of the topics that exist. Blocking.

    Raises:
        TransportError: Kafka does not answer.
    """
    positions: dict[str, list[Any]] = {}
    for position in GroupProgress(settings.kafka).positions(settings.worker.group, topics):
        positions.setdefault(position.topic, []).append(position)
    ids = KafkaAdmin.connect(settings.kafka).topic_ids(positions)
    return {
        topic: Log(ids.get(topic, ""), tuple(p.begin for p in partitions), tuple(p.end for p in partitions))
        for topic, partitions in positions.items()
    }
