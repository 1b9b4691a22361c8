"""Publish records atomically, with Kafka's transactions (KIP-98).

async with TransactionalPublisher(settings.kafka, "copy-of-orders") as publisher:
    ...                                      # read what the predecessor has committed only now
    await publisher.publish(topic, keys, values)
    await publisher.commit()
"""

import asyncio
import contextlib
from collections.abc import Collection, Coroutine
from types import TracebackType
from typing import Any, Self

from aiokafka.protocol.coordination import FindCoordinatorRequest
from aiokafka.protocol.transaction import (
    AddPartitionsToTxnRequest,
    EndTxnRequest,
    InitProducerIdRequest,
)
from confluent_kafka import KafkaError

from fluvial.errors import PublishError
from fluvial.settings import KafkaSettings
from fluvial.transport.brokers import Broker, Brokers, NoResponseError, backoff_seconds, describe_code
from fluvial.transport.outgoing import ProducerIdentity
from fluvial.transport.publisher import LINGER_MS, TIMEOUT_SECONDS, Publisher
from fluvial.transport.sequences import COORDINATOR_ERRORS, Identities, PartitionQueue

TRANSACTION_COORDINATOR = 1
ABORT_SECONDS = 2.0

_FENCED = frozenset({KafkaError.INVALID_PRODUCER_EPOCH, KafkaError.PRODUCER_FENCED})
_TEMPORARY = COORDINATOR_ERRORS | {KafkaError.UNKNOWN_TOPIC_OR_PART}


class Transactions(Identities):
    """The identity of a transactional producer, and its requests to its coordinator. They wait for Kafka without a limit.

    Its methods raise `PublishError` if Kafka refuses a request.
    """

    transactional_id: str

    def __init__(self, brokers: Brokers, transactional_id: str) -> None:
        super().__init__(brokers)
        self.transactional_id = transactional_id
        self._partitions: set[PartitionQueue] = set()
        self._coordinator: Broker | None = None

    async def start(self, timeout_seconds: float) -> None:
        """Fence earlier producers with the same id, and wait until their last transaction has ended."""
        response = await self._ask(InitProducerIdRequest(self.transactional_id, int(1000 * timeout_seconds)))
        self._newest = ProducerIdentity(response.producer_id, response.producer_epoch, is_transactional=True)

    async def prepare(self, partitions: Collection[PartitionQueue]) -> None:
        """Add partitions to the transaction, which begins with the first one."""
        if new := [partition for partition in partitions if partition not in self._partitions]:
            topics: dict[str, list[int]] = {}
            for partition in new:
                topics.setdefault(partition.topic, []).append(partition.number)
            await self._ask(AddPartitionsToTxnRequest(self.transactional_id, *self.newest[:2], list(topics.items())))
            self._partitions.update(new)

    def retire(self, identity: ProducerIdentity) -> None:
        """Do nothing: only the coordinator changes the epoch, and the publisher stops at its first failure."""

    async def commit(self) -> None:
        """Commit the transaction."""
        await self._end(EndTxnRequest(self.transactional_id, *self.newest[:2], transaction_result=True))

    async def abort(self) -> None:
        """Abort the transaction."""
        await self._end(EndTxnRequest(self.transactional_id, *self.newest[:2], transaction_result=False))

    async def _end(self, request: Any) -> None:
        if self._partitions:
            await self._ask(request)
            self._partitions.clear()

    async def _ask(self, request: Any) -> Any:
        """Return the coordinator's first response without errors."""
        failures = 0
        while True:
            try:
                if self._coordinator is None:
                    search = FindCoordinatorRequest(self.transactional_id, TRANSACTION_COORDINATOR)
                    response = await self._brokers.any().request(search)
                    if not response.error_code:
                        self._coordinator = self._brokers.at(response.host, response.port)
                        continue
                else:
                    response = await self._coordinator.request(request)
                codes = _error_codes(response)
            except NoResponseError:
                codes = {KafkaError.NOT_COORDINATOR}
            if not codes:
                return response
            if permanent := codes - _TEMPORARY:
                raise PublishError(self._describe(min(permanent)))
            if codes != {KafkaError.CONCURRENT_TRANSACTIONS}:  # usual right after a commit
                self._coordinator = None
            failures += 1
            await asyncio.sleep(backoff_seconds(failures))

    def _describe(self, code: int) -> str:
        if code in _FENCED:
            return f"transactional id {self.transactional_id} is fenced: another producer has it, or it has timed out"
        return f"transactional id {self.transactional_id}: {describe_code(code)}"


def _error_codes(response: Any) -> set[int]:
    if hasattr(response, "error_code"):
        return {response.error_code} - {0}
    codes = {code for _, partitions in response.errors for _, code in partitions} - {0}
    # If one partition is refused, the others are not attempted.
    return codes - {KafkaError.OPERATION_NOT_ATTEMPTED} or codes


class TransactionalPublisher(Publisher):
    """A gapless publisher whose records become readable when they are committed.

    Entering it fences earlier publishers with the same ``transactional_id`` and ends their last transaction. A transaction
    begins with the first record after a commit; Kafka aborts it after ``timeout_seconds``, and so does leaving. After any
    failure the publisher is `fatal`: enter a new one, and continue after what is committed.

    Raises:
        PublishError: on entering, if Kafka refuses the id or does not answer within ``timeout_seconds``.
    """

    def __init__(
        self,
        kafka: KafkaSettings,
        transactional_id: str,
        *,
        max_in_flight: int = 200_000,
        timeout_seconds: float = TIMEOUT_SECONDS,
        linger_ms: int = LINGER_MS,
    ) -> None:
        super().__init__(
            kafka, max_in_flight=max_in_flight, gapless=True, timeout_seconds=timeout_seconds, linger_ms=linger_ms
        )
        self._identities = self._transactions = Transactions(self._brokers, transactional_id)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self._coordinate(self._transactions.start(self._timeout_seconds))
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
            if self._fatal is None and not self.in_flight:
                with contextlib.suppress(PublishError, TimeoutError):
                    async with asyncio.timeout(ABORT_SECONDS):
                        await self._transactions.abort()
        finally:
            await self._close()

    async def commit(self) -> None:
        """Commit everything that was published. Nothing may be published until this has returned.

        Raises:
            PublishError: the transaction may or may not be committed; the log shows which when a new publisher has been entered.
        """
        async with self._admission:
            await self.flush()
            if self._fatal is not None:
                raise PublishError(f"cannot commit: {self._fatal}", hint="restart; nothing uncommitted will be read")
            await self._coordinate(self._transactions.commit())

    async def _coordinate(self, requests: Coroutine[Any, Any, None]) -> None:
        try:
            async with asyncio.timeout(self._timeout_seconds):
                await requests
        except (PublishError, TimeoutError) as e:
            silence = f"Kafka's coordinator of transactions did not answer within {self._timeout_seconds:.0f} s"
            why = e.message if isinstance(e, PublishError) else silence
            self._stop(why)
            raise PublishError(why, hint="check Kafka and the rights of its user: `fluvial status`") from None
        except asyncio.CancelledError:
            self._stop("a commit was cancelled")
            raise
