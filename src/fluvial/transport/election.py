"""Which of several copiers of a topic is active: the member of their consumer group that has partition 0 of the source.

The election only keeps them from fencing each other all the time. Transactions make the copy exact, also while two believe that
they are active.
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Self

from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, TopicPartition

from fluvial.errors import ProvisioningError
from fluvial.settings import KafkaSettings
from fluvial.transport.admin import RIGHTS_HINT
from fluvial.transport.connection import librdkafka_config

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
HEARTBEAT_MS = 1_000
_DENIED = (KafkaError.GROUP_AUTHORIZATION_FAILED, KafkaError.TOPIC_AUTHORIZATION_FAILED)


class Election:
    """A member of the group, which fetches no records. Use it as an async context manager."""

    def __init__(self, kafka: KafkaSettings, group: str, source: str) -> None:
        self.is_active = False
        self._group = group
        self._source = source
        self._config = librdkafka_config(kafka) | {
            "group.id": group,
            "enable.auto.commit": False,
            "partition.assignment.strategy": "range",
            "session.timeout.ms": int(1000 * kafka.session_seconds),
            "heartbeat.interval.ms": HEARTBEAT_MS,
            "log_level": 2,
        }

    async def __aenter__(self) -> Self:
        self._consumer = Consumer(self._config)
        self._consumer.subscribe([self._source], on_assign=self._on_assign, on_lost=self._on_lost)
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self._consumer.close)
        self.is_active = False

    async def wait_for_change(self) -> None:
        """Take part in the group until `is_active` changes.

        Raises:
            ProvisioningError: Kafka denies access.
        """
        was_active = self.is_active
        while True:
            message = self._consumer.poll(0)
            if message is not None and (error := message.error()) is not None and error.code() in _DENIED:
                raise ProvisioningError(
                    f"group {self._group} cannot read {self._source}: {error.str()}", hint=RIGHTS_HINT
                )
            if self.is_active != was_active:
                return
            await asyncio.sleep(POLL_SECONDS)

    def report(self, offsets: Mapping[int, int]) -> None:
        """Commit the group's offsets in the background. They are only for monitoring tools, so failures do not matter."""
        with suppress(KafkaException):
            places = [TopicPartition(self._source, partition, offset) for partition, offset in offsets.items()]
            self._consumer.commit(offsets=places, asynchronous=True)

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        consumer.assign([TopicPartition(place.topic, place.partition, OFFSET_END) for place in partitions])
        consumer.pause(partitions)
        self.is_active = any(place.partition == 0 for place in partitions)
        if not self.is_active:
            log.info("another copier reads %s; this one stands by", self._source)

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self.is_active = False
