"""Housekeeping is repeated background work on which no result depends. Its failure is logged, and never ends a service."""

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluvial.errors import FluvialError

REPEAT_WARNING_SECONDS = 600.0


class Housekeeping:
    """Guards the attempts of one task. ``consequence`` tells the reader of the log what a failure means."""

    def __init__(self, log: logging.Logger, consequence: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._consequence = consequence
        self._clock = clock
        self._last_failure: str | None = None
        self._warned_at = -math.inf

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Log any error of a block instead of raising it. An unexpected one gets a traceback."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 — libraries raise anything at the data of other applications
            self._warn(error)
        else:
            self._last_failure = None

    def _warn(self, error: Exception) -> None:
        now = self._clock()
        if repr(error) == self._last_failure and now < self._warned_at + REPEAT_WARNING_SECONDS:
            return
        self._last_failure = repr(error)
        self._warned_at = now
        is_expected = isinstance(error, FluvialError | OSError)
        self._log.warning("%s: %s", self._consequence, error, exc_info=None if is_expected else error)
