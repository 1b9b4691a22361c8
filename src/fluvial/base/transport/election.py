"""Elects the active one among several copiers of an external topic, and commits how far it has copied.

All copiers of a source join one consumer group, and the member that is assigned partition 0 is active. The election only keeps
them from fencing each other all the time. Transactions make the copy exact, also while two believe that they are active.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Self

from confluent_kafka import OFFSET_END, Consumer, KafkaError, KafkaException, TopicPartition

from fluvial.base.transport.admin import RIGHTS_HINT
from fluvial.base.transport.bad_ranges import BadRange
from fluvial.base.transport.commit_notes import CommitNotes, append_notes, encode_notes
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.drivers import open_consumer
from fluvial.base.transport.groups import MAX_METADATA_BYTES
from fluvial.errors import ProvisioningError
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

POLL_SECONDS = 0.1
HEARTBEAT_MS = 1_000
COMMIT_RETRY_SECONDS = 1.0
# How long a copier that stops waits for its last commit. The next copier would repeat that commit, but none follows a run that
# stops at the end of the log.
LAST_COMMIT_SECONDS = 5.0
_DENIED = (KafkaError.GROUP_AUTHORIZATION_FAILED, KafkaError.TOPIC_AUTHORIZATION_FAILED)


class Election:
    """A member of the group, which fetches no records. Use it as an async context manager.

    ``find_bad_range`` returns the invalid records at which a partition is paused, if any. Commits report these in their metadata.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        group: str,
        source: str,
        find_bad_range: Callable[[int], BadRange | None] = lambda partition: None,
    ) -> None:
        self.is_active = False
        self._find_bad_range = find_bad_range
        self._kafka = kafka
        self._group = group
        self._source = source
        self._reported_offsets: Mapping[int, int] = {}
        self._committed_offsets: Mapping[int, int] = {}
        self._running_commits = 0
        self._retry_at = 0.0
        self._config = librdkafka_config(kafka) | {
            "group.id": group,
            "enable.auto.commit": False,
            "partition.assignment.strategy": "range",
            "session.timeout.ms": int(1000 * kafka.session_seconds),
            "heartbeat.interval.ms": HEARTBEAT_MS,
            "log_level": 2,
        }

    async def __aenter__(self) -> Self:
        self._consumer = open_consumer(self._kafka, self._config | {"on_commit": self._on_commit})
        self._consumer.subscribe([self._source], on_assign=self._on_assign, on_lost=self._on_lost)
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self._close)
        self.is_active = False

    def _close(self) -> None:
        deadline = self._kafka.clients.clock() + LAST_COMMIT_SECONDS
        try:
            while self._has_uncommitted_offsets and self._kafka.clients.clock() < deadline:
                self._repeat_failed_commit()
                self._consumer.poll(POLL_SECONDS)
        finally:
            self._consumer.close()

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
            self._repeat_failed_commit()
            await asyncio.sleep(POLL_SECONDS)

    def report(self, offsets: Mapping[int, int]) -> None:
        """Commit the group's offsets in the background, until Kafka accepts them.

        ``now()`` in views and ``--wait`` of commands read these commits to learn how far the source is copied.
        """
        self._reported_offsets = dict(offsets)
        self._committed_offsets = {}
        self._retry_at = self._kafka.clients.clock() + COMMIT_RETRY_SECONDS
        places = [self._describe_commit(partition, offset) for partition, offset in offsets.items()]
        with suppress(KafkaException):  # it is repeated like one that Kafka refuses
            self._consumer.commit(offsets=places, asynchronous=True)
            self._running_commits += 1

    def repeat_report(self) -> None:
        """Commit the last offsets again, with the present bad ranges in their metadata."""
        if self._reported_offsets:
            self.report(self._reported_offsets)

    def _describe_commit(self, partition: int, offset: int) -> TopicPartition:
        notes = encode_notes(CommitNotes(self._find_bad_range(partition)), MAX_METADATA_BYTES)
        metadata = append_notes("", notes).rstrip("\0")  # confluent-kafka adds the zero byte
        return TopicPartition(self._source, partition, offset, *filter(None, [metadata]))

    @property
    def _has_uncommitted_offsets(self) -> bool:
        return bool(self._reported_offsets) and self._reported_offsets != self._committed_offsets

    def _repeat_failed_commit(self) -> None:
        if (
            self._has_uncommitted_offsets
            and not self._running_commits
            and self._kafka.clients.clock() >= self._retry_at
        ):
            self.report(self._reported_offsets)

    def _on_commit(self, error: KafkaError | None, partitions: list[TopicPartition]) -> None:
        self._running_commits -= 1
        if error is None:
            self._committed_offsets = {place.partition: place.offset for place in partitions if place.error is None}

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        consumer.assign([TopicPartition(place.topic, place.partition, OFFSET_END) for place in partitions])
        consumer.pause(partitions)
        self.is_active = any(place.partition == 0 for place in partitions)
        if not self.is_active:
            self._reported_offsets = {}  # they must not replace those of the active copier
            log.info("another copier reads %s; this one stands by", self._source)

    def _on_lost(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self.is_active = False
        self._reported_offsets = {}
