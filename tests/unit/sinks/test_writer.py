"""The writer on a scripted session: retries, pauses, limits and rejected rows."""

import asyncio
import gc
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import pytest
from cassandra import InvalidRequest, OperationTimedOut, Unavailable

from fluvial.errors import SinkError
from fluvial.sinks.encoded_batches import EncodedBatch, EncodedBatchProtocol
from fluvial.sinks.flow_control import Backoff, CircuitBreaker
from fluvial.sinks.rows import RowBatches, row_batches
from fluvial.sinks.writer import CassandraWriter
from support.sink_rows import SMALL, expiring_rows

AT_ONCE = Backoff(0.001, 0.002)
NOW_MS = 1_760_000_000_000


class Prepared:
    """A prepared statement of the driver."""

    query_string = "INSERT …"


class Cluster:
    """Keeps prepared statements like the driver: only as long as they are referenced."""

    def __init__(self) -> None:
        self.prepared: WeakValueDictionary[bytes, Prepared] = WeakValueDictionary()

    def add_prepared(self, query_id: bytes, statement: Prepared) -> None:
        self.prepared[query_id] = statement


class ScriptedFuture:
    def __init__(self, answer: BaseException | None, later: Callable[[Callable[[], None]], None]) -> None:
        self._respond, self._later = answer, later

    def add_callbacks(self, callback: Callable[[Any], None], errback: Callable[[BaseException], None]) -> None:
        answer = self._respond
        self._later((lambda: callback(None)) if answer is None else (lambda: errback(answer)))


class ScriptedSession:
    """Responds to each request with the next item of a script, then with success, one turn of the event loop later."""

    def __init__(self, *script: BaseException | None) -> None:
        self.script = list(script)
        self.sent: list[tuple[bytes, bytes, float]] = []
        self.open = 0
        self.most_open = 0
        self.client_protocol_handler: Any = None
        self.dropped = False
        self.cluster = Cluster()

    def execute_async(self, statement: EncodedBatch, timeout: float) -> ScriptedFuture:
        rows = statement._statements_and_parameters
        self.sent.append((statement.routing_key, bytes(rows.body), timeout))
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        return ScriptedFuture(self.script.pop(0) if self.script else None, self._later)

    def prepare(self, query: str) -> Prepared:
        if self.dropped:
            raise InvalidRequest(f"unconfigured table small: {query}")
        prepared = Prepared()
        self.cluster.add_prepared(SMALL.query_id, prepared)
        return prepared

    def _later(self, call: Callable[[], None]) -> None:
        def answer() -> None:
            self.open -= 1
            call()

        asyncio.get_running_loop().call_later(0.001, answer)


def batches(partitions: int = 1) -> RowBatches:
    """Return one batch for each partition, which has too many rows to share one."""
    rows = [(f"sensor-{p}", NOW_MS + 60_000 * i, 1.0, 0, i) for p in range(partitions) for i in range(60)]
    columns, stamps = expiring_rows(rows, 1)
    plan = replace(SMALL, statement=Prepared())
    made = row_batches(plan, columns, np.arange(len(rows)), stamps, now_ms=NOW_MS, rows_per_batch=100)
    assert len(made) == partitions
    return made


def writer_on(session: ScriptedSession, failures_to_open: int = 1000, **options: Any) -> CassandraWriter:
    breaker = CircuitBreaker(failures_to_open, AT_ONCE)
    return CassandraWriter(session, timeout_seconds=7.0, backoff=AT_ONCE, breaker=breaker, **options)


async def turns(condition: Callable[[], bool]) -> None:
    """Run the event loop until a condition holds."""
    for _ in range(5000):
        if condition():
            return
        await asyncio.sleep(0.001)
    raise AssertionError("it never came to be")


async def test_batch_is_sent_with_its_routing_key_and_a_timeout() -> None:
    session = ScriptedSession()
    writer, made = writer_on(session), batches(3)
    await writer.write(made)
    assert [(key, timeout) for key, _, timeout in session.sent] == [(key, 7.0) for key in made.routing]
    assert b"".join(body for _, body, _ in session.sent) == bytes(made.body)
    assert (writer.counts.rows, writer.counts.batches, writer.counts.in_flight) == (180, 3, 0)
    assert session.client_protocol_handler is EncodedBatchProtocol


