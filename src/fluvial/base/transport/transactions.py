"""Publish records atomically, with Kafka's transactions (KIP-98).

async with TransactionalPublisher(settings.kafka, "copy-of-orders") as publisher:
    ...                                      # read what the predecessor has committed only now
    await publisher.publish(topic, keys, values)
    await publisher.commit()

The request that ends a transaction (EndTxn) names the producer's epoch, but not the transaction. If librdkafka has sent it twice,
the first one may still arrive, and commit or abort a part of the next transaction (KIP-890). So no transaction follows a repeated
request: the next publisher has a new epoch, and Kafka rejects requests with the old one.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Self

from confluent_kafka import KafkaError, KafkaException

from fluvial.base.transport.admin import kafka_errors
from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.deliveries import DeliveryChunk
from fluvial.base.transport.drivers import open_producer
from fluvial.base.transport.outgoing import OutgoingRecords, ProducerRecord
from fluvial.base.transport.producer import CLOSED, POLL_SECONDS, ProducerOptions, ProducerStoppedError, ProducerThread
from fluvial.base.transport.publisher import TIMEOUT_SECONDS, Publisher
from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings

ABORT_SECONDS = 2.0
# While the thread waits for the coordinator, it checks this often whether it was stopped.
WAIT_SECONDS = 0.5
# librdkafka waits this long, less 20 % of jitter, before it repeats a request.
RETRY_BACKOFF_MS = 100
STATISTICS_MS = 100
FENCED = "is fenced: another producer has it, or it has timed out"

_FENCED_CODES = frozenset({KafkaError._FENCED, KafkaError.INVALID_PRODUCER_EPOCH, KafkaError.PRODUCER_FENCED})
_REJECTED_CODES = frozenset({KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_TIMESTAMP, KafkaError.INVALID_RECORD})
# These errors are only consequences of an earlier error in the transaction, which has the real reason.
_CONSEQUENCES = frozenset({KafkaError._STATE, KafkaError._FATAL, KafkaError._PURGE_QUEUE, KafkaError._PURGE_INFLIGHT})


def fence_publishers(kafka: KafkaSettings, transactional_id: str) -> None:
    """Fence all producers with a transactional id, and end their open transaction. Blocking; raises `TransportError`."""
    options = {"transactional.id": transactional_id, "log_level": 2}
    with kafka_errors(f"end the transactions of {transactional_id}"):
        producer = open_producer(kafka, librdkafka_producer_config(kafka) | options)
        producer.init_transactions(kafka.request_timeout_seconds)


class TransactionalProducerThread(ProducerThread):
    """The thread of a `TransactionalPublisher`. It begins a transaction at the first record after the previous one.

    The futures of its methods never finish if the thread stops.

    Attributes:
        failure: why a record of the open transaction has failed; None if none has.
    """

    def __init__(self, options: ProducerOptions, transactional_id: str) -> None:
        super().__init__(options)
        timeout_ms = int(1000 * options.timeout_seconds)
        self._config |= {
            "transactional.id": transactional_id,
            "transaction.timeout.ms": timeout_ms,
            "message.timeout.ms": timeout_ms,
            "socket.timeout.ms": min(self._config["socket.timeout.ms"], timeout_ms),
            "retry.backoff.ms": RETRY_BACKOFF_MS,
            "statistics.interval.ms": STATISTICS_MS,
            "stats_cb": self._note_statistics,
        }
        self.failure: KafkaError | None = None
        self._transactional_id = transactional_id
        self._is_in_transaction = False
        self._end_requests = 0
        self._statistics = ""

    def expire(self, chunk: DeliveryChunk) -> None:
        """Leave the expiry to librdkafka. The transaction then cannot be committed, so nothing counts twice."""

    def initialize(self) -> asyncio.Future[None]:
        """Fence earlier producers with the same id, and wait until their last transaction has ended."""
        return self._submit(self._initialize)

    def commit(self) -> asyncio.Future[None]:
        """Commit the open transaction, if there is one. All of its records must have an outcome."""
        return self._submit(self._commit)

    def abort(self) -> asyncio.Future[None]:
        """Abort the open transaction, if there is one. All of its records must have an outcome."""
        return self._submit(self._abort)

    def _submit(self, job: Callable[[], None]) -> asyncio.Future[None]:
        finished: asyncio.Future[None] = self._loop.create_future()

        def run_job() -> None:
            self._raise_if_stopped()
            job()
            self._call_on_loop(partial(finished.set_result, None))

        self._jobs.put(run_job)
        return finished

    def _initialize(self) -> None:
        self._speed_up_start(None)
        self._ask_coordinator(self._client.init_transactions)

    def _send(self, chunk: DeliveryChunk, records: OutgoingRecords) -> None:
        if not self._is_in_transaction:
            self._client.begin_transaction()
            self._is_in_transaction = True
        super()._send(chunk, records)

    def _fail(self, chunk: DeliveryChunk, error: KafkaError, key: bytes | None, partition: int | None) -> None:
        if self.failure is None or self.failure.code() in _CONSEQUENCES:
            self.failure = error
        super()._fail(chunk, error, key, partition)

    def _report_settled(self) -> None:
        if self.failure is not None:
            self.failure = self._find_cause(self.failure)
            if self.failure.fatal() or self.failure.code() in _FENCED_CODES:
                raise KafkaException(self.failure)
            for chunk in self._settled_chunks:
                chunk.error = self._describe_failure(self.failure, chunk.delivery.topic, b"", None)
        super()._report_settled()

    def _find_cause(self, error: KafkaError) -> KafkaError:
        """Return why the open transaction has failed. librdkafka gives that reason when it refuses to begin another."""
        if error.code() in _CONSEQUENCES:
            try:
                self._client.begin_transaction()
            except KafkaException as e:
                error = e.args[0]
        return error

    def _commit(self) -> None:
        if not self._is_in_transaction:
            return
        # librdkafka would commit without the records that it has refused itself.
        if self.failure is not None:
            raise KafkaException(self.failure)
        started_at = time.monotonic()
        self._ask_coordinator(self._client.commit_transaction)
        self._is_in_transaction = False
        if 1000 * (time.monotonic() - started_at) < RETRY_BACKOFF_MS / 2:  # too quick for a second request
            self._end_requests += 1
        else:
            self._stop_if_end_was_repeated()

    def _abort(self) -> None:
        if self._is_in_transaction:
            self._ask_coordinator(self._client.abort_transaction)
            self._is_in_transaction = False
            self.failure = None
            self._stop_if_end_was_repeated()

    def _ask_coordinator(self, call: Callable[[float], None]) -> None:
        """Complete one of librdkafka's transactional calls. After its timeout, the same call continues to wait."""
        timeout_seconds = self._options.timeout_seconds
        deadline = time.monotonic() + timeout_seconds
        while time.monotonic() < deadline:
            try:
                call(WAIT_SECONDS)
            except KafkaException as e:
                if not e.args[0].retriable():
                    raise
                self._poll()
            else:
                return
        raise ProducerStoppedError(f"Kafka's coordinator of transactions did not answer within {timeout_seconds:.0f} s")

    def _stop_if_end_was_repeated(self) -> None:
        """Count the EndTxn requests in librdkafka's next statistics, the only place where it reports repetitions."""
        self._client.poll(0)
        self._statistics = ""
        while not self._statistics:
            self._raise_if_stopped()
            self._client.poll(POLL_SECONDS)
        brokers = json.loads(self._statistics)["brokers"].values()
        end_requests = sum(broker["req"]["EndTxn"] for broker in brokers)
        if end_requests > self._end_requests + 1:
            self.stop("the request that ended the last transaction was repeated, and could also end the next one")
        self._end_requests = end_requests

    def _note_statistics(self, statistics: str) -> None:
        self._statistics = statistics

    def _describe_fatal(self, error: KafkaError) -> str:
        if error.code() in _FENCED_CODES:
            return f"transactional id {self._transactional_id} {FENCED}"
        return f"transactional id {self._transactional_id}: {error.str()}"


