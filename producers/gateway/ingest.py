"""The core of the gateway, which all its protocols share: it admits, validates and publishes batches of events.

A batch is "admitted" if its sender's grant allows the topic, and the limits of rate and capacity are met. Its "check", a function
that the protocol supplies, then validates and encodes the events. The batch is answered when Kafka has acknowledged it with
acks=all, or with a reason for its rejection.

A batch with an idempotency key is published once. Its "attempt" runs in a task of its own, because Kafka may still acknowledge it
after the sender has given up. A retry waits for that attempt, gets its stored response, or publishes the failed records.
"""

import asyncio
import contextlib
import logging
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Set
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from pathlib import Path
from traceback import extract_tb
from typing import Any, Literal

import numpy as np

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ArrayHistogram
from fluvial.base.diagnostics.traces import NO_TRACING, Tracer, TraceSpan
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.deliveries import DeliveryError, hash_record
from fluvial.base.transport.publisher import Publisher, add_trace_header
from fluvial.base.web.keys import Grant, RateLimiter
from fluvial.errors import FluvialError, PublishError
from fluvial.producers.convert.privacy import PseudonymKeyError
from fluvial.producers.gateway.combining import CheckedEvents, EventList, RequestCombiner
from fluvial.producers.gateway.device_times import LiveMessages
from fluvial.producers.gateway.event_numbers import EVENT_NUMBERS
from fluvial.producers.gateway.idempotency import (
    KeysAndValues,
    RecordContents,
    Records,
    RequestId,
    ResponseStore,
    StoredResponse,
    compress_rejections,
    decompress_rejections,
)
from fluvial.producers.gateway.notices import HourlyWarnings
from fluvial.producers.gateway.timeouts import Timeouts
from fluvial.producers.gateway.validation import EventValidator, RejectedEvent, ValidatedBatch
from fluvial.producers.gateway.writer_schemas import SchemaNotCachedError

RejectionKind = Literal["busy", "unavailable", "denied", "invalid", "too-large", "unknown-topic", "closing"]

# Gets the topic's validator, the time in epoch ms, and the prefix that the sender's record keys must have.
BatchCheck = Callable[[EventValidator, int, str], ValidatedBatch]
# Batches with fewer events are checked on the event loop: a thread would cost more than it saves.
SMALL_BATCH_EVENTS = 50
# Up to this size, they are combined with those of other requests.
SMALL_BATCH_BYTES = 16 << 10
# Batches that are known to be within both of these limits are checked on the event loop too. They take a few milliseconds, less
# than the event loop would wait for the GIL among several threads.
MEDIUM_BATCH_EVENTS, MEDIUM_BATCH_BYTES = 1_000, 256 << 10
# While a batch waits for the rate limit of a key, it checks this often whether the gateway is closing.
MAX_SLEEP_SECONDS = 1.0
MAX_IDEMPOTENCY_KEY_LENGTH = 255
# The approximate size of an attempt's task and delivery, without its records.
ATTEMPT_BYTES = 8 << 10
NOT_IN_TIME = "Kafka did not acknowledge in time"

# Reserves further bytes for a request; see `MemoryBudget.reserve`.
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


class UnknownMediaTypeError(BatchRejectedError):
    """The body has an unknown content type or encoding."""


class IdempotencyConflictError(BatchRejectedError):
    """The idempotency key was used for another request."""


class UnacknowledgedError(BatchRejectedError):
    """Kafka has not acknowledged a batch. ``remainder`` has the records that have failed, if it has acknowledged others."""

    def __init__(self, message: str, remainder: Records | None = None) -> None:
        super().__init__("unavailable", message, hint="send the same request again", retry_after_seconds=5)
        self.remainder = remainder


@dataclass(slots=True)
class IngestResult:
    """The result of a batch: the number of ``accepted`` (stored) events, and the ``rejected`` ones with reasons.

    It ``is_replayed`` if an earlier request with the same idempotency key has stored the events.
    """

    accepted: int
    rejected: tuple[RejectedEvent, ...]
    is_replayed: bool = False


@dataclass(slots=True)
class _Batch:
    """The arguments of `IngestService.submit`. Times are those of `time.monotonic`."""

    topic: str
    grant: Grant
    events: int
    check: BatchCheck
    size: int | None
    begin: float
    deadline: float | None


@dataclass(frozen=True, slots=True)
class _Attempt:
    """The task that publishes a batch with an idempotency key, and the checksum of its request."""

    checksum: int
    task: "asyncio.Task[IngestResult]"


