"""Sends batches from the buffer to a gateway: one at a time, in order, until each is acknowledged.

A batch is "settled" once the gateway has accepted or rejected each of its events. Until then it is sent again unchanged, with the
same idempotency key, so that it is not stored twice. A topic that the gateway refuses is "held" back for a while, so that other
topics go on. Each event has a number, and `Numbering` adapts its form to the table.
"""

from __future__ import annotations

import hashlib
import json
import logging
import random
import sqlite3
import threading
import time
from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import groupby
from ssl import SSLContext, create_default_context
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from .numbering import DEFAULT_FIELD, Numbering
from .outbox import BufferedEvent, Outbox, OutboxError

log = logging.getLogger(__name__)

FIRST_DELAY_SECONDS = 0.2
MAX_DELAY_SECONDS = 30.0
CONNECT_SECONDS = 10.0
# Batches that are too large are halved. After this many successful batches, the size is doubled.
GROW_AFTER = 16
# The batch is invalid, if the response is from a gateway: a retry of the same batch cannot help.
BATCH_ERRORS = frozenset({400, 422})
PROBLEMS = "urn:fluvial:problem:"
# A smaller batch may succeed: this one did not arrive in time (on a slow connection), or was too large.
SIZE_ERRORS = frozenset({408, 413})
# After these responses, nothing can be sent until the key or the gateway is changed.
CALLER_ERRORS = frozenset({401, 403, 404, 405})
# These only concern the topic of the batch.
TOPIC_ERRORS = frozenset({403, 404})
# The header with the numbers of a batch has at most so many ranges. Many proxies allow 8 kB for all headers.
MAX_RANGES = 250
# After these problems, the gateway may have stored the batch.
UNKNOWN_OUTCOMES = frozenset({PROBLEMS + "unavailable", PROBLEMS + "fault"})


class Response(NamedTuple):
    """A gateway's response."""

    status: int
    retry_after: str | None
    body: bytes

    def json(self) -> dict[str, Any]:
        """Return the object in the body; an empty one if there is none."""
        try:
            document = json.loads(self.body)
        except ValueError:
            return {}
        return document if isinstance(document, dict) else {}

    def detail(self) -> str:
        """Return the reason of an error."""
        return str(self.json().get("detail", self.body[:200].decode(errors="replace")))


class GatewayConnection:
    """A connection to a gateway that stays open between requests. It uses the proxy that the environment names."""

    def __init__(self, url: str, key: str, timeout_seconds: float, tls: SSLContext | None) -> None:
        self.url = url.rstrip("/")
        self._timeout_seconds = timeout_seconds
        self._headers = {"Authorization": f"Bearer {key}", "User-Agent": "fluvial-client"}
        parts = urlsplit(self.url)
        host, port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
        proxies = {} if proxy_bypass(host) else getproxies()
        proxy = urlsplit(proxies.get(parts.scheme) or proxies.get("all") or "")
        to = (proxy.hostname, proxy.port or 80) if proxy.hostname else (host, port)
        login = f"{unquote(proxy.username or '')}:{unquote(proxy.password or '')}".encode()
        proxy_headers = {"Proxy-Authorization": f"Basic {b64encode(login).decode()}"} if proxy.username else {}
        connect_seconds = min(timeout_seconds, CONNECT_SECONDS)
        self._path = parts.path
        # Whether the last request got a connection.
        self.was_reached = False
        self._http: HTTPConnection
        if parts.scheme == "https":
            self._http = HTTPSConnection(*to, timeout=connect_seconds, context=tls or create_default_context())
            if proxy.hostname:
                self._http.set_tunnel(host, port, proxy_headers)
        else:
            self._http = HTTPConnection(*to, timeout=connect_seconds)
            if proxy.hostname:
                self._path = self.url
                self._headers.update(proxy_headers)

    def post(self, path: str, body: bytes, headers: Mapping[str, str]) -> Response:
        """Send a request and return the response.

        Raises:
            OSError, HTTPException: there is no response.
        """
        was_open = self._http.sock is not None
        try:
            return self._post(path, body, headers)
        except ConnectionError:
            if not was_open:
                raise
            return self._post(path, body, headers)  # the gateway had closed the idle connection

    def close(self) -> None:
        """Close the connection."""
        self._http.close()

    def _post(self, path: str, body: bytes, headers: Mapping[str, str]) -> Response:
        try:
            self.was_reached = self._http.sock is not None
            if not self.was_reached:
                self._http.connect()
                self._http.sock.settimeout(self._timeout_seconds)
                self.was_reached = True
            # A gateway may respond, and close the connection, before it has read a body that is too large.
            with suppress(ConnectionError):
                self._http.request("POST", self._path + path, body, {**self._headers, **headers})
            answer = self._http.getresponse()
            return Response(answer.status, answer.headers["Retry-After"], answer.read())
        except BaseException:
            self._http.close()
            raise


