"""The consumer of the notifier: it hands out single alerts, and commits each partition up to its first unfinished one.

Deliveries to the webhook end in any order, so a `FinishedPrefix` for each partition tracks the offset before which all alerts are
finished.
"""

import asyncio
import logging
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener, ConsumerRecord, TopicPartition
from aiokafka.errors import KafkaError, KafkaTimeoutError, NoOffsetForPartitionError, OffsetOutOfRangeError

from fluvial.base.transport.admin import correct_committed_offsets
from fluvial.base.transport.connection import aiokafka_config
from fluvial.base.transport.disconnecting import stop_consumer
from fluvial.base.transport.fetch import FinishedPrefix
from fluvial.base.transport.metadata_requests import correct_metadata_requests
from fluvial.errors import TransportError
from fluvial.settings import KafkaSettings

log = logging.getLogger(__name__)

COMMIT_SECONDS = 0.5
STOP_SECONDS = 5.0
RECORDS_PER_FETCH = 1_000

type AlertRecord = ConsumerRecord


@dataclass(frozen=True, slots=True)
class PendingAlert:
    """A fetched alert, and the tracker of its partition in which the alert is marked as finished."""

    record: AlertRecord
    prefix: FinishedPrefix


class AlertDeliverer(Protocol):
    """Delivers fetched alerts, and marks each one as finished in its ``prefix``. `AlertDelivery` implements it.

    `put` queues an alert, `run` delivers until it is cancelled, and `drain` lets the current requests finish at shutdown.
    """

    async def put(self, waiting: PendingAlert) -> None: ...
    async def run(self) -> None: ...
    async def drain(self) -> None: ...


