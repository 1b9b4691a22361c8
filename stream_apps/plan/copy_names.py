"""The names of the topics and the consumer group that a copier uses.

The argument ``topic`` is always the full name of the table's topic that the copier fills.
"""

from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX, SOURCE_SUFFIX

POSITION_SUFFIX = SOURCE_SUFFIX + ".position"


def position_topic(topic: str) -> str:
    """Return the topic that says how far the source is copied."""
    return topic + POSITION_SUFFIX


def letter_topic(topic: str) -> str:
    """Return the dead-letter topic for the records of the source that the copier cannot convert."""
    return topic + SOURCE_SUFFIX + DEAD_LETTER_SUFFIX


def copier_id(kafka: KafkaSettings, topic: str) -> str:
    """Return the consumer group and the transactional id of the copiers."""
    return kafka.id(f"{topic}.copier")