async def test_temporary_failure_is_retried_with_the_same_bytes() -> None:
    session = ScriptedSession(Unavailable("x"), OperationTimedOut(), Unavailable("x"))
    writer = writer_on(session)
    await writer.write(batches())
    assert len(session.sent) == 4
    assert len(set(session.sent)) == 1
    assert writer.counts.retries == 3


async def test_full_disk_pauses_the_writer_and_rejects_no_row(caplog: pytest.LogCaptureFixture) -> None:
    full = InvalidRequest(
        "Guardrail replica_disk_usage violated: Write request failed because disk usage exceeds failure threshold"
    )
    session = ScriptedSession(*[full] * 10)
    writer = writer_on(session, failures_to_open=3)
    assert await writer.try_write(batches()) == []
    assert (writer.counts.rows, writer.counts.rejected, writer.counts.pauses) == (60, 0, 1)
    assert "disk usage exceeds failure threshold): the sink pauses" in caplog.text


async def test_delayed_rows_expire_on_time() -> None:
    session, now = ScriptedSession(OperationTimedOut(), OperationTimedOut()), [0.0]
    made = batches()
    whole = made.ttl
    assert whole is not None
    writer = writer_on(session, clock=lambda: now[0])
    writing = asyncio.create_task(writer.write(made))
    await turns(lambda: len(session.sent) == 1)
    now[0] = 90.5
    await turns(lambda: len(session.sent) == 2)
    now[0] = 1e9
    await writing
    bodies = [body for _, body, _ in session.sent]
    size = len(bodies[0]) // len(whole)
    lived = [[int.from_bytes(b[i - 4 : i], "big") for i in range(size, len(b) + 1, size)] for b in bodies]
    assert lived == [whole.tolist(), (whole - 90).tolist(), [1] * len(whole)]
    for body in bodies[1:]:
        assert [body[i : i + size - 4] for i in range(0, len(body), size)] == [
            bodies[0][i : i + size - 4] for i in range(0, len(body), size)
        ]


class PickySession(ScriptedSession):
    """Rejects batches with any of the given source offsets; stores the offsets of accepted ones."""

    def __init__(self, *bad: int) -> None:
        super().__init__()
        self.bad = set(bad)
        self.taken: list[int] = []

    def execute_async(self, statement: EncodedBatch, timeout: float) -> ScriptedFuture:
        rows = statement._statements_and_parameters
        offsets = offsets_in(bytes(rows.body), rows.count)
        if self.bad & set(offsets):
            self.script = [InvalidRequest("Key length of 70000 is longer than maximum of 65535")]
        else:
            self.script = []
            self.taken += offsets
        return super().execute_async(statement, timeout)


def offsets_in(body: bytes, count: int) -> list[int]:
    """Return the source offsets of encoded rows of the small table, which all have the same size."""
    size = len(body) // count
    return [int.from_bytes(body[i * size :][size - 28 : size - 20], "big") for i in range(count)]


@pytest.mark.parametrize("bad", [(), (0,), (59,), (3, 4, 40), tuple(range(60))])
async def test_rejected_rows_are_isolated_and_the_others_are_written(bad: tuple[int, ...]) -> None:
    session = PickySession(*bad)
    writer = writer_on(session)
    refused = await writer.try_write(batches())
    assert [(e.row, e.stage, e.error_type) for e in refused] == [(row, "write", "InvalidRequest") for row in bad]
    assert sorted(session.taken) == [i for i in range(60) if i not in bad]
    assert (writer.counts.rows, writer.counts.rejected) == (60 - len(bad), len(bad))
    assert (writer.counts.in_flight, session.open) == (0, 0)


async def test_driver_keeps_the_statement_after_a_rejected_row() -> None:
    session, made = PickySession(7), batches()
    assert len(await writer_on(session).try_write(made)) == 1
    gc.collect()
    # A node that has lost the statement requests it by its id.
    assert session.cluster.prepared[SMALL.query_id] is made.plan.statement


