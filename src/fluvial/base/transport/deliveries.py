"""Tracks whether published records are acknowledged, have failed, or are still waiting. `Publisher` uses it.

A "delivery" is all records of one call of `publish`. The publisher limits the records in flight, so it passes a large delivery to
its producer in parts, called "chunks". A record is "settled" once Kafka has acknowledged it or it has failed, and "open" until
then.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any

from fluvial.errors import PublishError


def hash_record(key: bytes | None, value: bytes | None) -> int:
    """Return what identifies a failed record among those of its delivery. It differs between processes."""
    return hash((key, value))


class DeliveryError(PublishError):
    """Records of a delivery were not acknowledged. ``failed_hashes`` has the `hash_record` of each, if all are known."""

    failed_hashes: Sequence[int] | None = None


class Delivery:
    """The outcome of one `Publisher.publish`; await it.

    ``awaited`` says whether the caller sees a failure itself; otherwise the publisher's `flush` raises it.

    Afterwards, ``broker_ms`` is the timestamp that the broker has set for one of the records (epoch ms); None if producers
    set them. If the batch was sent twice, the broker reports the stored timestamp, even one that the producer has set.

    Raises:
        PublishError: a record was not acknowledged; it may or may not be in the log.
    """

    def __init__(self, topic: str, records: int, loop: asyncio.AbstractEventLoop) -> None:
        self.topic = topic
        self.records = records
        self.future: asyncio.Future[None] = loop.create_future()
        self.awaited = False
        self.failed = 0
        self.failed_hashes: list[int] = []
        self.broker_ms: int | None = None
        self.first_error: str | None = None
        self._open = records
        if records == 0:
            self.future.set_result(None)

    def __await__(self) -> Generator[Any]:
        self.awaited = True
        return asyncio.shield(self.future).__await__()

    def abandon(self, why: str) -> None:
        """Report every unfinished record as not acknowledged."""
        self.settle(self._open, self._open, why)

    def fail(self, why: str) -> None:
        """Report the delivery as failed at once, and ignore later reports. The error is only raised if it is awaited."""
        self.awaited = True
        self.abandon(why)
        self.future.exception()

    def settle(self, records: int, failed: int, error: str | None) -> None:
        """Count ``records`` more as settled, ``failed`` of them unacknowledged. Call it only on the event loop."""
        self._open -= records
        self.failed += failed
        self.first_error = self.first_error or error
        if self._open <= 0 and not self.future.done():
            if self.failed:
                self.future.set_exception(self._build_error())
            else:
                self.future.set_result(None)

    def _build_error(self) -> DeliveryError:
        error = DeliveryError(
            f"{self.failed} of {self.records} records for {self.topic} were not acknowledged: {self.first_error}",
            hint="they may or may not be in the log; publish them again if duplicates are recognised",
        )
        if len(self.failed_hashes) == self.failed:
            error.failed_hashes = self.failed_hashes
        return error


@dataclass(slots=True, eq=False)
class DeliveryChunk:
    """The records of a delivery that were passed to the producer together.

    Attributes:
        open: the number of records without an outcome.
        error: the reason for the first of the ``failed`` records.
        failed_hashes: the `hash_record` of the failed records that the producer has reported one by one.
    """

    delivery: Delivery
    records: int
    bytes: int
    open: int
    failed: int = 0
    error: str | None = None
    failed_hashes: list[int] = field(default_factory=list)


class UnacknowledgedChunks:
    """Chunks that wait for their acknowledgement, the oldest first.

    Time in which the process itself was suspended does not count, because nothing could be acknowledged then. Nor does the
    time in a queue that moves: the wait restarts whenever records of the oldest chunk are acknowledged.
    """

    # A longer interval between two checks counts as a suspension.
    STEP_SECONDS = 1.0
    SLOW_SECONDS = 5.0

    def __init__(self, timeout_seconds: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._chunks: deque[tuple[float, DeliveryChunk]] = deque()
        self._checked_at = clock()
        self._now = 0.0
        self._moved_at = 0.0
        # The acknowledged records of the oldest chunk, at the last check.
        self._acknowledged = 0
        #: Called with the topic of a chunk that advances after it has waited for `SLOW_SECONDS`.
        self.on_slow_progress: Callable[[str], None] = lambda topic: None

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def add(self, chunk: DeliveryChunk) -> None:
        """Add a chunk that is being sent."""
        self._chunks.append((self._advance(), chunk))

    def overdue(self) -> DeliveryChunk | None:
        """Return the oldest chunk if it has waited longer than the timeout."""
        now = self._advance()
        while self._chunks:
            added_at, chunk = self._chunks[0]
            acknowledged = chunk.records - chunk.open - chunk.failed
            if acknowledged > self._acknowledged:
                self._acknowledged = acknowledged
                self._moved_at = now
                if now - added_at >= self.SLOW_SECONDS:
                    self.on_slow_progress(chunk.delivery.topic)
            if chunk.open:
                return chunk if now - max(added_at, self._moved_at) > self._timeout_seconds else None
            self._chunks.popleft()
            self._acknowledged = 0
        return None

    def _advance(self) -> float:
        """Return the present time on a clock that leaves out suspensions of the process."""
        checked_at = self._clock()
        self._now += min(checked_at - self._checked_at, self.STEP_SECONDS)
        self._checked_at = checked_at
        return self._now