class TransactionalPublisher(Publisher):
    """A publisher whose records become readable when they are committed.

    Entering it fences earlier publishers with the same ``transactional_id`` and ends their last transaction. A transaction
    begins with the first record after a commit; Kafka aborts it after ``timeout_seconds``, and so does leaving. It cannot be
    committed if one of its records has failed. After a `PublishError`, enter a new publisher, read what is committed, and
    continue from there.

    Raises:
        PublishError: on entering, if Kafka refuses the id or does not answer within ``timeout_seconds``.
    """

    _producer: TransactionalProducerThread

    def __init__(
        self, kafka: KafkaSettings, transactional_id: str, *, timeout_seconds: float = TIMEOUT_SECONDS
    ) -> None:
        super().__init__(kafka, timeout_seconds=timeout_seconds)
        self._transactional_id = transactional_id

    def _new_producer(self) -> TransactionalProducerThread:
        return TransactionalProducerThread(self._options, self._transactional_id)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self._wait_for(self._producer.initialize())
        except BaseException:
            await self._close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.flush_or_abandon(ABORT_SECONDS)
            # Until the transaction has ended, readers get no later records of its partitions. But a batch that arrived after
            # the abort could join the next transaction. Then the next publisher or the timeout ends it, with a new epoch.
            if not self.in_flight:
                with contextlib.suppress(PublishError, TimeoutError):
                    async with asyncio.timeout(ABORT_SECONDS):
                        await self._wait_for(self._producer.abort())
        finally:
            await self._close()

    @property
    def is_fenced(self) -> bool:
        """Whether it is `fatal` because another publisher has taken its id, or its transaction has timed out."""
        return self.fatal is not None and self.fatal.endswith(FENCED)

    async def commit(self) -> None:
        """Commit everything that was published. Nothing may be published until this has returned.

        If the request had to be repeated, the transaction is committed, but the publisher becomes `fatal`.

        Raises:
            PublishError: the transaction may or may not be committed; the log shows which when a new publisher has been entered.
        """
        async with self._admission:
            await self.flush()
            await self._wait_for(self._producer.commit())

    async def publish_or_abort(self, records_by_topic: Mapping[str, Sequence[ProducerRecord]]) -> str | None:
        """Publish all records of a new transaction; those of each topic are acknowledged before the next ones are sent.

        If one is invalid or too large, abort the transaction and return the reason. A new transaction may follow then.

        Raises:
            PublishError: a record has failed for another reason, or the transaction cannot be aborted.
        """
        # A rejected batch leaves a gap in librdkafka's sequence numbers. The next transaction in that partition fails, and
        # only its abort starts a new sequence.
        gap_code = KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER
        failure = await self._attempt(records_by_topic, _REJECTED_CODES | {gap_code})
        if failure is not None and failure.code() == gap_code:
            failure = await self._attempt(records_by_topic, _REJECTED_CODES)
        return None if failure is None else str(KafkaError(failure.code()).str())

    async def _attempt(
        self, records_by_topic: Mapping[str, Sequence[ProducerRecord]], expected_codes: Collection[int]
    ) -> KafkaError | None:
        """Publish records. After one of the expected errors, abort the transaction and return that error."""
        try:
            for topic, records in records_by_topic.items():
                await self.publish_records(topic, records)
                await self.flush()
        except PublishError:
            failure = self._producer.failure
            if failure is None or failure.code() not in expected_codes:
                raise
            await self._wait_for(self._producer.abort())
            return failure
        return None

    async def _wait_for(self, job: asyncio.Future[None]) -> None:
        try:
            await asyncio.wait([job, self._stopped], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._producer.stop("a commit was cancelled")
            raise
        if not job.done():
            raise PublishError(self._fatal or CLOSED, hint="check Kafka and the rights of its user: `fluvial status`")
