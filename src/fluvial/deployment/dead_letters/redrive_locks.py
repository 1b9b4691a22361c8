"""The locks that forbid redrives into a table while it is rebuilt.

A rebuild reads the table's records again, and may now accept some that have dead letters. A redrive at the same time would add
these records twice. The locks are stored in the topic of resolutions, because every redrive may read it. Functions block, and
raise `TransportError`.
"""

import json
from dataclasses import asdict, dataclass

from fluvial.base.formats.versions import DEAD_LETTER_RESOLUTION
from fluvial.base.transport.control import ControlTopic
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.settings import KafkaSettings

_KEY_PREFIX = "rereading|"


@dataclass(frozen=True, slots=True)
class RedriveLock:
    """Blocks the redrives into a table's topic, while a worker group rebuilds that table from its records.

    Attributes:
        generation: the generation that the table has after the rebuild.
        letter_offsets: the end of each partition of the dead-letter topic when the rebuild began. If the table accepts the record
            of an earlier letter, that letter is closed when the seeds (the rebuild's first checkpoints) are made. Later letters
            are checked when the lock is released.
        horizon_ms: the seeds lack the events before this time, because they have expired.
    """

    group: str
    topic: str
    generation: int
    letter_offsets: tuple[int, ...] = ()
    horizon_ms: int = 0


def read_redrive_locks(kafka: KafkaSettings) -> list[RedriveLock]:
    """Return the locks that are not released."""
    topic = _open_topic(kafka)
    values = dict(topic.read_all())
    documents = (DEAD_LETTER_RESOLUTION.parse(values[key], topic.name) for key in values if key.startswith(_KEY_PREFIX))
    return [RedriveLock(**document) for document in documents if document]


def store_redrive_lock(kafka: KafkaSettings, lock: RedriveLock) -> None:
    """Add or replace a lock."""
    _open_topic(kafka).write({_format_key(lock): json.dumps(asdict(lock)).encode()})


def release_redrive_lock(kafka: KafkaSettings, lock: RedriveLock) -> None:
    """Allow redrives again."""
    _open_topic(kafka).write({_format_key(lock): b"{}"})


def _format_key(lock: RedriveLock) -> str:
    return f"{_KEY_PREFIX}{lock.group}|{lock.topic}"


def _open_topic(kafka: KafkaSettings) -> ControlTopic[bytes]:
    return ControlTopic(kafka, kafka.topic(HANDLED_DEAD_LETTERS_TOPIC), bytes, bytes, has_transactions=True)
