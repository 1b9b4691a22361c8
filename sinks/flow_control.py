"""Flow control of the sink's writes to Cassandra: an adaptive limit, backoff, a circuit breaker, and the reaction to each error.

`CassandraWriter` uses these classes to decide when it sends a request. They do no I/O and have no clock: the caller passes the
time, in seconds. The functions classify the errors of the driver, and describe them for operators.
"""

import random
import re
from dataclasses import dataclass
from enum import Enum

from cassandra import CoordinationFailure, InvalidRequest, OperationTimedOut, Timeout, Unavailable
from cassandra.cluster import NoHostAvailable
from cassandra.connection import ConnectionBusy, ConnectionException
from cassandra.pool import NoConnectionsAvailable
from cassandra.protocol import (
    CDCWriteException,
    IsBootstrappingErrorMessage,
    OverloadedErrorMessage,
    ServerError,
    TruncateError,
)

from fluvial.base.cassandra.future_timestamps import FUTURE_TIMESTAMP, FUTURE_TIMESTAMP_HINT


@dataclass(slots=True)
class AdaptiveLimit:
    """Limits the requests in flight to between ``least`` and ``most``: additive increase, multiplicative decrease (AIMD).

    A round of responses within ``slow_seconds`` increases a fully used limit by one. A slow response or an overload multiplies
    it by ``decrease``, once per round trip: requests sent before the last decrease give no new information.
    """

    most: int
    least: int = 2
    start: int = 32
    slow_seconds: float = 0.5
    decrease: float = 0.75
    _limit: float = 0.0
    _decreased_at: float = float("-inf")

    def __post_init__(self) -> None:
        """Start at ``start``, or at ``most`` if that is less."""
        self.least = min(self.least, self.most)
        self._limit = float(min(self.start, self.most))

    @property
    def allowed(self) -> int:
        """The number of requests that may be in flight now."""
        return int(self._limit)

    def answered(self, sent_at: float, now: float, in_flight: int) -> None:
        """Record the response to a request sent at ``sent_at``, with ``in_flight`` requests in flight (including this one)."""
        if now - sent_at > self.slow_seconds:
            self.overloaded(sent_at, now)
        elif in_flight >= self.allowed:
            self._limit = min(self._limit + 1 / self._limit, float(self.most))

    def overloaded(self, sent_at: float, now: float) -> None:
        """Record that a request was rejected or lost because of overload."""
        if sent_at > self._decreased_at:
            self._limit = max(self._limit * self.decrease, float(self.least))
            self._decreased_at = now


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential delays: ``first_seconds`` doubled per attempt up to ``most_seconds``, the upper half of it random."""

    first_seconds: float = 0.1
    most_seconds: float = 10.0

    def seconds(self, attempt: int, rng: random.Random) -> float:
        """Return how long to wait after failed attempt number ``attempt`` (from 1)."""
        full = min(self.first_seconds * 2.0 ** min(attempt - 1, 30), self.most_seconds)
        return full * (0.5 + rng.random() / 2)


class CircuitBreaker:
    """Opens after ``failures_to_open`` consecutive failures: then only one probe at a time is sent."""

    def __init__(
        self,
        failures_to_open: int = 5,
        probes: Backoff = Backoff(0.5, 5.0),
        rng: random.Random | None = None,
    ) -> None:
        self.failures_to_open = failures_to_open
        self._probes = probes
        self._rng = rng or random.Random()  # noqa: S311 — jitter
        self._failures = 0
        self._failed_probes = 0
        self._next_probe = 0.0
        self.open_since: float | None = None

    def failed(self, now: float) -> bool:
        """Record a failure; return whether it opened the breaker."""
        self._failures += 1
        if self.open_since is None:
            if self._failures < self.failures_to_open:
                return False
            self.open_since = now
            self._failed_probes = 1
            self._next_probe = now + self._probes.seconds(1, self._rng)
            return True
        return False

    def succeeded(self, now: float) -> float | None:
        """Record a success; return how many seconds the breaker was open if this closed it."""
        self._failures = 0
        if self.open_since is None:
            return None
        paused = now - self.open_since
        self.open_since = None
        return paused

    def wait_seconds(self, now: float) -> float:
        """Return how many seconds to wait before sending: 0 if the breaker is closed or a probe is due."""
        return 0.0 if self.open_since is None else max(0.0, self._next_probe - now)

    def take_probe(self, now: float) -> None:
        """Record that a probe is sent; the next one is due after a longer delay."""
        if self.open_since is not None:
            self._failed_probes += 1
            self._next_probe = now + self._probes.seconds(self._failed_probes, self._rng)


class FailureAction(Enum):
    """How to handle a failure."""

    RETRY = "retry"
    #: Retry, with fewer requests in flight.
    OVERLOADED = "overloaded"
    #: A row of the batch is invalid, or the table has changed.
    INVALID = "invalid"
    #: A permanent error, which no retry can resolve.
    REFUSED = "refused"


_OVERLOADED = (OperationTimedOut, Timeout, OverloadedErrorMessage, ConnectionBusy, NoConnectionsAvailable)
_RETRY = (
    Unavailable,
    CoordinationFailure,
    CDCWriteException,
    IsBootstrappingErrorMessage,
    ServerError,
    TruncateError,
    ConnectionException,
    OSError,
)


# Part of the message with which Cassandra rejects an expiry after 2038. That concerns all new rows of a table, not a single one.
EXPIRY_LIMIT = "maximum supported expiration date"
EXPIRY_HINT = "keep rows for a shorter time, or use Cassandra 5.0 or later with `storage_compatibility_mode: NONE`"

# Cassandra reports violated guardrails as invalid requests, too: "Guardrail NAME violated: …". Only these concern single rows.
_ROW_GUARDRAILS = re.compile(
    r"column_value_size|collection_\w*size|items_per_collection|vector_dimensions|sai_\w+_term_size"
)
_GUARDRAIL = re.compile(r"Guardrail (\w+) violated")
# Managed services word their guardrails differently, and do not name them.
_DISK_FULL = re.compile(r"disk usage exceeds", re.IGNORECASE)
_CONSISTENCY = re.compile(r"consistency ?level", re.IGNORECASE)
_MISSING_TABLE = re.compile(r"unconfigured table|(keyspace|table) \S+ does not exist", re.IGNORECASE)


def action_for(error: BaseException) -> FailureAction:
    """Classify an exception of the driver; unknown ones count as permanent.

    ``NoHostAvailable`` is classified by the worst of its causes, because the driver also wraps errors of the caller in it.
    """
    if isinstance(error, NoHostAvailable):
        causes = list(error.errors.values()) if isinstance(error.errors, dict) else []
        found = {action_for(c) for c in causes if isinstance(c, BaseException)}
        refused = FailureAction.REFUSED if FailureAction.INVALID in found else None
        return refused or next(
            (v for v in (FailureAction.REFUSED, FailureAction.OVERLOADED) if v in found), FailureAction.RETRY
        )
    if isinstance(error, _OVERLOADED):
        return FailureAction.OVERLOADED
    if isinstance(error, InvalidRequest):
        return _action_for_invalid_request(str(error))
    return FailureAction.RETRY if isinstance(error, _RETRY) else FailureAction.REFUSED


def _action_for_invalid_request(message: str) -> FailureAction:
    if _DISK_FULL.search(message):
        return FailureAction.RETRY
    if guardrail := _GUARDRAIL.search(message):
        return FailureAction.INVALID if _ROW_GUARDRAILS.fullmatch(guardrail[1]) else FailureAction.REFUSED
    concerns_all_rows = EXPIRY_LIMIT in message or FUTURE_TIMESTAMP in message or _CONSISTENCY.search(message)
    return FailureAction.REFUSED if concerns_all_rows else FailureAction.INVALID


def correction_for(error: BaseException) -> str:
    """Return what an operator can do about a permanent error."""
    message = str(error)
    if EXPIRY_LIMIT in message:
        return EXPIRY_HINT
    if FUTURE_TIMESTAMP in message:
        return FUTURE_TIMESTAMP_HINT
    if _CONSISTENCY.search(message):
        return "set cassandra.write_consistency to a level that the cluster allows"
    if guardrail := _GUARDRAIL.search(message):
        return f"disable Cassandra's guardrail {guardrail[1]}"
    if _MISSING_TABLE.search(message):
        return "run `fluvial plan`, then `fluvial apply`, which restores lost tables"
    return "correct the table or the user's permissions"


def describe_failure(error: BaseException) -> str:
    """Return a description of a failure, on one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:300]
