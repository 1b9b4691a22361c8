"""Writes the sink's encoded rows to Cassandra as CQL batches, with flow control and retries, and finds the rows that it rejects.

Callers await `CassandraWriter.write` or `try_write`. Each call is a "job", which is sent in "parts": one for each batch, and two
halves for each part that Cassandra calls invalid. Responses arrive in the driver's thread, which hands them to the event loop.
While Cassandra is unavailable, only single requests ("probes") are sent, until one succeeds.
"""

import asyncio
import contextlib
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Any

from cassandra.cluster import Session

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ArrayHistogram
from fluvial.base.formats.columnar.records import RowError
from fluvial.errors import SinkError
from fluvial.settings import CassandraSettings
from fluvial.sinks.bursts import BatchRequest, BurstSender
from fluvial.sinks.encoded_batches import EncodedBatch, EncodedBatchProtocol, EncodedBatchRows
from fluvial.sinks.flow_control import (
    AdaptiveLimit,
    Backoff,
    CircuitBreaker,
    FailureAction,
    action_for,
    correction_for,
    describe_failure,
)
from fluvial.sinks.rows import InsertPlan, RowBatches

log = logging.getLogger(__name__)

REMINDER_SECONDS = 30.0
# Responses are collected for this long per request in flight, so that the requests that follow them are sent in bursts.
COLLECT_SECONDS = 0.0001
SLOW_WRITE_SECONDS = 5.0


@dataclass(slots=True)
class WriterCounts:
    """The counters of a writer. ``limit`` and ``in_flight`` are the present numbers of allowed and of unanswered requests.

    Cassandra has acknowledged ``rows``, of which ``bulk_loaded`` were streamed as SSTables, and rejected ``rejected`` rows. The
    ``expired`` rows were past their retention, and the ``superseded`` ones had a newer version, so neither were sent. ``pauses``
    counts the outages of Cassandra.
    """

    rows: int = 0
    bulk_loaded: int = 0
    rejected: int = 0
    batches: int = 0
    retries: int = 0
    expired: int = 0
    superseded: int = 0
    limit: int = 0
    in_flight: int = 0
    pauses: int = 0

    def add_bulk_loaded(self, batches: RowBatches) -> None:
        """Count rows that were streamed instead of written."""
        self.rows += batches.rows
        self.bulk_loaded += batches.rows
        self.expired += batches.expired
        self.superseded += batches.superseded


class _Write:
    """A job: one call of `CassandraWriter.try_write`.

    Attributes:
        open: the number of parts that are neither acknowledged nor rejected yet.
        refused: the rows that Cassandra has rejected.
        checked: the task that checks, after the first invalid part, whether the table has changed.
        tasks: the running tasks that retry or halve parts.
    """

    __slots__ = ("batches", "begun", "checked", "done", "open", "refused", "tasks")

    def __init__(self, batches: RowBatches, done: "asyncio.Future[None]", started: float) -> None:
        self.batches = batches
        self.begun = started
        self.done = done
        self.open = len(batches)
        self.refused: list[RowError] = []
        self.checked: asyncio.Task[None] | None = None
        self.tasks: set[asyncio.Task[None]] = set()

    def parts(self) -> Iterator["_RowRange"]:
        batches, first = self.batches, 0
        for routing, rows, (start, end) in zip(batches.routing, batches.counts, pairwise(batches.bounds), strict=True):
            yield _RowRange(self, routing, first, rows, batches.body[start:end])
            first += rows

    def settle(self) -> None:
        """Count one part as acknowledged or rejected. The last one completes the job."""
        self.open -= 1
        if self.open == 0 and not self.done.done():
            self.done.set_result(None)

    def fail(self, error: BaseException) -> None:
        if not self.done.done():
            self.done.set_exception(error)


