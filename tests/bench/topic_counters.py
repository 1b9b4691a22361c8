"""Reads from result topics how many probes each view has."""

import io
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any

import fastavro
import load
from application_input import PROBE
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import KafkaSettings

# The magic byte and the id of the schema.
FRAME_BYTES = 5
RECORDS_PER_POLL = 10_000
PROBE_BYTES = PROBE.encode()
# Returns the row in a record value, as a mapping.
DecodeRow = Callable[[bytes], Any]


class TopicCounter:
    """Follows the greatest value of a column in the probe's rows. It decodes no other records, to leave the cores alone."""

    def __init__(self, consumer: Consumer, decode: DecodeRow, column: str) -> None:
        self._consumer = consumer
        self._decode = decode
        self._column = column
        self._count = 0

    def read_count(self) -> float:
        """Return the count after the records that have arrived."""
        while records := self._consumer.consume(RECORDS_PER_POLL, timeout=0):
            for record in records:
                if record.error():
                    raise KafkaException(record.error())
                value = record.value()
                if value and PROBE_BYTES in value:
                    self._count = max(self._count, self._decode(value)[self._column] or 0)
        return self._count


def prepare_avro_decoder(schema: Mapping[str, Any]) -> DecodeRow:
    """Return a function that reads a record value with this schema."""
    parsed = fastavro.parse_schema(dict(schema))
    return lambda value: fastavro.schemaless_reader(io.BytesIO(value[FRAME_BYTES:]), parsed, None)


@contextmanager
def follow_topic(kafka: KafkaSettings, topic: str) -> Iterator[Consumer]:
    """Yield a consumer of all records that a topic gets from now on."""
    config = librdkafka_config(kafka)
    admin = AdminClient(config)
    partitions = admin.list_topics(topic, timeout=load.TIMEOUT_SECONDS).topics[topic].partitions
    ends = load.end_offsets(admin, topic, list(partitions))
    with closing(Consumer({**config, "group.id": kafka.id("probes"), "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, partition, end) for partition, end in ends.items()])
        yield consumer
