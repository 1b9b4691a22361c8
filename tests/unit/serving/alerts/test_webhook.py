"""The webhook: body, signature and retries; order per key; only delivered alerts count as finished."""

import asyncio
import hashlib
import hmac
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from aiokafka import TopicPartition
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.diagnostics.logs import set_up_logging
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.alert_consumer import AlertConsumer, PendingAlert
from fluvial.base.transport.fetch import FinishedPrefix
from fluvial.errors import PublishError, TransportError
from fluvial.serving.alerts.delivery import (
    Accepted,
    AlertDelivery,
    PostOutcome,
    Rejected,
    RetryForHours,
    RetryLater,
    Webhook,
    alert_dead_letter,
    delay,
    idempotency_key,
    outcome,
    signature,
)
from fluvial.settings import AlertSettings, KafkaSettings
from fluvial.stream_apps.declare.alerts import ALERT, ROW_HEADER
from support.commands import restored_logging
from support.transport import eventually

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
SCHEMA = load_schema(ALERT)
WRITER = DatumWriter(SCHEMA, 1)


def alert(key: str = "s1,temperature", state: str = "firing", start: int = 1_767_225_600_000) -> dict[str, Any]:
    return {
        "rule": "hot", "key": key, "window_start": start, "window_end": start + 60_000, "state": state,
        "severity": "critical", "pipeline": "sensor_minute", "measure": "mean", "value": 40.5, "score": float("inf"),
        "bound": 30.0, "resolved_at": None if state == "firing" else start + 120_000,
        "resolved_value": None if state == "firing" else 20.0, "peak": 41.0, "generation": 0, "source_partition": 1,
        "source_offset": 7,
    }  # fmt: skip


def record(n: int, key: str) -> Any:
    value = WRITER.write(alert(key, start=n))
    return SimpleNamespace(
        topic="fluvial.alerts", partition=0, offset=n, key=key.encode(), value=value, timestamp=5, headers=()
    )


async def test_token_in_the_url_reaches_neither_the_log_nor_a_dead_letter(capsys: pytest.CaptureFixture[str]) -> None:
    transport = httpx.MockTransport(lambda request: httpx.Response(400, text=f"cannot POST {request.url}"))
    hook = Webhook(AlertSettings(webhook_url="http://127.0.0.1/hooks/t0ken?key=t0ken"), transport)
    with restored_logging():
        set_up_logging("debug", "json")
        rejection = await hook.post(alert(), 1)
        await hook.close()
    logged = capsys.readouterr().err
    assert "HTTP Request: POST" in logged
    assert "cannot POST" in rejection.reason
    assert "t0ken" not in logged + rejection.reason


def test_alert_is_posted_as_signed_json_with_stable_idempotency_key() -> None:
    seen: list[httpx.Request] = []

    def answer(request: httpx.Request) -> httpx.Response:
        seen.append(request)
        return httpx.Response(204)

    async def post() -> list[PostOutcome]:
        s = AlertSettings(webhook_url="http://here/alerts", webhook_secret="s3cret")  # type: ignore[arg-type]
        hook = Webhook(s, httpx.MockTransport(answer))
        try:
            return [
                await hook.post(alert(), 1),
                await hook.post(alert(), 2),
                await hook.post(alert(state="resolved"), 1),
            ]
        finally:
            await hook.close()

    assert asyncio.run(post()) == [Accepted()] * 3
    body = json.loads(seen[0].content)
    assert body["window_start"] == "2026-01-01T00:00:00.000Z"
    assert (body["value"], body["score"], body["resolved_at"]) == (40.5, None, None)
    assert json.loads(seen[2].content)["resolved_at"] == "2026-01-01T00:02:00.000Z"
    for request in seen:
        signed = request.headers["fluvial-timestamp"].encode() + b"." + request.content
        assert (
            request.headers["fluvial-signature"] == "sha256=" + hmac.new(b"s3cret", signed, hashlib.sha256).hexdigest()
        )
    first, again, resolved = (r.headers["idempotency-key"] for r in seen)
    assert first == again == idempotency_key(alert())
    assert resolved != first
    # After a correction, the alert can be in the same state again.
    assert idempotency_key(alert() | {"source_offset": 12_345}) != first
    assert [r.headers["fluvial-attempt"] for r in seen] == ["1", "2", "1"]