def build_request_id(key: str, *contents: bytes) -> RequestId:
    """Return the id of a request with an idempotency key. ``contents`` are all that decides its events.

    Raises:
        BatchRejectedError: the key is empty or too long.
    """
    if not 0 < len(key) <= MAX_IDEMPOTENCY_KEY_LENGTH:
        raise BatchRejectedError(
            "invalid", f"an Idempotency-Key must have 1 to {MAX_IDEMPOTENCY_KEY_LENGTH} characters", hint="use a UUID"
        )
    checksum = 0
    for content in contents:
        checksum = zlib.crc32(content, checksum)
    return RequestId(key, checksum)


class IngestService:
    """Accepts batches for the topics of one deployment. One instance per process handles concurrent requests.

    ``max_in_flight`` limits the events that wait for Kafka: further batches are rejected immediately, not queued, and a
    single batch with more events is too large. ``max_in_flight_bytes`` limits the size of all current batches
    (`memory`). ``responses`` keeps the responses to batches with an idempotency key.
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
        responses: ResponseStore | None = None,
    ) -> None:
        self.responses = responses or ResponseStore(max_in_flight_bytes)
        self._attempts: dict[bytes, _Attempt] = {}
        self._publisher = publisher
        self._traces = traces
        self.topics = topics
        #: The full names of the topics whose tables `fluvial apply` has removed.
        self.removed_topics: Set[str] = frozenset()
        self.max_in_flight = max_in_flight
        self.memory = MemoryBudget(max_in_flight_bytes)
        self._timeouts = Timeouts(ack_timeout_seconds)
        self._rates = RateLimiter(events_per_second)
        self.clock_ms = clock_ms
        self._waiting = 0
        self._capacity_freed = asyncio.Event()
        self.closed = asyncio.Event()
        self.counts: dict[tuple[str, str], int] = {}
        self.failed_logins = 0
        self.warnings = HourlyWarnings()
        self.live_messages = LiveMessages(self.warnings)
        self._combiner = RequestCombiner(clock_ms)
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
        request_id: RequestId | None = None,
    ) -> IngestResult:
        """Check and publish a batch, and wait for Kafka's acknowledgement. ``check`` of a large batch runs in a thread.

        ``size`` is the bytes of the batch, if they are known. ``within_seconds`` is how long the sender waits for the
        response. After that, the batch is not published. Of all batches with one ``request_id``, only one is published.

        Raises:
            BatchRejectedError: the batch was rejected, or its state is unknown (kind "unavailable"): it may be sent again.
        """
        begin = time.monotonic()
        deadline = None if within_seconds is None else begin + within_seconds
        batch = _Batch(topic, grant, events, check, size, begin, deadline)
        try:
            if request_id is None:
                return await self._start(batch, partial(self._ingest, batch))
            return await self._submit_once(batch, request_id)
        except BatchRejectedError as e:
            self._count(topic, e.kind, events)
            raise

    async def _submit_once(self, batch: _Batch, request_id: RequestId) -> IngestResult:
        """Handle a batch with an idempotency key: wait for a running attempt, replay a stored response, or start an attempt."""
        digest = self.responses.compute_digest(batch.grant.name, batch.topic, request_id.key)
        if attempt := self._attempts.get(digest):
            _require_same_content(request_id, attempt.checksum)
            return replace(await self._wait_for_kafka(asyncio.shield(attempt.task)), is_replayed=True)
        response = self.responses.find(digest)
        if response is None:
            ingest = partial(self._ingest_once, batch, digest, request_id)
        else:
            _require_same_content(request_id, response.checksum)
            if response.unacknowledged is None:
                return _replay(response)
            ingest = partial(self._complete, batch, digest, response)
        task = asyncio.create_task(self._start(batch, ingest))
        self._attempts[digest] = _Attempt(request_id.checksum, task)
        task.add_done_callback(partial(self._end_attempt, digest))
        return await self._wait_for_kafka(asyncio.shield(task))

    def _end_attempt(self, digest: bytes, task: "asyncio.Task[IngestResult]") -> None:
        del self._attempts[digest]
        if not task.cancelled():
            task.exception()  # mark it as retrieved: no request may wait for it any more

    def _start(
        self, batch: _Batch, ingest: Callable[[EventValidator], Awaitable[IngestResult]]
    ) -> Coroutine[Any, Any, IngestResult]:
        """Admit a batch at once, before another can use the capacity. Return the coroutine that ingests it."""
        validator = self._admit(batch.topic, batch.grant, batch.events)
        self._waiting += batch.events
        return self._finish(batch, partial(ingest, validator))

    async def _finish(self, batch: _Batch, ingest: Callable[[], Awaitable[IngestResult]]) -> IngestResult:
        try:
            result = await ingest()
        finally:
            self._waiting -= batch.events
            self._capacity_freed.set()
        self.batch_events.observe(result.accepted)
        self.ack_seconds.observe(time.monotonic() - batch.begin)
        self._count(batch.topic, "accepted", result.accepted)
        self._count(batch.topic, "rejected", len(result.rejected))
        return result

    async def _ingest(self, batch: _Batch, validator: EventValidator) -> IngestResult:
        contents, notes, rejected = await self._run_check(batch, validator)
        if len(contents):
            _check_deadline(batch.deadline)
            await self._publish(validator.topic, Records(contents, notes.headers), self._timeouts)
        return IngestResult(len(contents), rejected)

    async def _ingest_once(
        self, batch: _Batch, digest: bytes, request_id: RequestId, validator: EventValidator
    ) -> IngestResult:
        """Check and publish a batch with an idempotency key for the first time, with retry ids, and store its response."""
        contents, notes, rejected = await self._run_check(batch, validator)
        _require_event_numbers(request_id, len(contents) + len(rejected))
        records = Records(contents, notes.complete_headers(partial(request_id.list_retry_ids, batch.grant.name)))
        response = StoredResponse(request_id.checksum, len(records), compress_rejections(rejected), records or None)
        await self._publish_and_store(batch, validator.topic, digest, response)
        return IngestResult(len(records), rejected)

    async def _complete(
        self, batch: _Batch, digest: bytes, response: StoredResponse, validator: EventValidator
    ) -> IngestResult:
        """Publish the records that an earlier attempt has failed to publish, and return that attempt's result."""
        await self._publish_and_store(batch, validator.topic, digest, response)
        return IngestResult(response.accepted, decompress_rejections(response.rejections))

    async def _publish_and_store(self, batch: _Batch, topic: str, digest: bytes, response: StoredResponse) -> None:
        """Publish the unacknowledged records of a response, and store it with those that remain."""
        sender, size = batch.grant.name, ATTEMPT_BYTES + response.size
        self._reserve_response(sender, size)
        try:
            if response.unacknowledged is not None:
                _check_deadline(batch.deadline)
                await self._publish(topic, response.unacknowledged)
            self.responses.add(
                sender, digest, StoredResponse(response.checksum, response.accepted, response.rejections)
            )
        except UnacknowledgedError as e:
            if e.remainder is not None:
                self.responses.add(sender, digest, replace(response, unacknowledged=e.remainder))
            raise
        finally:
            self.responses.release(sender, size)

    def _reserve_response(self, sender: str, size: int) -> None:
        if self.responses.reserve(sender, size):
            return
        if size > self.responses.largest_share:
            raise BatchRejectedError(
                "too-large", "the batch exceeds the gateway's memory for idempotency keys", hint="send smaller batches"
            )
        self.warnings.warn(
            "requests with an Idempotency-Key are refused for lack of memory; raise gateway.idempotency_bytes"
        )
        raise BatchRejectedError(
            "busy",
            f"key {sender} has used its share of the gateway's memory for idempotency keys",
            hint="retry later, or raise gateway.idempotency_bytes",
            retry_after_seconds=5,
        )

    def _admit(self, topic: str, grant: Grant, events: int) -> EventValidator:
        """Return the validator of a topic, or reject the batch if the sender's rights or a limit do not allow it."""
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
        if validator.topic in self.removed_topics:
            raise BatchRejectedError("unknown-topic", f"the table {topic} was removed", hint="send to another table")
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

    async def _run_check(self, batch: _Batch, validator: EventValidator) -> CheckedEvents:
        """Return the records of a batch's valid events, their headers, and the rejected events. Small batches are combined."""
        is_small = batch.events < SMALL_BATCH_EVENTS and (batch.size or 0) <= SMALL_BATCH_BYTES
        if not is_small or not isinstance(batch.check, EventList):
            await self._combiner.let_earlier_requests_pass()
        else:
            combined = self._combiner.add(validator, batch.check, batch.grant.prefix)
            if combined is not None and (checked := await combined) is not None:
                return checked
        alone = await self._check_alone(batch, validator)
        return (
            alone.list_records() if is_small else KeysAndValues(alone.keys, alone.values),
            alone.notes,
            alone.rejected,
        )

    async def _check_alone(self, batch: _Batch, validator: EventValidator) -> ValidatedBatch:
        is_medium = batch.size is not None and batch.size <= MEDIUM_BATCH_BYTES and batch.events <= MEDIUM_BATCH_EVENTS
        try:
            if batch.events < SMALL_BATCH_EVENTS or is_medium:
                with contextlib.suppress(SchemaNotCachedError):
                    return batch.check(validator, self.clock_ms(), batch.grant.prefix)
            return await asyncio.to_thread(batch.check, validator, self.clock_ms(), batch.grant.prefix)
        except (RegistryUnavailableError, PseudonymKeyError) as e:
            raise BatchRejectedError("unavailable", e.message, hint="retry later", retry_after_seconds=5) from e

    async def _wait_for_kafka[T](self, acknowledgement: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(self._timeouts.seconds):
                return await acknowledgement
        except TimeoutError as e:
            raise UnacknowledgedError(NOT_IN_TIME) from e

    async def _publish(self, topic: str, records: Records, timeouts: Timeouts | None = None) -> None:
        """Return when Kafka has acknowledged all records.

        Raises:
            UnacknowledgedError: all have an outcome, and some have failed. Or their time in ``timeouts`` has passed.
        """
        span = self._traces.sending(topic, len(records))
        outcome = None
        if span is None and isinstance(records.contents, list):
            outcome = self._publisher.publish_at_once(topic, records.contents, records.headers)
        if outcome is None:
            publishing = self._publish_columns(topic, records, span)
            await (publishing if timeouts is None else self._wait_for_kafka(publishing))
            return
        if timeouts is not None:
            timeouts.watch(outcome)
        try:
            await outcome
        except TimeoutError as e:
            raise UnacknowledgedError(NOT_IN_TIME) from e
        except PublishError as e:
            raise UnacknowledgedError(e.message, _find_remainder(records, e)) from e

    async def _publish_columns(self, topic: str, records: Records, span: TraceSpan | None) -> None:
        columns = _as_columns(records.contents)
        headers = add_trace_header(records.headers, len(records), span)
        try:
            with span or contextlib.nullcontext():
                await (await self._publisher.publish(topic, columns.keys, columns.values, headers=headers))
        except PublishError as e:
            raise UnacknowledgedError(e.message, _find_remainder(records, e)) from e

    def _count(self, topic: str, outcome: str, events: int) -> None:
        known = topic if topic in self.topics else "other"
        self.counts[known, outcome] = self.counts.get((known, outcome), 0) + events


def _require_same_content(request_id: RequestId, checksum: int) -> None:
    if request_id.checksum != checksum:
        raise IdempotencyConflictError(
            "invalid", "this Idempotency-Key was used with another body", hint="use a new key"
        )


def _require_event_numbers(request_id: RequestId, events: int) -> None:
    if request_id.event_numbers is not None and (count := len(request_id.event_numbers.numbers)) != events:
        raise BatchRejectedError(
            "invalid", f"{EVENT_NUMBERS} has {count:,} numbers for {events:,} events", hint="give each event one"
        )


def _replay(response: StoredResponse) -> IngestResult:
    return IngestResult(response.accepted, decompress_rejections(response.rejections), is_replayed=True)


def _as_columns(records: RecordContents) -> KeysAndValues:
    if isinstance(records, KeysAndValues):
        return records
    keys, values = zip(*records, strict=True)
    return KeysAndValues(spans_from_strings(keys), spans_from_strings(values))


def _find_remainder(records: Records, error: PublishError) -> Records | None:
    """Return the records that have failed with an error, or None unless it is known that Kafka has others."""
    if not isinstance(error, DeliveryError) or error.failed_hashes is None or len(error.failed_hashes) == len(records):
        return None
    failed_hashes = Counter(error.failed_hashes)
    columns = _as_columns(records.contents)
    hashes = list(map(hash_record, columns.keys.as_iterable(), columns.values.as_iterable(), strict=True))
    has_failed = np.zeros(len(hashes), np.bool_)
    for row in reversed(range(len(hashes))):  # of equal records, the last ones fail
        if failed_hashes[hashes[row]]:
            failed_hashes[hashes[row]] -= 1
            has_failed[row] = True
    if failed_hashes.total():
        return None
    headers = {name: list(compress(values, has_failed)) for name, values in records.headers.items()}
    return Records(KeysAndValues(columns.keys.take(has_failed), columns.values.take(has_failed)), headers)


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
