"""The ingest service: a batch is answered when Kafka has acknowledged it with acks=all, or with a reason for its rejection."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from traceback import extract_tb
from typing import Any, Literal

from fluvial.diagnostics import metrics
from fluvial.diagnostics.metrics import ArrayHistogram
from fluvial.diagnostics.traces import NO_TRACING, Tracer
from fluvial.errors import FluvialError, PublishError
from fluvial.formats.avro.schema import RegistryUnavailableError
from fluvial.producers.gateway.device_times import replace_implausible_times
from fluvial.producers.gateway.validation import EventValidator, RejectedEvent, SchemaNotCachedError, ValidatedBatch
from fluvial.serving.web.keys import Grant, RateLimiter
from fluvial.transport.publisher import Publisher, publish_traced

RejectionKind = Literal["busy", "unavailable", "denied", "invalid", "too-large", "unknown-topic", "closing"]

BatchCheck = Callable[[EventValidator, int, str], ValidatedBatch]
# Batches with fewer events are checked on the event loop: a thread would cost more than it saves.
SMALL_BATCH_EVENTS = 50
# So are those that are known to be within both of these limits. They take a few milliseconds, less than the event loop would
# wait for the GIL among several threads.
MEDIUM_BATCH_EVENTS, MEDIUM_BATCH_BYTES = 1_000, 256 << 10
# While a batch waits for the rate limit of a key, it checks this often whether the gateway is closing.
MAX_SLEEP_SECONDS = 1.0
WARN_SECONDS = 3600.0

ReserveMore = Callable[[int], None]

log = logging.getLogger(__name__)


class BatchRejectedError(FluvialError):
    """A batch was rejected. None of its events are in Kafka, unless ``kind`` is "unavailable": then this is unknown."""

    def __init__(
        self, kind: RejectionKind, message: str, *, hint: str = "", retry_after_seconds: float | None = None
    ) -> None:
        super().__init__(message, hint=hint)
        self.kind = kind
        self.retry_after_seconds = retry_after_seconds


class UnknownFormatError(BatchRejectedError):
    """The body has an unknown content type or encoding."""


@dataclass(frozen=True, slots=True)
class IngestResult:
    """The result of a batch: the number of ``accepted`` (stored) events, and the ``rejected`` ones with reasons."""

    accepted: int
    rejected: tuple[RejectedEvent, ...]


class HourlyWarnings:
    """Logs each warning at most once an hour. Their texts must not contain data of senders, which would make them endless."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}

    def warn(self, message: str) -> None:
        """Log a warning, unless it was logged in the last hour."""
        now, logged_at = self._clock(), self._logged_at.get(message)
        if logged_at is None or now - logged_at >= WARN_SECONDS:
            self._logged_at[message] = now
            log.warning("%s", message)