@pytest.mark.parametrize(
    ("status", "headers", "expected"),
    [
        (200, {}, Accepted()),
        (202, {}, Accepted()),
        (500, {}, RetryLater("HTTP 500: why", None)),
        (503, {"retry-after": "7"}, RetryLater("HTTP 503: why", 7.0)),
        (429, {"retry-after": "Sun, 01 Mar 2026 12:00:30 GMT"}, RetryLater("HTTP 429: why", 30.0)),
        (429, {"retry-after": "soon"}, RetryLater("HTTP 429: why", None)),
        (408, {}, RetryLater("HTTP 408: why", None)),
        (400, {}, Rejected("HTTP 400: why")),
        (401, {}, RetryForHours("HTTP 401: why")),
        (404, {}, RetryForHours("HTTP 404: why")),
        (410, {}, Rejected("HTTP 410: why")),
        (301, {"location": "http://elsewhere"}, Rejected("HTTP 301: why")),
    ],
)
def test_response_is_accepted_retried_or_rejected(status: int, headers: dict[str, str], expected: PostOutcome) -> None:
    assert outcome(status, headers, "why", NOW) == expected


@pytest.mark.parametrize(
    ("header", "row"),
    [
        (b'{"sum":12345678901234567890.10}', b'{"sum":12345678901234567890.10}'),
        (None, b"null"),
        (b'1,"state":"resolved"', b"null"),
        (b"\xff", b"null"),
    ],
)
async def test_body_ends_with_the_row_of_the_record(header: bytes | None, row: bytes) -> None:
    bodies: list[bytes] = []

    def answer(request: httpx.Request) -> httpx.Response:
        bodies.append(request.content)
        return httpx.Response(204)

    settings = AlertSettings(webhook_url="http://here")
    hook = Webhook(settings, httpx.MockTransport(answer))
    deliverer = AlertDelivery(hook, settings, never)
    waiting = PendingAlert(record(0, "a"), FinishedPrefix(0))
    waiting.record.headers = [(ROW_HEADER, header)] if header else []
    await deliverer.put(waiting)
    running = asyncio.create_task(deliverer.run())
    await eventually(lambda: deliverer.delivered == 1)
    running.cancel()
    await hook.close()
    assert bodies[0].endswith(b',"row":%s}' % row)
    assert list(json.loads(bodies[0])) == [*alert(), "row"]


def test_connection_error_is_retried() -> None:
    def answer(request: httpx.Request) -> httpx.Response:
        raise httpx.ConnectError("connection refused")

    async def post() -> PostOutcome:
        hook = Webhook(AlertSettings(webhook_url="http://here"), httpx.MockTransport(answer))
        try:
            return await hook.post(alert(), 1)
        finally:
            await hook.close()

    assert asyncio.run(post()) == RetryLater("ConnectError: connection refused")


async def test_rotated_secret_signs_the_next_alert(tmp_path: Path) -> None:
    signed: list[bool] = []
    file = tmp_path / "secret"

    def answer(request: httpx.Request) -> httpx.Response:
        stamp = int(request.headers["Fluvial-Timestamp"])
        signed.append(request.headers["Fluvial-Signature"] == signature(file.read_text(), stamp, request.content))
        return httpx.Response(200)

    file.write_text("old")
    hook = Webhook(AlertSettings(webhook_url="http://here", webhook_secret_file=file), httpx.MockTransport(answer))
    await hook.post(alert(), 1)
    file.write_text("new")
    await hook.post(alert(), 1)
    assert signed == [True, True]
    file.unlink()
    assert isinstance(await hook.post(alert(), 1), RetryLater)
    await hook.close()


async def test_endless_response_times_out() -> None:
    async def drip() -> AsyncIterator[bytes]:
        while True:
            yield b"."
            await asyncio.sleep(0.01)

    transport = httpx.MockTransport(lambda _: httpx.Response(200, content=drip()))
    hook = Webhook(AlertSettings(webhook_url="http://here", timeout_seconds=0.1), transport)
    assert await hook.post(alert(), 1) == RetryLater("no complete response within 0.1 s")
    await hook.close()


@given(st.integers(1, 10_000), st.floats(0, 1))
def test_delays_double_up_to_the_maximum(attempt: int, chance: float) -> None:
    wait = delay(attempt, 60.0, lambda: chance)
    whole = min(60.0, 0.5 * 2 ** (attempt - 1)) if attempt < 20 else 60.0
    assert whole / 2 <= wait <= whole


