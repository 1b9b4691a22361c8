"""Lets a command that changes a deployment wait for a registry that restarts, instead of ending halfway.

Services have their own ways to wait, and commands that only read are simply repeated.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

log = logging.getLogger(__name__)

# How long a command waits in each outage. A publisher waits just as long for Kafka.
OUTAGE_SECONDS = 120.0
RETRY_SECONDS = 1.0


class RegistryOutages:
    """What all clients of a command know about the registry. They wait for ``patience_seconds`` in each outage."""

    def __init__(self, patience_seconds: float) -> None:
        self._patience_seconds = patience_seconds
        self._has_answered = False
        self._failing_since: float | None = None

    def note_answer(self) -> None:
        """End an outage. From now on, the address is known to be right."""
        if self._failing_since is not None:
            log.warning("the schema registry answers again")
        self._has_answered = True
        self._failing_since = None

    def wait_for_retry(self, url: str, cause: Exception) -> bool:
        """Return whether to repeat a request that has failed, after a pause."""
        if not self._has_answered or not self._patience_seconds:
            return False
        failing_since = self._failing_since
        if failing_since is None:
            failing_since = self._failing_since = time.monotonic()
            reason = str(cause) or type(cause).__name__
            log.warning("waiting up to %.0f s for the schema registry at %s: %s", self._patience_seconds, url, reason)
        if time.monotonic() - failing_since > self._patience_seconds:
            return False
        time.sleep(RETRY_SECONDS)
        return True


CURRENT_OUTAGES: ContextVar[RegistryOutages | None] = ContextVar("registry outages", default=None)


@contextmanager
def wait_out_registry_outages() -> Iterator[None]:
    """Let the clients that are created in a block wait for the registry, once it has answered one of them."""
    context_token = CURRENT_OUTAGES.set(RegistryOutages(OUTAGE_SECONDS))
    try:
        yield
    finally:
        CURRENT_OUTAGES.reset(context_token)