async def test_write_raises_an_error_for_rejected_rows() -> None:
    with pytest.raises(SinkError, match=r"rejects 1 rows of tests.small: InvalidRequest: Key length"):
        await writer_on(PickySession(7)).write(batches())


async def test_missing_table_stops_the_write_and_rejects_no_row() -> None:
    session = ScriptedSession(*[InvalidRequest("unconfigured table small")] * 100)
    session.dropped = True
    with pytest.raises(SinkError, match=r"rejects rows of tests.small: InvalidRequest: unconfigured table small"):
        await writer_on(session).try_write(batches(5))
    assert len(session.sent) == 5


async def test_error_while_sending_is_classified() -> None:
    session = ScriptedSession()
    session.execute_async = lambda *_, **__: (_ for _ in ()).throw(TypeError("a bug"))  # type: ignore[method-assign]
    with pytest.raises(SinkError, match="TypeError: a bug"):
        await writer_on(session).write(batches())


async def test_requests_in_flight_stay_within_the_limit() -> None:
    session = ScriptedSession()
    await writer_on(session, max_in_flight=4).write(batches(20))
    assert session.most_open == 4


async def test_concurrent_writes_share_the_limit() -> None:
    session = ScriptedSession()
    writer = writer_on(session, max_in_flight=4)
    await asyncio.gather(writer.write(batches(10)), writer.write(batches(10)))
    assert session.most_open == 4
    assert writer.counts.batches == 20


async def test_during_an_outage_one_probe_at_a_time_is_sent(
    caplog: pytest.LogCaptureFixture,
) -> None:
    session = ScriptedSession(*[Unavailable("x")] * 30)
    writer = writer_on(session, failures_to_open=3, max_in_flight=8)
    seen: list[int] = []

    async def watch() -> None:
        while True:
            if writer.paused and writer.counts.in_flight < 8:
                seen.append(session.open)
            await asyncio.sleep(0.0005)

    watching = asyncio.create_task(watch())
    with caplog.at_level(logging.WARNING):
        await writer.write(batches(12))
    watching.cancel()
    assert writer.counts.batches == 12
    assert writer.counts.pauses == 1
    assert not writer.paused
    assert seen.count(1) + seen.count(0) > 0
    assert max(seen[-5:]) <= 1
    messages = [r.message for r in caplog.records if r.name == "fluvial.sinks.writer"]
    assert "the sink pauses and keeps its offsets" in messages[0]
    assert "the sink resumes" in messages[-1]


async def test_cancelled_write_sends_nothing_more() -> None:
    session = ScriptedSession(*[Unavailable("x")] * 10_000)
    writer = writer_on(session, failures_to_open=1)
    writing = asyncio.create_task(writer.write(batches(4)))
    await turns(lambda: writer.paused)
    writing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await writing
    await turns(lambda: not session.open)
    sent = len(session.sent)
    for _ in range(20):
        await asyncio.sleep(0.001)
    assert len(session.sent) == sent
    assert writer.counts.in_flight == 0


async def test_writer_without_writes_does_not_report_an_outage() -> None:
    session = ScriptedSession(*[Unavailable("x")] * 10_000)
    writer = writer_on(session, failures_to_open=1)
    writing = asyncio.create_task(writer.write(batches()))
    await turns(lambda: writer.paused)
    writing.cancel()  # a rebalance gave its partition to another sink
    await asyncio.wait([writing])
    assert (writer.paused, writer.paused_seconds) == (False, 0.0)
    again = asyncio.create_task(writer.write(batches()))
    await turns(lambda: writer.paused)
    session.script.clear()
    await again


async def test_empty_write_returns_at_once() -> None:
    session = ScriptedSession()
    columns, stamps = expiring_rows([], 1)
    await writer_on(session).write(row_batches(SMALL, columns, np.arange(0), stamps, now_ms=NOW_MS, rows_per_batch=100))
    assert session.sent == []