@dataclass
class Endpoint:
    """Responds as configured; records accepted alerts per key, and checks that a key has one request at a time."""

    answers: Callable[[int], PostOutcome]
    lane_of: Callable[[str], str] = str

    def __post_init__(self) -> None:
        self.taken: dict[str, list[int]] = defaultdict(list)
        self.busy: set[str] = set()
        self.tries = 0

    async def post(self, alert: Any, attempt: int) -> PostOutcome:
        key = alert["key"]
        assert key not in self.busy
        self.busy.add(key)
        self.tries += 1
        await asyncio.sleep(0)
        self.busy.discard(key)
        answer = self.answers(self.tries)
        if isinstance(answer, Accepted):
            self.taken[key].append(alert["window_start"])
        return answer


async def at_once(seconds: float) -> None:
    await asyncio.sleep(0)


async def delivered(
    endpoint: Endpoint,
    keys: list[str],
    write_dead_letter: Callable[..., Awaitable[None]],
    *,
    lanes: int = 3,
    stop_after: int = 0,
) -> tuple[FinishedPrefix, AlertDelivery]:
    """Deliver one record per key, in the given order; cancel after ``stop_after`` attempts."""
    deliverer = AlertDelivery(
        endpoint, AlertSettings(webhook_url="http://here", lanes=lanes), write_dead_letter, at_once
    )
    prefix = FinishedPrefix(0)
    running = asyncio.create_task(deliverer.run())
    try:
        for n, key in enumerate(keys):
            await deliverer.put(PendingAlert(record(n, key), prefix))
        while prefix.position < len(keys) and not (stop_after and endpoint.tries >= stop_after):  # noqa: ASYNC110
            await asyncio.sleep(0)
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        await deliverer.drain()
    return prefix, deliverer


async def never(*_: Any) -> None:
    raise AssertionError("unexpected dead letter")


@given(st.lists(st.sampled_from("abcdef"), max_size=30), st.lists(st.booleans(), max_size=60))
def test_alerts_of_one_key_keep_their_order_despite_failures(keys: list[str], fails: list[bool]) -> None:
    endpoint = Endpoint(lambda n: RetryLater("busy") if n <= len(fails) and fails[n - 1] else Accepted())
    prefix, deliverer = asyncio.run(delivered(endpoint, keys, never))
    assert prefix.position == len(keys)
    assert endpoint.taken == {k: [n for n, key in enumerate(keys) if key == k] for k in set(keys)}
    assert deliverer.delivered == len(keys)


@given(st.lists(st.sampled_from("abcdef"), min_size=1, max_size=20), st.integers(1, 20))
def test_finished_offsets_are_delivered_whenever_it_is_stopped(keys: list[str], stop_after: int) -> None:
    endpoint = Endpoint(lambda n: RetryLater("busy") if n % 3 == 0 else Accepted())
    prefix, _ = asyncio.run(delivered(endpoint, keys, never, stop_after=stop_after))
    taken = {n for of in endpoint.taken.values() for n in of}
    assert set(range(prefix.position)) <= taken


def test_notifier_is_not_ready_while_webhook_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fluvial.serving.alerts.delivery.FAILING_SECONDS", -1.0)
    reasons: list[str | None] = []

    async def tried() -> None:
        def answer(n: int) -> PostOutcome:
            reasons.append(deliverer.not_ready_reason())
            return RetryLater("HTTP 503") if n < 3 else Accepted()

        deliverer = AlertDelivery(Endpoint(answer), AlertSettings(webhook_url="http://here", lanes=1), never, at_once)
        running = asyncio.create_task(deliverer.run())
        prefix = FinishedPrefix(0)
        await deliverer.put(PendingAlert(record(0, "a"), prefix))
        while not prefix.position:  # noqa: ASYNC110
            await asyncio.sleep(0)
        monkeypatch.setattr("fluvial.serving.alerts.delivery.FAILING_SECONDS", 30.0)
        reasons.append(deliverer.not_ready_reason())
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running

    asyncio.run(tried())
    assert [t is None for t in reasons[1:]] == [False, False, True]