class _RowRange:
    """Some rows of a job that are sent together: a batch, or a half of a rejected one."""

    __slots__ = ("body", "first", "job", "routing", "rows")

    def __init__(self, job: _Write, routing: bytes, first: int, rows: int, body: memoryview) -> None:
        self.job, self.routing, self.first, self.rows, self.body = job, routing, first, rows, body

    def halves(self) -> "tuple[_RowRange, _RowRange]":
        """Return the two halves; the invalid rows are in one of them, or in both."""
        b, middle = self.job.batches, self.first + self.rows // 2
        start, cut, end = (int(b.starts[i]) for i in (self.first, middle, self.first + self.rows))
        return (
            _RowRange(self.job, self.routing, self.first, self.rows // 2, b.body[start:cut]),
            _RowRange(self.job, self.routing, middle, self.rows - self.rows // 2, b.body[cut:end]),
        )


# What was sent, attempt, when it was sent, and the error.
_Response = tuple[_RowRange, int, float, BaseException | None]


class CassandraWriter:
    """Writes row batches through one session, with as many in flight as Cassandra can handle.

    A batch that fails temporarily is retried indefinitely, with the same write timestamps. After
    `CircuitBreaker.failures_to_open` consecutive failures, only one probe at a time is sent, which the log and `counts`
    report. A batch that Cassandra calls invalid is halved until its invalid rows are isolated. Everything runs in the event
    loop, except for the driver's I/O.
    """

    def __init__(
        self,
        session: Any,
        *,
        max_in_flight: int = 256,
        timeout_seconds: float = 10.0,
        backoff: Backoff = Backoff(),  # noqa: B008 — frozen
        breaker: CircuitBreaker | None = None,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        """Use a session of `fluvial.base.cassandra.connect` for writing, and set its protocol handler."""
        session.client_protocol_handler = EncodedBatchProtocol
        self._session = session
        self._timeout = timeout_seconds
        # Simulated sessions have no connections.
        self._bursts = BurstSender(session, timeout_seconds, self._execute) if isinstance(session, Session) else None
        self._limit = AdaptiveLimit(max_in_flight)
        self._backoff = backoff
        self._clock = clock
        self._rng = rng or random.Random()  # noqa: S311 — jitter
        self._breaker = breaker or CircuitBreaker(rng=self._rng)
        self._in_flight = 0
        self._writing = 0
        self._moved = asyncio.Event()
        self._answers: deque[_Response] = deque()
        self._woken = False
        self._reminded = 0.0
        self._counts = WriterCounts()
        #: Called with the name of a table when a write that has taken `SLOW_WRITE_SECONDS` advances, or has to retry.
        self.on_slow_progress: Callable[[str], None] = lambda table: None
        self.write_seconds = ArrayHistogram(metrics.SINK_WRITE_SECONDS)
        self.batch_rows = ArrayHistogram(metrics.SINK_BATCH_ROWS)

    @property
    def counts(self) -> WriterCounts:
        """The current counters."""
        self._counts.limit = self._limit.allowed
        self._counts.in_flight = self._in_flight
        return self._counts

    @property
    def paused_seconds(self) -> float:
        """For how many seconds only probes have been sent; 0 if the writer is not paused."""
        since = self._breaker.open_since
        return max(0.0, self._clock() - since) if self.paused and since is not None else 0.0

    @property
    def paused(self) -> bool:
        """Whether Cassandra is unavailable, so that only probes are sent. Always false while there is nothing to write."""
        return self._writing > 0 and self._probing

    @property
    def _probing(self) -> bool:
        return self._breaker.open_since is not None

    async def write(self, batches: RowBatches) -> None:
        """Write all rows; return when Cassandra has acknowledged them. Cancelling abandons the unfinished ones.

        Raises:
            SinkError: Cassandra rejects rows, or returns a permanent error.
        """
        refused = await self.try_write(batches)
        if refused:
            message = f"Cassandra rejects {len(refused)} rows of {batches.plan.keyspace}.{batches.plan.name}"
            raise SinkError(f"{message}: {refused[0].message}", hint="the other rows were written")

    async def try_write(self, batches: RowBatches) -> list[RowError]:
        """Write all rows, and return those that Cassandra rejects, in order and with its reasons.

        Raises:
            SinkError: Cassandra returns a permanent error.
        """
        self._counts.expired += batches.expired
        self._counts.superseded += batches.superseded
        if not len(batches):
            return []
        job = _Write(batches, asyncio.get_running_loop().create_future(), self._clock())
        self._writing += 1
        try:
            await self._send_all(job)
            await job.done
            return sorted(job.refused, key=lambda e: e.row)
        finally:
            self._writing -= 1
            job.done.cancel()
            for task in (*job.tasks, *([job.checked] if job.checked else [])):
                task.cancel()

    async def _send_all(self, job: _Write) -> None:
        parts = job.parts()
        try:
            for part in parts:
                await self._admit(job)
                if job.done.done():
                    return
                requests = [self._start_request(part, 1)]
                requests += [self._start_request(other, 1) for other in islice(parts, self._room())]
                if self._bursts is not None:
                    self._bursts.send(requests)
                    continue
                for request in requests:
                    self._execute(request)
        finally:
            self._moved.set()

    def _room(self) -> int:
        """Return how many more batches may be sent now."""
        allowed = 1 if self._probing else self._limit.allowed
        return max(allowed - self._in_flight, 0)

    async def _admit(self, job: _Write) -> None:
        """Wait until another batch may be sent."""
        while not job.done.done():
            wait = self._breaker.wait_seconds(self._clock())
            if wait == 0 and self._room():
                if self._probing:
                    self._breaker.take_probe(self._clock())
                return
            self._moved.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait or None):
                    await self._moved.wait()

    def _start_request(self, part: _RowRange, attempt: int) -> BatchRequest:
        """Count a batch as in flight, and return the request that the caller must send."""
        loop = asyncio.get_running_loop()
        sent_at = self._clock()
        # A row that arrives late must not outlive its newer version, which may have expired meanwhile.
        if waited := int(sent_at - part.job.begun):
            part.job.batches.shorten(part.first, part.rows, waited)

        def answered(error: BaseException | None) -> None:
            # Runs in the driver's thread. One wake-up of the event loop handles many responses.
            self._answers.append((part, attempt, sent_at, error))
            if not self._woken:
                self._woken = True
                with contextlib.suppress(RuntimeError):  # the event loop is closed: the response is not needed
                    loop.call_soon_threadsafe(loop.call_later, COLLECT_SECONDS * self._in_flight, self._handle_answers)

        self._in_flight += 1
        statements = part.job.batches.count_statements(part.first, part.rows)
        return BatchRequest(part.job.batches.plan.keyspace, part.routing, statements, part.body, answered)

    def _execute(self, request: BatchRequest) -> None:
        statement = EncodedBatch(
            request.keyspace, request.routing_key, EncodedBatchRows(request.statements, request.body)
        )
        try:
            future = self._session.execute_async(statement, timeout=self._timeout)
        except Exception as e:  # noqa: BLE001 — classified like every other failure
            request.answered(e)
            return
        future.add_callbacks(lambda _: request.answered(None), request.answered)

    def _handle_answers(self) -> None:
        self._woken = False
        in_flight = self._in_flight
        while self._answers:
            self._answered(*self._answers.popleft(), in_flight)

    def _answered(
        self, part: _RowRange, attempt: int, sent_at: float, error: BaseException | None, in_flight: int
    ) -> None:
        """Handle the response to a part: count a success, or else retry the part, halve it, or fail its job."""
        now = self._clock()
        self._in_flight -= 1
        self._moved.set()
        job = part.job
        if now - job.begun >= SLOW_WRITE_SECONDS:
            self.on_slow_progress(job.batches.plan.name)
        if error is None:
            self._limit.answered(sent_at, now, in_flight)
            self._resumed(self._breaker.succeeded(now))
            self._counts.batches += 1
            self._counts.rows += part.rows
            self.write_seconds.observe(now - sent_at)
            self.batch_rows.observe(part.rows)
            job.settle()
            return
        action = action_for(error)
        if action is FailureAction.REFUSED:
            job.fail(_refused(job, error))
            return
        if action is FailureAction.INVALID:
            self._resumed(self._breaker.succeeded(now))
            if not job.done.done():
                self._begin(job, self._isolate(part, error))
            return
        if action is FailureAction.OVERLOADED:
            self._limit.overloaded(sent_at, now)
        if self._breaker.failed(now):
            self._counts.pauses += 1
            self._reminded = now
            log.warning("Cassandra is unavailable (%s): the sink pauses and keeps its offsets", describe_failure(error))
        elif self._probing and now - self._reminded >= REMINDER_SECONDS:
            self._reminded = now
            since = now - (self._breaker.open_since or now)
            log.warning("Cassandra is still unavailable after %.0f s (%s)", since, describe_failure(error))
        if not job.done.done():
            self._counts.retries += 1
            self._begin(job, self._again(part, attempt))

    def _begin(self, job: _Write, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        job.tasks.add(task)
        task.add_done_callback(job.tasks.discard)

    async def _again(self, part: _RowRange, attempt: int) -> None:
        if not self._probing:
            await asyncio.sleep(self._backoff.seconds(attempt, self._rng))
        await self._admit(part.job)
        if not part.job.done.done():
            self._execute(self._start_request(part, attempt + 1))

    async def _isolate(self, part: _RowRange, error: BaseException) -> None:
        """Send the halves of an invalid part. A single row is rejected, unless the table has changed."""
        job = part.job
        if job.checked is None:
            job.checked = asyncio.create_task(self._check_table(job))
        await asyncio.shield(job.checked)
        if job.done.done():
            return
        if part.rows == 1:
            row = int(job.batches.source[part.first])
            job.refused.append(RowError(row, "write", type(error).__name__, describe_failure(error)))
            self._counts.rejected += 1
            job.settle()
            return
        job.open += 1
        for half in part.halves():
            await self._admit(job)
            if not job.done.done():
                self._execute(self._start_request(half, 1))

    async def _check_table(self, job: _Write) -> None:
        """Fail the job if its statement can no longer be prepared: then the table has changed, and the rows are valid."""
        attempt = 0
        while not job.done.done():
            attempt += 1
            try:
                await asyncio.to_thread(self._prepare_again, job.batches.plan)
            except Exception as e:  # noqa: BLE001 — classified like every other failure
                if action_for(e) in (FailureAction.INVALID, FailureAction.REFUSED):
                    job.fail(_refused(job, e))
                    return
                await asyncio.sleep(self._backoff.seconds(attempt, self._rng))
            else:
                return

    def _prepare_again(self, plan: InsertPlan) -> None:
        self._session.prepare(plan.statement.query_string)
        # The driver finds a statement by the object that was prepared last, and only while it is referenced.
        self._session.cluster.add_prepared(plan.query_id, plan.statement)

    def _resumed(self, paused_seconds: float | None) -> None:
        if paused_seconds is not None:
            log.warning("Cassandra is available again after %.1f s: the sink resumes", paused_seconds)


def _refused(job: _Write, error: BaseException) -> SinkError:
    plan = job.batches.plan
    return SinkError(
        f"Cassandra rejects rows of {plan.keyspace}.{plan.name}: {describe_failure(error)}",
        hint=f"{correction_for(error)}; no row was skipped, the sink continues with the same ones",
    )


def create_writer(session: Any, cassandra: CassandraSettings, max_in_flight: int) -> CassandraWriter:
    """Return a writer with the timeout, the clock and the random numbers of the settings."""
    clients = cassandra.clients
    timeout_seconds = cassandra.request_timeout_seconds
    return CassandraWriter(
        session, max_in_flight=max_in_flight, timeout_seconds=timeout_seconds, clock=clients.clock, rng=clients.rng
    )