class Sender:
    """Delivers the events of an `Outbox`, in its own thread. If a gateway fails, it continues with the next one.

    Only the gateway that has stored a batch knows its idempotency key. So a gateway that may have the batch is asked again first.
    """

    def __init__(
        self,
        outbox: Outbox,
        gateways: Sequence[str],
        key: str,
        *,
        batch_events: int,
        batch_bytes: int,
        batch_seconds: float,
        timeout_seconds: float,
        tls: SSLContext | None = None,
    ) -> None:
        self._outbox = outbox
        self._gateways = [GatewayConnection(g, key, timeout_seconds, tls) for g in gateways]
        self._batch_events = batch_events
        self._batch_bytes = batch_bytes
        self._batch_seconds = batch_seconds
        self._closing = threading.Event()
        self._at = random.randrange(len(self._gateways))  # noqa: S311 – spreads clients over gateways
        self._patience_seconds = 2 * timeout_seconds
        # When the current batch was first sent to the current gateway.
        self._first_sent_at: float | None = None
        self._most = batch_events
        self._fits = 0
        self._held: dict[str, float] = {}
        # A batch that was sent and may have been stored. It is sent again unchanged, so that it is recognised.
        self._unsettled: list[BufferedEvent] = []
        self._numberings: defaultdict[str, Numbering] = defaultdict(
            lambda: Numbering(outbox.sequence_field or DEFAULT_FIELD)
        )
        self.last_problem: str | None = None
        self.acknowledged = 0

    def run(self) -> None:
        """Send batches until `close` is called."""
        failures = 0
        while not self._closing.is_set():
            self._outbox.wait(1, 1.0)
            if not self._outbox.waiting:
                continue
            if not failures:
                self._outbox.wait(self._most, self._batch_seconds)
            delay = self._send_oldest(failures)
            failures = 0 if delay is None else failures + 1
            if delay is not None:
                self._closing.wait(delay)
        for gateway in self._gateways:
            gateway.close()

    def close(self) -> None:
        """Stop after the current batch."""
        self._closing.set()
        self._outbox.stop_waiting()

    def _send_oldest(self, failures: int) -> float | None:
        """Send the oldest batch, if there is one. No error may end this thread."""
        try:
            now = time.monotonic()
            self._held = {topic: until for topic, until in self._held.items() if until > now}
            batch = self._unsettled or _limit_ranges(
                self._outbox.oldest(self._most, self._batch_bytes, excluding=tuple(self._held))
            )
            if not batch and self._held:
                return min(1.0, *(until - now for until in self._held.values()))
            return self._send(batch, failures) if batch else None
        except (OutboxError, sqlite3.Error) as e:
            return self._failed(str(e), failures)
        except Exception as e:
            log.exception("unexpected error while sending")
            return self._failed(f"{type(e).__name__}: {e}", max(failures, 5))

    def _send(self, batch: list[BufferedEvent], failures: int) -> float | None:
        """Send a batch. Return None if it is settled, otherwise the delay before the next attempt."""
        gateway = self._gateways[self._at % len(self._gateways)]
        numbering = self._numberings[batch[0].topic]
        if not self._unsettled:
            numbering.start_batch()
        if not self._unsettled or self._first_sent_at is None:
            self._first_sent_at = time.monotonic()
        body = "\n".join(numbering.format_event(w.number, w.event) for w in batch).encode()
        # A retried batch has the same name, so that a gateway can repeat its response. Other batches, even with the same
        # content or from another buffer, have other names.
        batch_name = f"{self._outbox.name:x} {batch[0].number} ".encode()
        name = hashlib.blake2b(batch_name + body, digest_size=16, person=b"fluvial-batch").hexdigest()
        headers = {"Content-Type": "application/x-ndjson", "Idempotency-Key": name}
        # With these, a table also recognises the events in another batch, as after a restart.
        headers["Fluvial-Event-Numbers"] = f"{self._outbox.name:x}; {batch[0].number}; {_format_ranges(batch)}"
        self._unsettled = batch
        try:
            answer = gateway.post(f"/v1/topics/{quote(batch[0].topic)}/events", body, headers)
        except (OSError, HTTPException) as e:
            fail = self._ask_again if gateway.was_reached else self._failed
            return fail(f"{gateway.url}: {type(e).__name__}: {e}", failures)
        document = answer.json()
        # A proxy or another server cannot validate events: what it rejects is kept.
        wrong = answer.status in BATCH_ERRORS and str(document.get("type")).startswith(PROBLEMS)
        if answer.status == 200 or (wrong and document.get("rejected")):
            return self._settle(batch, document)
        if (wrong or answer.status in SIZE_ERRORS) and len(batch) > 1:
            self._most, self._fits, self._unsettled = max(1, len(batch) // 2), 0, []
            return 0.0
        if wrong or answer.status == 413:
            self._outbox.settle([], [(batch[0], answer.detail() if wrong else "larger than the gateway accepts")])
            self._unsettled = []
            return None
        why = f"{gateway.url}: {answer.status} {answer.detail()}"
        if str(document.get("type")) in UNKNOWN_OUTCOMES:
            return self._ask_again(why, failures, answer.retry_after)
        if answer.status in CALLER_ERRORS:
            log.error("%s; the events stay in the buffer", why)
            failures = max(failures, 5)
        delay = self._failed(why, failures, answer.retry_after)
        if answer.status in TOPIC_ERRORS:
            self._held[batch[0].topic], self._unsettled = time.monotonic() + delay, []
            return 0.0
        return delay

    def _settle(self, batch: list[BufferedEvent], document: dict[str, Any]) -> float | None:
        """Remove a batch from the buffer as the response says. Events that need another form of number are sent again."""
        places = {r["index"]: r["reason"] for r in document.get("rejected", []) if isinstance(r, dict)}
        rejected = [(w, str(places[i])) for i, w in enumerate(batch) if i in places]
        accepted = [w for i, w in enumerate(batch) if i not in places]
        if document.get("accepted") != len(accepted):
            return self._failed("the gateway's response does not account for all events", 5)
        numbering = self._numberings[batch[0].topic]
        forms = {
            w.number: form for w, reason in rejected if (form := numbering.find_other_form(w.number, w.event, reason))
        }
        retried = {w.number: w for w, _ in rejected if w.number in forms}
        rejected = [(w, reason) for w, reason in rejected if w.number not in retried]
        self.acknowledged += len(accepted)  # before `settle`, which ends a wait in `flush`
        try:
            self._outbox.settle(accepted, rejected)
        except OutboxError:
            self.acknowledged -= len(accepted)
            raise
        if retried:
            numbering.switch(forms[max(forms)], max(forms))
        self._unsettled = list(retried.values())
        self.last_problem = None
        self._fits += 1
        if self._fits >= GROW_AFTER and self._most < self._batch_events:
            self._most, self._fits = min(self._batch_events, 2 * self._most), 0
        for w, reason in rejected[:3]:
            log.warning("event %d was rejected: %s; the buffer keeps it with the rejected events", w.number, reason)
        return 0.0 if retried else None

    def _ask_again(self, why: str, failures: int, retry_after: str | None = None) -> float:
        """Return the delay before the next attempt. For a while, stay with a gateway that may have stored the batch."""
        if self._first_sent_at is None or time.monotonic() - self._first_sent_at >= self._patience_seconds:
            return self._failed(why, failures, retry_after)
        return self._choose_delay(why, failures, retry_after)

    def _failed(self, why: str, failures: int, retry_after: str | None = None) -> float:
        """Continue with the next gateway. Return the delay before the next attempt."""
        self._at += 1
        self._first_sent_at = None
        return self._choose_delay(why, failures, retry_after)

    def _choose_delay(self, why: str, failures: int, retry_after: str | None) -> float:
        if why != self.last_problem and not self._closing.is_set():
            log.warning("%s; %s events wait for a retry", why, f"{self._outbox.waiting:,}")
        self.last_problem = why
        jitter = random.uniform(0.5, 1.0)  # noqa: S311
        delay: float = jitter * min(MAX_DELAY_SECONDS, FIRST_DELAY_SECONDS * 2 ** min(failures, 20))
        requested_delay = float(retry_after) if retry_after and retry_after.isdigit() else 0.0
        return max(delay, min(requested_delay, MAX_DELAY_SECONDS) * random.uniform(1.0, 1.2))  # noqa: S311


def _list_ranges(batch: Sequence[BufferedEvent]) -> list[list[BufferedEvent]]:
    """Return the runs of events with consecutive numbers. The events of other topics lie between them."""
    runs = groupby(enumerate(batch), lambda pair: pair[1].number - pair[0])
    return [[event for _, event in run] for _, run in runs]


def _limit_ranges(batch: Sequence[BufferedEvent]) -> list[BufferedEvent]:
    return [event for run in _list_ranges(batch)[:MAX_RANGES] for event in run]


def _format_ranges(batch: Sequence[BufferedEvent]) -> str:
    base = batch[0].number
    return ",".join(f"{run[0].number - base}-{run[-1].number - base}" for run in _list_ranges(batch))
