"""What the gateway tells its operator about the data of senders, without filling the log."""

import logging
import time
from collections.abc import Callable, Iterable

WARN_SECONDS = 3600.0
MAX_LOGGED_FIELDS = 1000
MAX_SHOWN_LENGTH = 80

log = logging.getLogger(__name__)


class HourlyWarnings:
    """Logs each warning at most once an hour. Each text is remembered, so texts must not contain data of senders."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}

    def warn(self, message: str) -> None:
        """Log a warning, unless it was logged in the last hour."""
        now, logged_at = self._clock(), self._logged_at.get(message)
        if logged_at is None or now - logged_at >= WARN_SECONDS:
            self._logged_at[message] = now
            log.warning("%s", message)


class DroppedFieldLog:
    """Logs the names of fields that a topic does not store although their events are accepted, each name once."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._known: set[str] = set()
        self._warnings = HourlyWarnings()

    def add(self, names: Iterable[str]) -> None:
        """Log the names that were not logged before, up to a limit."""
        new_names = sorted(set(map(shorten, set(names) - self._known)) - self._known)
        shown = new_names[: MAX_LOGGED_FIELDS - len(self._known)]
        if shown:
            self._known.update(shown)
            log.warning(
                "%s: these fields are not stored, since no column takes their values: %s",
                self._topic,
                ", ".join(map(repr, shown)),
            )
        if len(shown) < len(new_names):
            self._warnings.warn(f"{self._topic}: over {MAX_LOGGED_FIELDS:,} fields are not stored; no more are named")


def shorten(text: str) -> str:
    """Return a text of a request in a form for responses and logs: short, and valid UTF-8."""
    few = text if len(text) <= MAX_SHOWN_LENGTH else text[:MAX_SHOWN_LENGTH] + "…"
    return few.encode(errors="replace").decode()
