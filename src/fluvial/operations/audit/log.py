"""Reading from Kafka for an audit."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any
from uuid import UUID

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter
from fluvial.base.formats.avro.schema import RegistryUnavailableError, UnknownSchemaError
from fluvial.base.transport.admin import kafka_errors
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.dead_letters import EXPRESSION_ERROR, RECEIVE_STAGE, ROW_TOO_LARGE, list_named_readers
from fluvial.base.transport.drivers import open_consumer
from fluvial.base.transport.erased import NOTHING_ERASED, ErasedOffsets, read_erased
from fluvial.base.transport.groups import GroupPosition
from fluvial.base.transport.registry import open_registry
from fluvial.deployment.ledger.balance import DeadLetterCount
from fluvial.errors import AuditError
from fluvial.operations.audit.plain_reading import (
    KafkaMessage,
    RegistryUnreachableError,
    SchemaById,
    parse,
    read_message_lists,
    unframed,
)
from fluvial.settings import RegistrySettings, Settings
from fluvial.stream_apps.plan.plans import TopicPlan

# The fields of dead letters that an audit needs. The others are skipped.
_DEAD = parse(
    {
        "type": "record", "name": "DeadLetter", "namespace": "fluvial",
        "fields": [
            {"name": "topic", "type": "string"},
            {"name": "partition", "type": "int"}, {"name": "offset", "type": "long"}, {"name": "stage", "type": "string"},
            {"name": "error_type", "type": "string"}, {"name": "error_message", "type": "string"},
        ],
    }
)  # fmt: skip


@dataclass(slots=True)
class DeadLetterOffsets:
    """The distinct dead letters of a topic: source offsets by view and partition."""

    topic: str
    cut: bool
    offsets: dict[tuple[str, int], set[int]] = field(default_factory=lambda: defaultdict(set))

    def unite_views(self) -> dict[int, set[int]]:
        """Return the offsets of all views, by partition."""
        united: dict[int, set[int]] = defaultdict(set)
        for (_, partition), offsets in self.offsets.items():
            united[partition] |= offsets
        return united

    def count(self, name: str, partition: int, covered: int, *, shared: bool = False) -> DeadLetterCount:
        """Return the number of records before ``covered``; see `DeadLetterCount`."""
        return DeadLetterCount(
            self.topic, sum(o < covered for o in self.offsets.get((name, partition), ())), self.cut, shared
        )


def _schemas(settings: RegistrySettings) -> SchemaById:
    """Return a function that loads writer schemas by id, without logical types, and caches them."""

    @cache
    def schema(number: int | UUID) -> Any:
        try:
            with open_registry(settings) as registry:  # there are few schemas
                return parse(registry.by_id(number))
        except UnknownSchemaError as e:
            raise LookupError(e.message) from None
        except RegistryUnavailableError as e:
            raise RegistryUnreachableError(e.message) from None

    return schema


class AuditReader:
    """Reads topics for an audit. Raises `AuditError` if Kafka or the registry does not answer."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._open_consumer = partial(open_consumer, settings.kafka)
        self._connection: Mapping[str, Any] = librdkafka_config(settings.kafka) | {
            "group.id": settings.kafka.id("oracle")
        }
        self._schemas = _schemas(settings.registry)
        self._is_stopped = False

    def stop(self) -> None:
        """Let the reading in another thread fail soon, because nobody waits for its result."""
        self._is_stopped = True

    @cached_property
    def _ignored(self) -> ErasedOffsets:
        generation = self._settings.worker.generation
        return read_erased(self._settings.kafka, below_generation=generation) if generation else NOTHING_ERASED

    def messages(self, topic: str, partition: int, begin: int, until: int) -> Iterator[KafkaMessage]:
        """Yield the records of a partition from ``begin`` up to, not including, ``until``, except those that workers ignore.

        Raises:
            TransportError: Kafka does not answer.
        """
        return chain.from_iterable(self._read_lists(topic, partition, begin, until))

    def _read_lists(self, topic: str, partition: int, begin: int, until: int) -> Iterator[list[KafkaMessage]]:
        if begin >= until:
            return
        ignored = frozenset(self._ignored.get((topic, partition), np.zeros(0)).tolist())
        with kafka_errors(f"read {topic}[{partition}]"):
            for messages in read_message_lists(
                self._connection, topic, partition, begin=begin, until=until, open_consumer=self._open_consumer
            ):
                if self._is_stopped:
                    raise AuditError(f"the audit has ended before {topic}[{partition}] was read", hint="repeat it")
                yield [message for message in messages if message.offset() not in ignored] if ignored else messages

    def count(self, topic: str, partition: int, begin: int, until: int, meter: ProgressMeter) -> int:
        """Count the records of a partition from ``begin`` up to ``until``; the meter counts offsets."""
        count = 0
        last_offset = begin
        for messages in filter(None, self._read_lists(topic, partition, begin, until)):
            count += len(messages)
            meter.add(messages[-1].offset() - last_offset)
            last_offset = messages[-1].offset()
        meter.add(max(until - last_offset, 0))
        return count

    def dead_letters(self, plan: TopicPlan, positions: list[GroupPosition], meter: ProgressMeter) -> DeadLetterOffsets:
        """Return the workers' dead letters of a topic, by view and source partition. Repeated ones count once.

        Rows that views leave out, or that a sink could not write, are excluded, because the worker has counted their events.
        So are MQTT messages, which no worker has seen.
        """
        offsets = DeadLetterOffsets(plan.dead_letter_topic, any(p.begin > 0 for p in positions))
        for position in positions:
            for message in self.messages(position.topic, position.partition, position.begin, position.end):
                meter.add()
                dead = self._decode_letter(message.value())
                if (
                    dead is None
                    or dead["topic"] != plan.origin_topic
                    or dead["error_type"] in (EXPRESSION_ERROR, ROW_TOO_LARGE)
                ):
                    continue
                if dead["stage"] not in (RECEIVE_STAGE, "process", "write"):
                    for name in list_named_readers(dead["error_message"]) or [step.name for step in plan.steps]:
                        offsets.offsets[name, dead["partition"]].add(dead["offset"])
        return offsets

    def _decode_letter(self, value: bytes | None) -> Mapping[str, Any] | None:
        if value is None:
            return None
        try:
            return unframed(value, self._schemas, _DEAD)
        except RegistryUnreachableError as e:
            raise AuditError(str(e), hint="check the registry with `fluvial status`") from None
        except Exception:  # noqa: BLE001 (a record of another kind)
            return None
