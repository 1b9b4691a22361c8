"""The names of what belongs to the copy of an external topic. Each follows from the full name of the event topic."""

from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, SOURCE_SUFFIX

POSITION_SUFFIX = SOURCE_SUFFIX + ".position"


def position_topic(topic: str) -> str:
    """Return the topic that says how far the source is copied."""
    return topic + POSITION_SUFFIX


def letter_topic(topic: str) -> str:
    """Return the topic with the records of the source that do not fit."""
    return topic + SOURCE_SUFFIX + DEAD_LETTER_SUFFIX


def copier_id(kafka: KafkaSettings, topic: str) -> str:
    """Return the consumer group and the transactional id of the copiers."""
    return kafka.id(f"{topic}.copier")
