"""Housekeeping is repeated background work. Its failure is logged and remembered, and never ends a service.

A "task" here is one such piece of work, and an "attempt" is one run of it. Its "subjects" are the views, tables or topics that it
works for. It puts the work for each into `isolated`, so that a failure only affects that subject. Services report the failures
that last in their metrics and commits.
"""

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from fluvial.errors import FluvialError

REPEAT_WARNING_SECONDS = 600.0
# A failure is lasting if it has been repeated, and began this long ago.
LASTING_SECONDS = 10.0
# A subject that a task has left alone for this long may not exist any more, so its failure is forgotten.
FORGET_SECONDS = 45.0
_WHOLE_TASK = ""


@dataclass(frozen=True, slots=True)
class LastingFailure:
    """A task that keeps failing. ``subject`` is a view, table or topic, or empty if the whole task fails."""

    subject: str
    seconds: float
    consequence: str
    error: str


class _Part(NamedTuple):
    """A part of a task whose failures are tracked separately."""

    subject: str
    consequence: str


@dataclass(slots=True)
class _Failure:
    """The consecutive failures of one part. Attempts are numbered. ``is_over`` says that a later attempt has succeeded."""

    first_at: float
    first_attempt: int
    last_at: float = 0.0
    last_attempt: int = 0
    error: str = ""
    warned_at: float = -math.inf
    is_over: bool = False


_running = ContextVar["Housekeeping | None"]("housekeeping", default=None)


class Housekeeping:
    """Guards the attempts of one task. ``consequence`` tells the reader of the log what a failure means."""

    def __init__(self, log: logging.Logger, consequence: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._consequence = consequence
        self._clock = clock
        self._attempts = 0
        self._failures: dict[_Part, _Failure] = {}

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Log any error of a block instead of raising it. An unexpected one gets a traceback."""
        self._attempts += 1
        token = _running.set(self)
        try:
            with self.guard(_WHOLE_TASK):
                yield
        finally:
            _running.reset(token)
        self._failures = {part: one for part, one in list(self._failures.items()) if self._is_current(one)}

    @contextmanager
    def guard(self, subject: str, consequence: str = "") -> Iterator[None]:
        """Record an error of the block as a failure of ``subject``, instead of raising it.

        If an attempt has several blocks for the same subject, one that fails outweighs those that succeed.
        """
        part = _Part(subject, consequence or self._consequence)
        try:
            yield
        except Exception as error:  # noqa: BLE001 — libraries raise anything at the data of other applications
            self._note_failure(part, error)
        else:
            if (failure := self._failures.get(part)) and failure.last_attempt < self._attempts:
                failure.is_over = True

    @property
    def has_failures(self) -> bool:
        """Whether the task has failed, at least for one subject, and has not succeeded since."""
        return bool(self._failures)

    @property
    def has_failed_entirely(self) -> bool:
        """Whether its last attempt has ended with an error."""
        return _Part(_WHOLE_TASK, self._consequence) in self._failures

    def list_lasting_failures(self) -> list[LastingFailure]:
        """Return the failures that need attention. Any thread may call this."""
        return [
            LastingFailure(part.subject, seconds, part.consequence, failure.error)
            for part, failure in list(self._failures.items())
            if failure.last_attempt > failure.first_attempt
            if (seconds := self._clock() - failure.first_at) >= LASTING_SECONDS
        ]

    def _is_current(self, failure: _Failure) -> bool:
        if failure.last_attempt == self._attempts:
            return True
        return not failure.is_over and self._clock() < failure.last_at + FORGET_SECONDS

    def _note_failure(self, part: _Part, error: Exception) -> None:
        now = self._clock()
        is_expected = isinstance(error, FluvialError | OSError)
        description = str(error) if is_expected else f"{type(error).__name__}: {error}"
        failure = self._failures.setdefault(part, _Failure(now, self._attempts))
        if description != failure.error or now >= failure.warned_at + REPEAT_WARNING_SECONDS:
            failure.warned_at = now
            consequence = f"{part.consequence} ({part.subject})" if part.subject else part.consequence
            self._log.warning("%s: %s", consequence, description, exc_info=None if is_expected else error)
        failure.last_at = now
        failure.last_attempt = self._attempts
        failure.error = description
        failure.is_over = False


@contextmanager
def isolated(subject: str) -> Iterator[None]:
    """Let the running task go on after an error of a block, which works for one subject. Outside of a task, it is raised."""
    if (housekeeping := _running.get()) is None:
        yield
        return
    with housekeeping.guard(subject):
        yield


@contextmanager
def optional_step(log: logging.Logger, consequence: str) -> Iterator[None]:
    """Log any error of a block instead of raising it. A running task also reports it if it lasts."""
    housekeeping = _running.get() or Housekeeping(log, consequence)
    with housekeeping.guard(_WHOLE_TASK, consequence):
        yield