class AlertConsumer(ConsumerRebalanceListener):  # type: ignore[misc]
    """The consumer: fetches alerts, tracks the finished offsets per partition and commits them."""

    def __init__(self, kafka: KafkaSettings, group: str, topic: str, deliverer: AlertDeliverer) -> None:
        self._deliverer = deliverer
        self._topic = topic
        self._prefixes: dict[TopicPartition, FinishedPrefix] = {}
        self._committed: dict[TopicPartition, int] = {}
        self._rebalances = 0
        self.consumer = AIOKafkaConsumer(
            group_id=group,
            enable_auto_commit=False,
            # A missing or deleted offset raises an exception, which `_seek` handles.
            auto_offset_reset="none",
            session_timeout_ms=int(kafka.session_seconds * 1000),
            heartbeat_interval_ms=int(kafka.session_seconds * 200),
            # Alerts may wait for their endpoint indefinitely. Heartbeats alone show that the consumer is alive.
            max_poll_interval_ms=86_400_000,
            **aiokafka_config(kafka),
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Deliver until ``stop`` is set. Then current requests may finish; queued alerts wait for the next start.

        Raises:
            TransportError: no broker answers.
        """
        try:
            await self.consumer.start()
        except KafkaError as e:
            await stop_consumer(self.consumer)
            raise TransportError(f"no answer from Kafka: {e}", hint="check it with `fluvial status`") from None
        correct_metadata_requests(self.consumer)
        correct_committed_offsets(self.consumer._coordinator)
        self.consumer.subscribe([self._topic], listener=self)
        tasks = [asyncio.create_task(t) for t in (self._fetch(), self._deliverer.run(), self._commit_often())]
        stopping = asyncio.create_task(stop.wait())
        try:
            done, _ = await asyncio.wait([*tasks, stopping], return_when=asyncio.FIRST_COMPLETED)
            for task in done - {stopping}:
                task.result()
        finally:
            for task in (*tasks, stopping):
                task.cancel()
            for task in (*tasks, stopping):
                with suppress(asyncio.CancelledError, Exception):
                    await task
            try:
                await self._deliverer.drain()
                await self._with_timeout(self.commit(), "delivered alerts will be posted again after the next start")
            finally:
                await self._with_timeout(
                    stop_consumer(self.consumer), "the group will remove this member after its session timeout"
                )

    async def commit(self) -> None:
        """Commit the finished prefix of every partition in which it has advanced."""
        moved = {
            tp: prefix.position
            for tp, prefix in self._prefixes.items()
            if prefix.position > self._committed.get(tp, -1)
        }
        if moved:
            await self.consumer.commit(moved)
            self._committed |= moved

    async def _with_timeout(self, last: Awaitable[None], otherwise: str) -> None:
        """Run a step of the shutdown with a time limit: aiokafka retries indefinitely while Kafka is unreachable."""
        try:
            async with asyncio.timeout(STOP_SECONDS):
                await last
        except (KafkaError, TimeoutError) as e:
            log.warning("Kafka did not answer during shutdown (%s): %s", str(e) or "timeout", otherwise)

    async def on_partitions_revoked(self, revoked: Iterable[TopicPartition]) -> None:
        """Commit, and leave unfinished alerts to the partitions' next owners."""
        with suppress(KafkaError):
            await self.commit()
        self._rebalances += 1
        for tp in revoked:
            if (prefix := self._prefixes.pop(tp, None)) is not None:
                prefix.abandon()
            self._committed.pop(tp, None)

    async def on_partitions_assigned(self, assigned: Iterable[TopicPartition]) -> None:
        """Do nothing: offsets are tracked from the first fetched record."""

    async def _fetch(self) -> None:
        while True:
            try:
                fetched = await self.consumer.getmany(timeout_ms=500, max_records=RECORDS_PER_FETCH)
            except NoOffsetForPartitionError as e:
                await self._seek(e.args[0], None)
                continue
            except OffsetOutOfRangeError as e:
                [(tp, offset)] = e.args[0].items()
                await self._seek(tp, offset)
                continue
            fetched_in = self._rebalances
            for tp, records in fetched.items():
                for record in records:
                    # The remaining records are fetched again from the committed offset, here or by another member.
                    if self._rebalances != fetched_in:
                        break
                    prefix = self._prefixes.setdefault(tp, FinishedPrefix(record.offset))
                    await self._deliverer.put(PendingAlert(record, prefix))

    async def _seek(self, tp: TopicPartition, offset: int | None) -> None:
        """Seek to the oldest available alert: no offset was committed (None), or ``offset`` is not in the log.

        Deleted alerts are logged and skipped: they cannot be recovered, and newer ones must be posted.
        """
        rebalances = self._rebalances
        try:
            first = (await self.consumer.beginning_offsets([tp]))[tp]
        except KafkaTimeoutError as e:  # the next fetch fails in the same way and retries
            log.warning("cannot read the oldest offset of %s[%d] yet: %s", *tp, e)
            return
        if rebalances != self._rebalances:
            return
        where = f"{tp.topic}[{tp.partition}]"
        if offset is None:
            # Committed even if the partition is empty: the next start can then detect alerts that it has missed.
            self._prefixes[tp] = FinishedPrefix(first)
            if first:
                log.warning(
                    "%s: no committed offset for this group; starting at offset %d, the oldest available", where, first
                )
        elif offset < first:
            log.error(
                "%s: %d alerts (offsets %d to %d) were deleted before they were posted; continuing at offset %d. "
                "`fluvial alerts list` shows them. To prevent this, increase the topic's retention.ms",
                where, first - offset, offset, first - 1, first,
            )  # fmt: skip
        else:
            log.warning(
                "%s no longer has offset %d: posting all its alerts, including those posted before", where, offset
            )
            self._prefixes[tp] = FinishedPrefix(first)
            self._committed.pop(tp, None)
        self.consumer.seek(tp, first)

    async def _commit_often(self) -> None:
        while True:
            await asyncio.sleep(COMMIT_SECONDS)
            try:
                await self._renew()
                await self.commit()
            except KafkaError as e:  # a rebalance: the partition's new owner posts them again
                log.warning("cannot commit the offsets of delivered alerts: %s", e)

    async def _renew(self) -> None:
        """Commit the last offset again, even if no alert arrives: Kafka deletes committed offsets after some time."""
        rebalances = self._rebalances
        for tp in self.consumer.assignment() - self._prefixes.keys():
            offset = await self.consumer.committed(tp)
            if rebalances != self._rebalances:
                return
            if offset is not None:
                self._prefixes.setdefault(tp, FinishedPrefix(offset))
