"""Publishes MQTT messages with invalid events as dead letters, because MQTT has no response that could tell their sender.

Each goes to the dead-letter topic of the table to which its MQTT topic is routed.
"""

import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.dead_letters import RECEIVE_STAGE, WRAPPED_BYTES
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.producers.gateway.validation import MAX_KEY_BYTES
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.declare.topics import DEAD_LETTER_SUFFIX
from fluvial.stream_apps.plan.graph import DEAD_LETTER

ERROR_TYPE = "InvalidMessage"
TOPIC_HEADER = "mqtt-topic"
MAX_TEXT_LENGTH = 1_000
# The most that a dead letter needs besides its payload: the MQTT topic of up to 64 KiB, the key twice, and the reason.
ENVELOPE_BYTES = 192 << 10


@dataclass(frozen=True, slots=True)
class RejectedMessage:
    """A rejected message: the number of its invalid ``events``, and the ``reason`` and record ``key`` of the first one.

    ``payload`` is None if it may contain private fields; ``topic`` is then the route's pattern. A message has no offset, so
    a random ``number`` tells its dead letter from those of all gateways. A retry of the dead letter repeats it.
    """

    topic: str
    payload: bytes | None
    size: int
    reason: str
    events: int
    received_ms: int
    key: str | None = None
    number: int = field(default_factory=lambda: secrets.randbelow(10**15))


# Stores some rejected messages of a table, which is named as in routes. Raises `PublishError`.
type KeepRejected = Callable[[str, Sequence[RejectedMessage]], Awaitable[None]]


class MqttDeadLetters:
    """Publishes the dead letters of some tables. ``topics`` has the full name of each one's topic.

    Raises:
        SchemaError: the schema of dead letters is not registered. The constructor blocks while it asks the registry.
    """

    def __init__(
        self, publisher: Publisher, kafka: KafkaSettings, registry: Registry, topics: Mapping[str, str]
    ) -> None:
        schema = load_schema(DEAD_LETTER)
        self._publisher = publisher
        self._topics = topics
        self._writers = {
            topic: DatumWriter(schema, registry.schema_id(f"{topic}{DEAD_LETTER_SUFFIX}-value", schema))
            for topic in topics.values()
        }
        self._max_payload_bytes = min(WRAPPED_BYTES, kafka.max_request_bytes) - ENVELOPE_BYTES

    async def publish(self, table: str, messages: Sequence[RejectedMessage]) -> None:
        """Publish the dead letters of a table's messages, and return when Kafka has acknowledged them.

        Raises:
            PublishError: Kafka did not acknowledge them.
        """
        topic = self._topics[table]
        records = [self._build_record(topic, message) for message in messages]
        await (await self._publisher.publish_records(topic + DEAD_LETTER_SUFFIX, records))

    def _build_record(self, topic: str, message: RejectedMessage) -> ProducerRecord:
        key = message.key.encode(errors="replace")[:MAX_KEY_BYTES] if message.key else None
        is_too_large = message.payload is not None and message.size > self._max_payload_bytes
        reason = message.reason[:MAX_TEXT_LENGTH].encode(errors="replace").decode()
        if message.events > 1:
            reason += f" (the first of {message.events:,} invalid events)"
        reason += f", in a message to {message.topic[:MAX_TEXT_LENGTH]!r}"
        where = f"{topic}[0]@{message.number}"
        fields = {
            "payload": None if is_too_large else message.payload,
            "topic": topic,
            "partition": 0,
            "offset": message.number,
            "key": key,
            "headers": [{"name": TOPIC_HEADER, "value": message.topic.encode()}],
            "timestamp": message.received_ms,
            "stage": RECEIVE_STAGE,
            "error_type": ERROR_TYPE,
            "error_message": f"cannot {RECEIVE_STAGE} {where}: {reason}; kept in {topic}{DEAD_LETTER_SUFFIX}",
            "payload_left_out": message.size if is_too_large else 0,
        }
        return ProducerRecord(key, self._writers[topic].write(fields))
