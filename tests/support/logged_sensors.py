"""Read the events of single sensors from Kafka with a plain reader."""

from typing import Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.operations.audit.plain_reading import read_messages
from fluvial.settings import Settings
from support.kafka_oracle import decode_message, reader_schema, registry
from support.transport import ends

READINGS = "iot.readings"


class LoggedSensors:
    """Reads readings that were published after this object was created."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._start_offsets = ends(settings.kafka, READINGS, settings.kafka.partitions)

    def events(self, sensor: str) -> list[dict[str, Any]]:
        """Return the events of a sensor in log order."""
        schemas = registry(self._settings.registry.url)
        reader = reader_schema("fluvial.iot.SensorReading", SCHEMA_DIR)
        connection = {"bootstrap.servers": self._settings.kafka.brokers}
        found = [
            decode_message(m, schemas, reader).event
            for partition, offset in enumerate(self._start_offsets)
            for m in read_messages(connection, READINGS, partition, begin=offset)
            if m.key() == sensor.encode()
        ]
        return [dict(e) for e in found if e is not None]
