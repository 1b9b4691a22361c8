"""Progress of long operations: reported in steps, with rate and remaining time."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

REPORT_SECONDS = 0.25


@dataclass(frozen=True)
class ProgressUpdate:
    """One report about a subject, such as a server, a topic or a download: its activity, and its progress.

    ``done`` and ``total`` have the same unit, such as records or bytes; both are 0 without countable progress.
    """

    subject: str
    message: str
    done: int = 0
    total: int = 0
    is_finished: bool = False

    @classmethod
    def finished(cls, subject: str, outcome: str) -> "ProgressUpdate":
        """Return the last report about a subject."""
        return cls(subject, f"ready: {outcome}", is_finished=True)


ReportProgress = Callable[[ProgressUpdate], None]


def no_report(step: ProgressUpdate) -> None:
    """Ignore reports."""


class ProgressMeter:
    """Counts ``unit`` up to ``total`` (0: unknown), and reports rate and remaining time under ``subject``."""

    def __init__(
        self, report: ReportProgress, subject: str, unit: str, total: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._report = report
        self._subject = subject
        self._unit = unit
        self._total = total
        self._clock = clock
        self._started = self._reported = clock()
        self.done = 0

    def add(self, n: int = 1) -> None:
        """Add n to the count."""
        self.done += n
        now = self._clock()
        if now - self._reported >= REPORT_SECONDS:
            self._reported = now
            self._show(now)

    def finish(self) -> None:
        """Report the end, with the average rate."""
        seconds = self.seconds
        rate = f", {self.done / seconds:,.0f}/s" if seconds > REPORT_SECONDS else ""
        self._report(ProgressUpdate.finished(self._subject, f"{self.done:,} {self._unit}{rate}"))

    @property
    def seconds(self) -> float:
        """The time since the start."""
        return self._clock() - self._started

    def _show(self, now: float) -> None:
        rate = self.done / max(now - self._started, 1e-9)
        if not self._total:
            self._report(ProgressUpdate(self._subject, f"{self.done:,} {self._unit}, {rate:,.0f}/s"))
            return
        left = format_duration(max(self._total - self.done, 0) / rate if rate else math.inf)
        message = f"{self._unit}, {rate:,.0f}/s, {left} left"
        self._report(ProgressUpdate(self._subject, message, min(self.done, self._total - 1), self._total))


def format_duration(seconds: float) -> str:
    """Format a duration: ``45 s``, ``12 min``, ``3 h 20 min``; ``?`` if it is unknown."""
    if seconds == math.inf:
        return "?"
    if seconds < 90:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 90 else f"{minutes // 60} h {minutes % 60} min"