def test_rejected_alert_is_dead_lettered_with_the_response() -> None:
    letters: list[Any] = []

    async def write_dead_letter(r: Any, stage: str, reason: str) -> None:
        letters.append(alert_dead_letter(r, stage, reason))

    endpoint = Endpoint(lambda n: Rejected("HTTP 400: no such rule") if n == 1 else Accepted())
    prefix, deliverer = asyncio.run(delivered(endpoint, ["a", "a"], write_dead_letter, lanes=1))
    assert (prefix.position, deliverer.refused, deliverer.delivered) == (2, 1, 1)
    assert endpoint.taken == {"a": [1]}
    (letter,) = letters
    assert letter["error_message"] == (
        "cannot write fluvial.alerts[0]@0: HTTP 400: no such rule; kept in fluvial.alerts.dead-letter"
    )
    assert DatumWriter(load_schema("fluvial.DeadLetter"), 1).write(letter)


def test_alert_waits_for_an_endpoint_to_be_corrected_but_not_for_days(monkeypatch: pytest.MonkeyPatch) -> None:
    letters: list[str] = []

    async def write_dead_letter(r: Any, stage: str, reason: str) -> None:
        letters.append(reason)

    expired = Endpoint(lambda n: RetryForHours("HTTP 401") if n < 50 else Accepted())
    _, deliverer = asyncio.run(delivered(expired, ["a", "a"], write_dead_letter, lanes=1))
    assert (deliverer.delivered, letters) == (2, [])
    monkeypatch.setattr("fluvial.serving.alerts.delivery.CORRECTION_SECONDS", 0.0)
    gone = Endpoint(lambda _: RetryForHours("HTTP 404"))
    _, deliverer = asyncio.run(delivered(gone, ["a", "a"], write_dead_letter, lanes=1))
    assert (deliverer.delivered, letters, gone.tries) == (0, ["HTTP 404"] * 2, 2)


def test_failed_dead_letter_stops_delivery() -> None:
    async def away(*_: Any) -> None:
        raise PublishError("Kafka is unreachable", hint="check Kafka")

    async def ended() -> int:
        deliverer = AlertDelivery(
            Endpoint(lambda _: Rejected("HTTP 400")), AlertSettings(webhook_url="http://here", lanes=2), away, at_once
        )
        prefix = FinishedPrefix(0)
        await deliverer.put(PendingAlert(record(0, "a"), prefix))
        with pytest.raises(PublishError, match="Kafka is unreachable"):
            await deliverer.run()
        return prefix.position

    assert asyncio.run(ended()) == 0


def test_slow_key_does_not_block_other_lanes() -> None:
    async def held_up() -> dict[str, list[int]]:
        gate = asyncio.Event()
        taken: dict[str, list[int]] = defaultdict(list)

        class Slow:
            async def post(self, alert: Any, attempt: int) -> PostOutcome:
                if alert["key"] == "a":
                    await gate.wait()
                taken[alert["key"]].append(alert["window_start"])
                return Accepted()

        deliverer = AlertDelivery(Slow(), AlertSettings(webhook_url="http://here", lanes=4), never, at_once)
        prefix = FinishedPrefix(0)
        running = asyncio.create_task(deliverer.run())
        for n, key in enumerate(["a", "b", "c", "d"]):
            await deliverer.put(PendingAlert(record(n, key), prefix))
        others = {"b", "c", "d"}
        for _ in range(50):
            await asyncio.sleep(0)
        before = dict(taken)
        assert "a" not in before
        assert before.keys() & others
        assert prefix.position == 0
        gate.set()
        while prefix.position < 4:  # noqa: ASYNC110
            await asyncio.sleep(0)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        return taken

    assert asyncio.run(held_up()).keys() == {"a", "b", "c", "d"}


async def test_alerts_that_always_fail_do_not_delay_others() -> None:
    """With one lane, which the failing key must not occupy between its attempts."""
    taken: list[int] = []

    class FailsForA:
        async def post(self, alert: Any, attempt: int) -> PostOutcome:
            if alert["key"] == "a":
                return RetryLater("HTTP 500")
            taken.append(alert["window_start"])
            return Accepted()

    deliverer = AlertDelivery(FailsForA(), AlertSettings(webhook_url="http://here", lanes=1), never)
    running = asyncio.create_task(deliverer.run())
    prefix = FinishedPrefix(0)
    for n in range(300):
        await deliverer.put(PendingAlert(record(n, "a" if n % 2 else "b"), prefix))
    await eventually(lambda: len(taken) == 150, 10)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


