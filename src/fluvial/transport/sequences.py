"""The records that wait for one partition, and the sequence numbers that make sending them again harmless.

A partition has at most one batch on its way. That batch is sent with the same identity and sequence number until it has an
outcome, so the broker stores it once, and no later one can overtake it.
Source: Kafka's KIP-98 (idempotent producers) and KIP-360 (a new epoch after a failure).
"""

import asyncio
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from aiokafka.protocol.transaction import InitProducerIdRequest
from confluent_kafka import KafkaError

from fluvial.columnar.records import I64
from fluvial.errors import PublishError
from fluvial.transport.brokers import Broker, Brokers, NoResponseError, backoff_seconds, describe_code
from fluvial.transport.deliveries import DeliveryChunk
from fluvial.transport.outgoing import BatchBody, OutgoingRecords, ProducerIdentity

MAX_EPOCH = 2**15 - 1
SEQUENCE_NUMBERS = 2**31
# The errors of a coordinator that is starting, moving or busy.
COORDINATOR_ERRORS = frozenset(
    {
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.NOT_COORDINATOR,
        KafkaError.CONCURRENT_TRANSACTIONS,
        KafkaError.REQUEST_TIMED_OUT,
    }
)


class Run(NamedTuple):
    """Some rows of a chunk that belong to one partition, and the most bytes that they need."""

    chunk: DeliveryChunk
    records: OutgoingRecords
    rows: I64
    size: int


@dataclass(slots=True)
class SealedBatch:
    """The runs that form a partition's next batch; ``body`` is None until they are encoded."""

    runs: list[Run]
    size: int
    body: BatchBody | None = None
    attempts: int = 0


class PartitionQueue:
    """The records for one partition that have no outcome yet.

    ``leader`` is None while it is unknown or in doubt. ``is_sending`` says that a request has the batch.
    """

    def __init__(self, topic: str, number: int) -> None:
        self.topic = topic
        self.number = number
        self.leader: Broker | None = None
        self.is_sending = False
        self.batch: SealedBatch | None = None
        self.queued_bytes = 0
        self._runs: deque[Run] = deque()
        self._identity: ProducerIdentity | None = None
        self._sequence = 0

    def __bool__(self) -> bool:
        return self.batch is not None or bool(self._runs)

    def append(self, run: Run) -> None:
        """Add records at the end."""
        self._runs.append(run)
        self.queued_bytes += run.size

    def seal(self, max_bytes: int) -> SealedBatch:
        """Return the batch to send; if there is none, make it from the first runs."""
        if self.batch is None:
            runs = [self._runs.popleft()]
            size = runs[0].size
            while self._runs and size + self._runs[0].size <= max_bytes:
                runs.append(self._runs.popleft())
                size += runs[-1].size
            self.batch = SealedBatch(runs, size)
            self.queued_bytes -= size
        return self.batch

    def next_attempt(self, newest: ProducerIdentity) -> bytes:
        """Return the encoded batch with its header. A sequence that has not begun takes the ``newest`` identity."""
        assert self.batch is not None
        assert self.batch.body is not None
        self._identity = self._identity or newest
        self.batch.attempts += 1
        return self.batch.body.with_header(self._identity, self._sequence)

    def acknowledge(self, log_append_ms: int) -> None:
        """Report the batch as stored; ``log_append_ms`` is the timestamp of the broker's response."""
        batch, self.batch = self.batch, None
        assert batch is not None
        assert batch.body is not None
        self._sequence = (self._sequence + batch.body.records) % SEQUENCE_NUMBERS
        # For a batch that it already has, a broker returns the timestamp even if the producer has set it.
        is_brokers = log_append_ms >= 0 and (batch.attempts == 1 or log_append_ms != batch.body.newest_ms)
        for run in batch.runs:
            if is_brokers:
                run.chunk.delivery.broker_ms = log_append_ms
            run.chunk.acknowledge(len(run.rows))

    def fail_batch(self, why: str, identities: "Identities") -> None:
        """Report the batch as failed; later records go on."""
        batch, self.batch = self.batch, None
        if batch is not None:
            if batch.attempts:
                self.restart_sequence(identities)
            for run in batch.runs:
                run.chunk.fail(len(run.rows), why)

    def fail_all(self, why: str, identities: "Identities") -> None:
        """Report all records as failed."""
        self.fail_batch(why, identities)
        runs, self._runs, self.queued_bytes = self._runs, deque(), 0
        for run in runs:
            run.chunk.fail(len(run.rows), why)

    def drop_given_up(self, identities: "Identities") -> None:
        """Remove the first records if they have been reported as failed."""
        if self.batch is not None and not self.is_sending and not any(run.chunk.open for run in self.batch.runs):
            self.fail_batch("", identities)
        while self._runs and not self._runs[0].chunk.open:
            self.queued_bytes -= self._runs.popleft().size

    def restart_sequence(self, identities: "Identities") -> None:
        """Continue with a new epoch, because the broker's next sequence number is unknown.

        With the old one, the broker could take the next batch for a repetition, and acknowledge it without storing it.
        """
        if self._identity is not None:
            identities.retire(self._identity)
        self._identity, self._sequence = None, 0


class Identities:
    """Provides the identity of an idempotent producer."""

    transactional_id: str | None = None

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._newest: ProducerIdentity | None = None
        self._turn = asyncio.Lock()

    async def prepare(self, partitions: Collection[PartitionQueue]) -> None:
        """Return when batches may be sent to these partitions with the `newest` identity. It waits for Kafka without a limit.

        Raises:
            PublishError: Kafka refuses an identity.
        """
        if self._newest is None:
            async with self._turn:
                while self._newest is None:
                    self._newest = await self._request_identity()

    @property
    def newest(self) -> ProducerIdentity:
        """The identity for sequences that begin now; valid after `prepare` until the next await."""
        assert self._newest is not None
        return self._newest

    def retire(self, identity: ProducerIdentity) -> None:
        """Make sure that no sequence begins with this identity any more."""
        if identity == self._newest:
            self._newest = identity._replace(epoch=identity.epoch + 1) if identity.epoch < MAX_EPOCH else None

    async def _request_identity(self) -> ProducerIdentity:
        failures = 0
        while True:
            try:
                response = await self._brokers.any().request(InitProducerIdRequest(None, 0))
            except NoResponseError:
                pass  # the broker has logged it
            else:
                if not response.error_code:
                    return ProducerIdentity(response.producer_id, response.producer_epoch)
                if response.error_code not in COORDINATOR_ERRORS:
                    raise PublishError(f"Kafka issues no producer id: {describe_code(response.error_code)}")
            failures += 1
            await asyncio.sleep(backoff_seconds(failures))
