"""The notes that keep redrives away from a table while a rebuild may take in the records of its dead letters.

They are in the topic of the resolutions, which every redrive may read. Functions block, and raise `TransportError`.
"""

import json
from dataclasses import asdict, dataclass

from fluvial.base.formats.versions import DEAD_LETTER_RESOLUTION
from fluvial.base.transport.control import ControlTopic
from fluvial.deployment.provision.topics import HANDLED_DEAD_LETTERS_TOPIC
from fluvial.settings import KafkaSettings

_KEY_PREFIX = "rereading|"


@dataclass(frozen=True, slots=True)
class Rereading:
    """A rebuild of the table in a topic, by a worker group.

    Attributes:
        generation: that of the table afterwards.
        letter_offsets: by partition of the dead-letter topic. The seeds settle the letters before these.
        horizon_ms: that of the seeds.
    """

    group: str
    topic: str
    generation: int
    letter_offsets: tuple[int, ...] = ()
    horizon_ms: int = 0


def read_rereadings(kafka: KafkaSettings) -> list[Rereading]:
    """Return those that have not ended."""
    topic = _open_topic(kafka)
    values = dict(topic.read_all())
    notes = (DEAD_LETTER_RESOLUTION.parse(values[key], topic.name) for key in values if key.startswith(_KEY_PREFIX))
    return [Rereading(**note) for note in notes if note]


def store_rereading(kafka: KafkaSettings, rereading: Rereading) -> None:
    """Add or replace a note."""
    _open_topic(kafka).write({_format_key(rereading): json.dumps(asdict(rereading)).encode()})


def end_rereading(kafka: KafkaSettings, rereading: Rereading) -> None:
    """Allow redrives again."""
    _open_topic(kafka).write({_format_key(rereading): b"{}"})


def _format_key(rereading: Rereading) -> str:
    return f"{_KEY_PREFIX}{rereading.group}|{rereading.topic}"


def _open_topic(kafka: KafkaSettings) -> ControlTopic[bytes]:
    return ControlTopic(kafka, kafka.topic(HANDLED_DEAD_LETTERS_TOPIC), bytes, bytes, has_transactions=True)