def test_alert_of_revoked_partition_is_not_retried() -> None:
    async def given_up() -> int:
        prefix = FinishedPrefix(0)

        class Away:
            tries = 0

            async def post(self, alert: Any, attempt: int) -> PostOutcome:
                self.tries += 1
                if self.tries == 2:
                    prefix.abandon()
                return RetryLater("away")

        away = Away()
        deliverer = AlertDelivery(away, AlertSettings(webhook_url="http://here", lanes=1), never, at_once)
        running = asyncio.create_task(deliverer.run())
        await deliverer.put(PendingAlert(record(0, "a"), prefix))
        for _ in range(100):
            await asyncio.sleep(0)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        return away.tries

    assert asyncio.run(given_up()) == 2


def test_records_fetched_before_a_rebalance_are_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one, other = TopicPartition("fluvial.alerts", 0), TopicPartition("fluvial.alerts", 1)

    async def rebalanced() -> list[tuple[int, int]]:
        put: list[tuple[int, int]] = []

        class Lanes:
            async def put(self, waiting: PendingAlert) -> None:
                put.append((waiting.record.partition, waiting.record.offset))
                if len(put) == 1:  # a rebalance begins while a lane is full
                    await notifier.on_partitions_revoked([one, other])

        fetches = [
            {one: [fetched(0, 5), fetched(0, 6)], other: [fetched(1, 40)]},
            {one: [fetched(0, 5)], other: [fetched(1, 30)]},
        ]

        class Consumer:
            async def getmany(self, **_: Any) -> Any:
                if not fetches:
                    await asyncio.Event().wait()
                return fetches.pop(0)

            async def commit(self, _: Any) -> None:
                return

        monkeypatch.setattr("fluvial.base.transport.alert_consumer.AIOKafkaConsumer", lambda **_: Consumer())
        notifier: Any = AlertConsumer(KafkaSettings(), "group", "fluvial.alerts", Lanes())  # type: ignore[arg-type]
        fetching = asyncio.create_task(notifier._fetch())
        for _ in range(20):
            await asyncio.sleep(0)
        fetching.cancel()
        assert notifier._prefixes[other].position == 30
        return put

    assert asyncio.run(rebalanced()) == [(0, 5), (0, 5), (1, 30)]


def test_notifier_stops_although_kafka_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    class Away:
        _coordinator = SimpleNamespace(_send_req=None, _do_commit_offsets=None)

        def subscribe(self, *_: Any, **__: Any) -> None:
            return

        async def start(self) -> None:
            return

        async def getmany(self, **_: Any) -> Any:
            await asyncio.Event().wait()

        async def commit(self, _: Any = None) -> None:
            await asyncio.Event().wait()

        stop = commit
        _client = SimpleNamespace(close=None)

    monkeypatch.setattr("fluvial.base.transport.alert_consumer.AIOKafkaConsumer", lambda **_: Away())
    monkeypatch.setattr("fluvial.base.transport.alert_consumer.STOP_SECONDS", 0.01)

    async def asked() -> None:
        settings = AlertSettings(webhook_url="http://here")
        notifier = AlertConsumer(
            KafkaSettings(), "group", "fluvial.alerts", AlertDelivery(Endpoint(lambda _: Accepted()), settings, never)
        )
        notifier._prefixes[TopicPartition("fluvial.alerts", 0)] = FinishedPrefix(7)
        stop = asyncio.Event()
        stop.set()
        async with asyncio.timeout(20):
            await notifier.run(stop)

    asyncio.run(asked())


async def test_unreachable_broker_is_reported_at_start() -> None:
    settings = AlertSettings(webhook_url="http://here")
    deliverer = AlertDelivery(Endpoint(lambda _: Accepted()), settings, lambda *_: asyncio.sleep(0))
    with pytest.raises(TransportError, match="no answer from Kafka"):
        await AlertConsumer(KafkaSettings(brokers="127.0.0.1:1"), "group", "fluvial.alerts", deliverer).run(
            asyncio.Event()
        )


def fetched(partition: int, offset: int) -> Any:
    return SimpleNamespace(topic="fluvial.alerts", partition=partition, offset=offset, key=b"k", value=b"", timestamp=5)
