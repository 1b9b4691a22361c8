"""Read events from Kafka with its stock client and a plain Avro reader."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from fluvial.settings import Settings
from support.kafka_oracle import registry
from support.plain_reading import read_messages, unframed
from support.transport import ends

READINGS = "iot.readings"


class LoggedEvent(NamedTuple):
    partition: int
    key: bytes | None
    fields: dict[str, Any]


def read_events(settings: Settings, topic: str, start_offsets: Sequence[int]) -> list[LoggedEvent]:
    """Return the events from an offset of each partition on, partition after partition."""
    schemas = registry(settings.registry.url)
    return [
        LoggedEvent(partition, message.key(), unframed(value, schemas, None))
        for partition, offset in enumerate(start_offsets)
        for message in read_messages({"bootstrap.servers": settings.kafka.brokers}, topic, partition, begin=offset)
        if (value := message.value()) is not None
    ]


class LoggedSensors:
    """Reads readings that were published after this object was created."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._start_offsets = ends(settings.kafka, READINGS, settings.kafka.partitions)

    def events(self, sensor: str) -> list[dict[str, Any]]:
        """Return the events of a sensor in log order."""
        events = read_events(self._settings, READINGS, self._start_offsets)
        return [event.fields for event in events if event.key == sensor.encode()]