class IngestService:
    """Accepts batches for the topics of one deployment. One instance per process handles concurrent requests.

    ``max_in_flight`` limits the events that wait for Kafka: further batches are rejected immediately, not queued, and a
    single batch with more events is too large. ``max_in_flight_bytes`` limits the size of all current batches
    (`memory`).
    """

    def __init__(
        self,
        publisher: Publisher,
        topics: Mapping[str, EventValidator],
        *,
        max_in_flight: int,
        max_in_flight_bytes: int,
        ack_timeout_seconds: float,
        events_per_second: float,
        clock_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        traces: Tracer = NO_TRACING,
    ) -> None:
        self._publisher = publisher
        self._traces = traces
        self.topics = topics
        self.max_in_flight = max_in_flight
        self.memory = MemoryBudget(max_in_flight_bytes)
        self._ack_timeout_seconds = ack_timeout_seconds
        self._rates = RateLimiter(events_per_second)
        self.clock_ms = clock_ms
        self._waiting = 0
        self._capacity_freed = asyncio.Event()
        self.closed = asyncio.Event()
        self.counts: dict[tuple[str, str], int] = {}
        self.failed_logins = 0
        self.times_replaced = 0
        self.warnings = HourlyWarnings()
        self.batch_events = ArrayHistogram(metrics.GATEWAY_BATCH_EVENTS)
        self.ack_seconds = ArrayHistogram(metrics.GATEWAY_ACK_SECONDS)

    @property
    def closing(self) -> bool:
        """Whether new batches are rejected."""
        return self.closed.is_set()

    def close(self) -> None:
        """Reject new batches from now on. Batches that were accepted are still answered."""
        self.closed.set()
        self._capacity_freed.set()

    @property
    def waiting(self) -> int:
        """The number of events that wait for Kafka's acknowledgement."""
        return self._waiting

    def correct_times(
        self, topic: str, events: list[Any], received_ms: int, source: str, numbers: Iterator[int] | None = None
    ) -> None:
        """Replace the implausible times in the events of one live message; see `replace_implausible_times`.

        ``source`` names the route or mapping in the log.
        """
        if replaced := replace_implausible_times(events, self.topics[topic], received_ms, numbers):
            self.times_replaced += replaced
            self.warnings.warn(f"{source}: the clock of a device is not set or is ahead; the time of receipt is used")

    async def wait_for_capacity(self, grant: Grant, events: int, size: int = 0) -> None:
        """Wait until a batch of this size would not be rejected as busy, for senders that support backpressure.

        Call `submit` immediately afterwards: during any other await, another batch may use the capacity.
        """
        while not self.closing:
            await self.memory.wait(size)
            if self._waiting and self._waiting + events > self.max_in_flight:
                self._capacity_freed.clear()
                await self._capacity_freed.wait()
            elif wait := self._rates.missing_seconds(grant, events):
                await asyncio.sleep(min(wait, MAX_SLEEP_SECONDS))
            else:
                return

    async def submit(
        self,
        topic: str,
        grant: Grant,
        events: int,
        check: BatchCheck,
        *,
        size: int | None = None,
        within_seconds: float | None = None,
    ) -> IngestResult:
        """Check and publish a batch, and wait for Kafka's acknowledgement. ``check`` of a large batch runs in a thread.

        ``size`` is the bytes of the batch, if they are known. ``within_seconds`` is how long the sender waits for the
        response. After that, the batch is not published.

        Raises:
            BatchRejectedError: the batch was rejected, or its state is unknown (kind "unavailable"): it may be sent again.
        """
        begin = time.monotonic()
        deadline = None if within_seconds is None else begin + within_seconds
        try:
            validator = self._admit(topic, grant, events)
            self._waiting += events
            try:
                checked = await self._run_check(check, validator, grant, events, size)
                if checked.accepted:
                    _check_deadline(deadline)
                    await self._publish(checked)
            finally:
                self._waiting -= events
                self._capacity_freed.set()
        except BatchRejectedError as e:
            self._count(topic, e.kind, events)
            raise
        self.batch_events.observe(checked.accepted)
        self.ack_seconds.observe(time.monotonic() - begin)
        self._count(topic, "accepted", checked.accepted)
        self._count(topic, "rejected", len(checked.rejected))
        return IngestResult(checked.accepted, checked.rejected)

    def _admit(self, topic: str, grant: Grant, events: int) -> EventValidator:
        if self.closing:
            raise BatchRejectedError(
                "closing", "the gateway is shutting down", hint="use another gateway", retry_after_seconds=1
            )
        if not grant.may_publish(topic):
            raise BatchRejectedError(
                "denied", f"key {grant.name} may not publish to {topic}", hint="use a key for this topic"
            )
        validator = self.topics.get(topic)
        if validator is None:
            raise BatchRejectedError(
                "unknown-topic", f"no event topic {topic}", hint=f"topics are {', '.join(sorted(self.topics))}"
            )
        if events > self.max_in_flight:
            raise BatchRejectedError(
                "too-large", f"{events:,} events; the limit is {self.max_in_flight:,}", hint="send smaller batches"
            )
        if self._waiting and self._waiting + events > self.max_in_flight:
            raise BatchRejectedError(
                "busy",
                f"{self._waiting:,} events are already waiting for Kafka",
                hint="retry later",
                retry_after_seconds=1,
            )
        wait = self._rates.wait_seconds(grant, events)
        if wait > 0:
            raise BatchRejectedError(
                "busy", f"key {grant.name} exceeds its rate limit", hint="retry later", retry_after_seconds=wait
            )
        return validator

    async def _run_check(
        self, check: BatchCheck, validator: EventValidator, grant: Grant, events: int, size: int | None
    ) -> ValidatedBatch:
        is_medium = size is not None and size <= MEDIUM_BATCH_BYTES and events <= MEDIUM_BATCH_EVENTS
        try:
            if events < SMALL_BATCH_EVENTS or is_medium:
                with contextlib.suppress(SchemaNotCachedError):
                    return check(validator, self.clock_ms(), grant.prefix)
            return await asyncio.to_thread(check, validator, self.clock_ms(), grant.prefix)
        except RegistryUnavailableError as e:
            raise BatchRejectedError("unavailable", e.message, hint="retry later", retry_after_seconds=5) from e

    async def _publish(self, checked: ValidatedBatch) -> None:
        span = self._traces.sending(checked.topic, checked.accepted)
        try:
            async with asyncio.timeout(self._ack_timeout_seconds):
                if span is None:
                    await (await self._publisher.publish(checked.topic, checked.keys, checked.values))
                else:
                    with span:
                        deliveries = await publish_traced(
                            self._publisher, checked.topic, checked.keys, checked.values, span
                        )
                        await asyncio.gather(*deliveries)
        except (PublishError, TimeoutError) as e:
            why = "Kafka did not acknowledge in time" if isinstance(e, TimeoutError) else e.message
            raise BatchRejectedError(
                "unavailable", why, hint="retry: duplicates are recognised", retry_after_seconds=5
            ) from e

    def _count(self, topic: str, outcome: str, events: int) -> None:
        known = topic if topic in self.topics else "other"
        self.counts[known, outcome] = self.counts.get((known, outcome), 0) + events


