"""Posts alerts to a webhook, at least once. `fluvial.services.notifier` feeds it the records of the alerts topic.

`Webhook` makes one signed request for an alert, and classifies the response. `AlertDelivery` keeps the order for each rule and
key, retries, and writes dead letters for rejected alerts. A "lane" here is one of the concurrent tasks that post.

An offset is committed only after its alert was delivered or dead-lettered. For that, each `PendingAlert` has the ``prefix`` of
its partition, which tracks the finished offsets.
"""

import asyncio
import hashlib
import hmac
import json
import logging
import math
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, Protocol

import httpx

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.formats.avro.schema import DatumReader, load_schema
from fluvial.base.formats.parsing.timestamps import datetime_from_ms, iso_millis
from fluvial.base.transport.alert_consumer import AlertRecord, PendingAlert
from fluvial.errors import FluvialError, SettingsError
from fluvial.secret_texts import FOUND_SECRETS, MASKED
from fluvial.settings import AlertSettings
from fluvial.stream_apps.declare.alerts import ALERT, ALERT_ROW, ALERTS_TOPIC, ROW_HEADER, SUPPRESSED

log = logging.getLogger(__name__)

FIRST_DELAY_SECONDS = 0.5
# The 4xx responses after which a retry may succeed (RFC 9110, RFC 8470, RFC 6585).
TRANSIENT = frozenset({408, 425, 429})
# Responses about the endpoint, not about the alert: an expired token, or a receiver that is being deployed.
ENDPOINT_PROBLEMS = frozenset({401, 403, 404})
MAX_SHOWN_ANSWER = 200
_TIMES = ("window_start", "window_end", "resolved_at")


@dataclass(frozen=True, slots=True)
class Accepted:
    """The endpoint has accepted the alert: 2xx."""


@dataclass(frozen=True, slots=True)
class RetryLater:
    """A temporary failure: no connection, timeout, 5xx, 408, 425 or 429. ``after_seconds`` is from ``Retry-After``."""

    reason: str
    after_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class RetryForHours:
    """The endpoint must be corrected: 401, 403 or 404. It is usually noticed and fixed within hours."""

    reason: str


@dataclass(frozen=True, slots=True)
class Rejected:
    """A permanent failure: any other response. Redirects count too, because following one would send the signature elsewhere."""

    reason: str


PostOutcome = Accepted | RetryLater | RetryForHours | Rejected


def body_of(alert: Mapping[str, Any]) -> bytes:
    """Return an alert as JSON: times in RFC 3339, infinite and NaN values as null."""
    fields = {name: _plain(name, value) for name, value in alert.items() if name != ALERT_ROW}
    body = json.dumps(fields, separators=(",", ":")).encode()
    if ALERT_ROW not in alert:
        return body
    # It is JSON already. Parsing and printing it again would round its decimals.
    return b'%s,"%s":%s}' % (body.removesuffix(b"}"), ALERT_ROW.encode(), alert[ALERT_ROW] or b"null")


def _find_row(record: AlertRecord) -> bytes | None:
    """Return the view's row, if the record has one. Only a JSON object may become a part of a signed body."""
    row: bytes = dict(record.headers).get(ROW_HEADER) or b""
    try:
        return row if isinstance(json.loads(row.decode()), dict) else None
    except ValueError, RecursionError:
        return None


def idempotency_key(alert: Mapping[str, Any]) -> str:
    """Return a digest of rule, key, window, state and origin: equal for every delivery of one state of an alert.

    The origin is included because corrections and reprocessing can change an alert, or return it to an earlier state.
    """
    named = [_plain(f, alert[f]) for f in ("rule", "key", "window_start", "state", "generation", "source_offset")]
    return hashlib.sha256(json.dumps(named).encode()).hexdigest()[:32]


def signature(secret: str, timestamp: int, body: bytes) -> str:
    """Return ``sha256=`` and the hex HMAC of ``<timestamp>.<body>`` (as Stripe and GitHub combined)."""
    return "sha256=" + hmac.new(secret.encode(), f"{timestamp}.".encode() + body, hashlib.sha256).hexdigest()


