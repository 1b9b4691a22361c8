"""Stores and reads a copier's position: how far it has copied an external topic into a topic of fluvial.

The position is a record in a topic of its own, written in the same transaction as the events before it. Offsets of a consumer
group would not do: Kafka deletes them after a week without members, and the copy would begin again.
"""

import asyncio
import json
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial

from fluvial.base.formats.versions import COPIER_POSITION
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.control import ControlTopic
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import CheckpointError
from fluvial.producers.external.history import CopyHistory
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.copy_names import position_topic


@dataclass(frozen=True, slots=True)
class CopyPosition:
    """All that a copier needs to continue a copy.

    Attributes:
        source: the name of the external topic.
        source_id: Kafka's id of that topic, which tells it from a later topic of the same name.
        topic_id: Kafka's id of the topic that the copier writes.
        offsets: the next offset to copy in each partition of the source.
        history: the declarations with which the events were converted.
        skipped: how many offsets the copy lacks because an operator has accepted gaps in the source.
        encodings: the decisions that earlier records have settled, such as the unit of a column's times.
        vanished_fields: the declared paths that the newest records lack. They only serve warnings.
    """

    source: str
    source_id: str
    topic_id: str
    offsets: Mapping[int, int]
    history: CopyHistory = field(default_factory=CopyHistory)
    skipped: int = 0
    encodings: Mapping[str, str] = field(default_factory=dict)
    vanished_fields: tuple[str, ...] = ()

    def as_record(self) -> ProducerRecord:
        """Return the record that stores it."""
        return ProducerRecord(b"position", _pack(self), partition=0)


async def read_position(kafka: KafkaSettings, topic: str) -> CopyPosition | None:
    """Return the last committed position of an event topic; None if nothing was copied yet.

    Raises:
        TransportError: Kafka does not answer.
        CheckpointError: it cannot be parsed.
    """
    name = position_topic(topic)
    return await ControlTopic(kafka, name, _pack, partial(_parse, topic=name)).read_last()


def read_positions(kafka: KafkaSettings, topics: Collection[str]) -> dict[str, CopyPosition]:
    """Return the positions of those event topics that have one. Blocking; it raises the errors of `read_position`."""
    existing = KafkaAdmin.connect(kafka).find_partition_counts(set(map(position_topic, topics))) if topics else {}
    found = {topic: asyncio.run(read_position(kafka, topic)) for topic in topics if position_topic(topic) in existing}
    return {topic: position for topic, position in found.items() if position is not None}


def _pack(position: CopyPosition) -> bytes:
    return json.dumps(COPIER_POSITION.add_version(asdict(position))).encode()


def _parse(value: bytes, topic: str) -> CopyPosition:
    try:
        stored = COPIER_POSITION.parse(value, topic)
        offsets = {int(partition): int(offset) for partition, offset in stored["offsets"].items()}
        history = CopyHistory.parse(stored["history"]) if "history" in stored else CopyHistory(is_assumed=True)
        return CopyPosition(
            stored["source"],
            stored["source_id"],
            stored["topic_id"],
            offsets,
            history,
            stored.get("skipped", 0),
            stored.get("encodings", {}),
            tuple(stored.get("vanished_fields", ())),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as e:
        raise CheckpointError(
            f"cannot read the last record of {topic}: {e}", hint="use the version of fluvial that has written it"
        ) from None