def _check_deadline(deadline: float | None) -> None:
    if deadline is not None and time.monotonic() >= deadline:
        raise BatchRejectedError(
            "unavailable", "the deadline passed before the batch was published", hint="set a longer deadline"
        )


class MemoryBudget:
    """Allows up to ``max_bytes`` bytes of batches at a time. A larger batch is allowed if there is no other."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._used = 0
        self._released = asyncio.Event()

    @property
    def used(self) -> int:
        """The number of reserved bytes."""
        return self._used

    @contextmanager
    def reserve(self, size: int = 0) -> Iterator[ReserveMore]:
        """Reserve ``size`` bytes while the block runs. The block can call the yielded function to reserve more.

        Raises:
            BatchRejectedError: the limit is reached (kind "busy"). All bytes of the block are released.
        """
        held = 0

        def grow(more: int) -> None:
            nonlocal held
            if self._used > held and self._used + more > self._max_bytes:
                raise BatchRejectedError(
                    "busy", "the gateway has reached its memory limit", hint="retry later", retry_after_seconds=1
                )
            self._used += more
            held += more

        try:
            grow(size)
            yield grow
        finally:
            self._used -= held
            self._released.set()

    async def wait(self, size: int) -> None:
        """Wait until a batch of this size fits, for streams, whose senders support backpressure."""
        while self._used and self._used + size > self._max_bytes:
            self._released.clear()
            await self._released.wait()


def log_error(source: str, error: Exception) -> None:
    """Log the type and location of an exception, without its message."""
    frames = extract_tb(error.__traceback__)[-3:]
    where = " < ".join(f"{Path(f.filename).name}:{f.lineno} {f.name}" for f in reversed(frames))
    log.error("%s: a batch failed with %s at %s", source, type(error).__name__, where)