def delay(attempt: int, max_seconds: float, chance: Callable[[], float] = random.random) -> float:
    """Return the seconds to wait after an attempt (from 1): doubling up to ``max_seconds``, less up to 50 % of jitter."""
    return min(max_seconds, FIRST_DELAY_SECONDS * 2.0 ** min(attempt - 1, 30)) * (0.5 + 0.5 * chance())


def outcome(status: int, headers: Mapping[str, str], text: str, now: datetime) -> PostOutcome:
    """Classify a response."""
    if 200 <= status < 300:
        return Accepted()
    reason = f"HTTP {status}" + (f": {text[:MAX_SHOWN_ANSWER]}" if text else "")
    if status >= 500 or status in TRANSIENT:
        return RetryLater(reason, _retry_after(headers.get("retry-after"), now))
    return RetryForHours(reason) if status in ENDPOINT_PROBLEMS else Rejected(reason)


class Webhook:
    """Posts alerts to an endpoint. Must be closed."""

    def __init__(self, settings: AlertSettings, transport: httpx.AsyncBaseTransport | None = None) -> None:
        url = settings.secret("webhook_url")
        assert url is not None
        self._url = httpx.URL(url)
        FOUND_SECRETS.add(str(self._url))  # it may contain a token, and httpx logs it
        self._settings = settings
        settings.secret("webhook_secret")  # a file that cannot be read is an error at the start
        self._timeout_seconds = settings.timeout_seconds
        self._client = httpx.AsyncClient(timeout=settings.timeout_seconds, transport=transport, follow_redirects=False)

    async def post(self, alert: Mapping[str, Any], attempt: int) -> PostOutcome:
        """Try once. Failures are returned, not raised."""
        body, now = body_of(alert), int(time.time())
        headers = {
            "Content-Type": "application/json",
            "User-Agent": "fluvial",
            "Idempotency-Key": idempotency_key(alert),
            "Fluvial-Attempt": str(attempt),
            "Fluvial-Timestamp": str(now),
        }
        try:
            secret = self._settings.secret("webhook_secret")
        except SettingsError as e:
            return RetryLater(str(e))
        if secret is not None:
            headers["Fluvial-Signature"] = signature(secret, now, body)
        try:
            # httpx limits only the time between chunks, and a response may be endless.
            async with asyncio.timeout(self._timeout_seconds):
                answer = await self._client.post(self._url, content=body, headers=headers)
        except TimeoutError:
            return RetryLater(f"no complete response within {self._timeout_seconds:g} s")
        except (httpx.TransportError, httpx.DecodingError) as e:
            return RetryLater(f"{type(e).__name__}: {e}")
        return outcome(answer.status_code, answer.headers, self._mask_path(answer.text), datetime.now(UTC))

    def _mask_path(self, text: str) -> str:
        """Hide the webhook's path and query in a response. Error pages often repeat them, and they may contain a token."""
        for part in {self._url.path, self._url.query.decode()} - {"", "/"}:
            text = text.replace(part, MASKED)
        return text

    async def close(self) -> None:
        """Close the connections."""
        await self._client.aclose()


def _plain(name: str, value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if value is None or name not in _TIMES:
        return value
    try:
        moment = value if isinstance(value, datetime) else datetime_from_ms(value)
    except OverflowError:
        return value
    return iso_millis(moment)


def _retry_after(text: str | None, now: datetime) -> float | None:
    if text is None:
        return None
    try:
        return max(0.0, float(text))
    except ValueError:
        pass
    try:
        return max(0.0, (parsedate_to_datetime(text) - now).total_seconds())
    except ValueError, TypeError:
        return None


# The number of alerts that may wait.
MAX_PENDING = 1_000
LOG_EVERY_ATTEMPTS = 10
# The notifier is not ready if the webhook has failed for this long.
FAILING_SECONDS = 30.0
# How long alerts are retried while the endpoint answers 401, 403 or 404. Afterwards each is tried once.
CORRECTION_SECONDS = 12 * 3600.0
DEAD_LETTERS = f"{ALERTS_TOPIC}.dead-letter"


class AlertEndpoint(Protocol):
    """The interface of `Webhook`."""

    async def post(self, alert: Any, attempt: int) -> PostOutcome: ...


class AlertDelivery:
    """Posts records concurrently, but those with the same Kafka key in order: the next one waits until the first is finished.

    Other keys do not wait for one whose alerts always fail, because no lane is used between two attempts. A record is finished
    when the endpoint has accepted it, or has rejected it and it is in the dead-letter topic.
    """

    def __init__(
        self,
        posts: AlertEndpoint,
        settings: AlertSettings,
        write_dead_letter: Callable[[AlertRecord, str, str], Awaitable[None]],
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._webhook = posts
        self._settings = settings
        self._write_dead_letter = write_dead_letter
        self._sleep = sleep
        schema = load_schema(ALERT)
        self._reader = DatumReader(schema, lambda _: schema)
        self._waiting: dict[bytes, deque[PendingAlert]] = {}
        # The record keys whose first alert may be posted now, and the number of the attempt.
        self._due: asyncio.Queue[tuple[bytes, int]] = asyncio.Queue()
        self._free = asyncio.Semaphore(MAX_PENDING)
        self._delayed: set[asyncio.Task[None]] = set()
        self._posting: set[asyncio.Task[float | None]] = set()
        self._failing_since: float | None = None
        self._uncorrected_since: float | None = None
        self.delivered = 0
        self.refused = 0
        self.retries = 0

    async def put(self, waiting: PendingAlert) -> None:
        """Add a record; waits while there are `MAX_PENDING`."""
        r = waiting.record
        waiting.prefix.deliver(r.offset, r.offset + 1)
        await self._free.acquire()
        of_key = self._waiting.setdefault(r.key or b"", deque())
        of_key.append(waiting)
        if len(of_key) == 1:
            self._due.put_nowait((r.key or b"", 1))

    async def run(self) -> None:
        """Deliver until cancelled.

        Raises:
            PublishError: a rejected alert could not be written to the dead-letter topic.
        """
        lanes = [asyncio.create_task(self._run()) for _ in range(self._settings.lanes)]
        try:
            # Not a task group, which would wrap the original exception in an exception group.
            await asyncio.gather(*lanes)
        finally:
            unfinished = [*lanes, *self._delayed]
            for task in unfinished:
                task.cancel()
            await asyncio.gather(*unfinished, return_exceptions=True)

    async def drain(self) -> None:
        """After `run` was cancelled: wait for the current requests, at most for the timeout of one."""
        if self._posting:
            _, late = await asyncio.wait(self._posting, timeout=self._settings.timeout_seconds)
            for task in late:
                task.cancel()

    def not_ready_reason(self) -> str | None:
        """Return why alerts are not delivered at the moment, None if they are."""
        since = self._failing_since
        failing = 0.0 if since is None else time.monotonic() - since
        return (
            f"the webhook has accepted no alert for {failing:.0f} s; see the log" if failing > FAILING_SECONDS else None
        )

    def collect(self) -> list[MetricFamily]:
        """Return the service's metrics."""
        outcomes: dict[tuple[str, ...], float] = {
            ("delivered",): self.delivered,
            ("retried",): self.retries,
            ("given_up",): self.refused,
        }
        waiting = sum(map(len, list(self._waiting.values())))
        return [MetricFamily(metrics.WEBHOOK_SENT, outcomes), MetricFamily(metrics.WEBHOOK_WAITING, {(): waiting})]

    async def _run(self) -> None:
        """Run one lane: post the next alert that is due, and schedule its retry or the next alert of its key."""
        while True:
            key, attempt = await self._due.get()
            of_key = self._waiting[key]
            wait = await self._deliver(of_key[0], attempt)
            if wait is not None:
                again = asyncio.create_task(self._repeat(key, attempt + 1, wait))
                self._delayed.add(again)
                again.add_done_callback(self._delayed.discard)
                continue
            of_key.popleft()
            self._free.release()
            if of_key:
                self._due.put_nowait((key, 1))
            else:
                del self._waiting[key]

    async def _repeat(self, key: bytes, attempt: int, wait: float) -> None:
        await self._sleep(wait)
        self._due.put_nowait((key, attempt))

    async def _deliver(self, waiting: PendingAlert, attempt: int) -> float | None:
        """Try once. Return the seconds to wait before the next attempt, None if the record is finished."""
        # After a rebalance, the partition's new owner posts the record. A retry here could arrive after newer alerts.
        if waiting.record.offset not in waiting.prefix:
            return None
        try:
            alert = self._reader.read(waiting.record.value or b"") | {ALERT_ROW: _find_row(waiting.record)}
        except FluvialError as e:
            await self._reject(waiting, "decode", str(e))
            return None
        if alert["state"] == SUPPRESSED:
            waiting.prefix.finish(waiting.record.offset)
            return None
        trying = asyncio.create_task(self._try(waiting, alert, attempt))
        self._posting.add(trying)
        trying.add_done_callback(self._posting.discard)
        return await asyncio.shield(trying)

    async def _try(self, waiting: PendingAlert, alert: Any, attempt: int) -> float | None:
        """Post a decoded alert, and act on the outcome. Return the seconds until the next attempt, None if it is finished."""
        r = waiting.record
        outcome = await self._webhook.post(alert, attempt)
        now = time.monotonic()
        failing = isinstance(outcome, RetryLater | RetryForHours)
        self._failing_since = (self._failing_since or now) if failing else None
        if isinstance(outcome, RetryForHours):
            self._uncorrected_since = self._uncorrected_since or now
            if now - self._uncorrected_since >= CORRECTION_SECONDS:
                outcome = Rejected(outcome.reason)
        elif not isinstance(outcome, RetryLater):
            self._uncorrected_since = None
        if isinstance(outcome, Accepted):
            self.delivered += 1
            waiting.prefix.finish(r.offset)
            return None
        if isinstance(outcome, Rejected):
            await self._reject(waiting, "write", outcome.reason)
            return None
        self.retries += 1
        if attempt % LOG_EVERY_ATTEMPTS == 1:
            where = f"{r.topic}[{r.partition}]@{r.offset}"
            log.warning("webhook did not accept %s (attempt %d): %s; retrying", where, attempt, outcome.reason)
        most = self._settings.max_delay_seconds
        requested = outcome.after_seconds if isinstance(outcome, RetryLater) else None
        return max(delay(attempt, most), min(requested or 0.0, most))

    async def _reject(self, waiting: PendingAlert, stage: str, reason: str) -> None:
        r = waiting.record
        log.error(
            "cannot deliver %s[%d]@%d: %s; kept in %s.dead-letter", r.topic, r.partition, r.offset, reason, r.topic
        )
        await self._write_dead_letter(r, stage, reason)
        self.refused += 1
        waiting.prefix.finish(r.offset)


def alert_dead_letter(r: AlertRecord, stage: str, reason: str) -> dict[str, Any]:
    """Return the dead letter of an alert. ``stage`` is "write" if the webhook has rejected it, or else "decode"."""
    where = f"{r.topic}[{r.partition}]@{r.offset}"
    return {
        "payload": r.value, "topic": r.topic, "partition": r.partition, "offset": r.offset, "key": r.key,
        "headers": [{"name": name, "value": value} for name, value in r.headers],
        "timestamp": r.timestamp, "stage": stage, "error_type": "WebhookRefused" if stage == "write" else "SchemaError",
        "error_message": f"cannot {stage} {where}: {reason}; kept in {r.topic}.dead-letter", "payload_left_out": 0,
    }  # fmt: skip
