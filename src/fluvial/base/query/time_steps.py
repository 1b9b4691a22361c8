"""Computes the windows of a view with regular times, such as one row for each hour, so that gaps can be filled.

A "step", or `TimeGrid`, is a length or a number of months, with an origin and possibly a time zone. A window begins at each time
of the grid. All times are epoch ms. A local time is the reading of a zone's clock, counted as if that were UTC.
"""

import re
from dataclasses import dataclass, replace

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.formats.parsing.timestamps import TimeFormatError, parse_duration_ms
from fluvial.base.query.plan import QueryError
from fluvial.base.query.views.hints import TimeGrid

# Where DuckDB's time_bucket begins to count: on a Monday, and for months in the January of that year.
_MONDAY_MS = 946_857_600_000
_JANUARY_MS = 946_684_800_000
_CALENDAR_STEP = re.compile(r"(\d{1,4}) ?(month|year)s?")
_MAX_LENGTH_MS = 36_600 * DAY_MS
_SHORTEST_MONTH_MS = 28 * DAY_MS
# No clock change is greater.
_CLOCK_CHANGE_MS = 3 * HOUR_MS


def parse_step(text: str, known: TimeGrid | None) -> TimeGrid:
    """Parse a step such as ``15m`` or ``3 months``. It is aligned with the view's ``known`` step, or else like ``time_bucket``.

    Raises:
        QueryError: the text is invalid.
    """
    if calendar := _CALENDAR_STEP.fullmatch(text.strip().lower()):
        step = TimeGrid(months=int(calendar[1]) * (12 if calendar[2] == "year" else 1), origin_ms=_JANUARY_MS)
    else:
        try:
            step = TimeGrid(parse_duration_ms(text), origin_ms=_MONDAY_MS)
        except TimeFormatError, OverflowError:
            step = TimeGrid()
    if not (step.months or 0 < step.length_ms <= _MAX_LENGTH_MS):
        raise QueryError(f"{text[:40]!r} is not a valid step", hint="use 90s, 15m, 1h, 7d, 1 month or 1 year")
    if known is None:
        return step
    if known.zone and step.length_ms % DAY_MS:  # such steps do not follow clock changes
        return replace(step, origin_ms=int(_to_instants(np.array([known.origin_ms]), known.zone)[0]))
    return replace(known, length_ms=step.length_ms, months=step.months)


@dataclass(frozen=True, slots=True)
class StepWindows:
    """The windows that begin at the times of a grid. They are the same for all keys."""

    step: TimeGrid

    @property
    def step_ms(self) -> int:
        """The least distance between two starts."""
        local_ms = self.step.length_ms or self.step.months * _SHORTEST_MONTH_MS
        return local_ms - (_CLOCK_CHANGE_MS if self.step.zone else 0)

    def next_start(self, instant: I64) -> I64:
        """Return the least start of a window at or after each instant."""
        # Estimated on the clock of UTC, from which no zone differs by a day. So it is at most two steps too early.
        numbers = self._count_steps(instant - (DAY_MS if self.step.zone else 0))
        while (is_early := (starts := self._find_starts(numbers)) < instant).any():
            numbers = numbers + is_early
        return starts

    def end_of(self, start: I64) -> I64:
        """Return the end of the window with each start."""
        # A local day can be longer or shorter than its nominal length.
        return self.next_start(start + 1) if self.step.window_ms == self.step.length_ms else start + self.step.window_ms

    def _count_steps(self, local: I64) -> I64:
        """Return the number of a window that starts at or shortly before each time. The window at the origin has the number 0."""
        step = self.step
        if not step.months:
            return (local - step.origin_ms) // step.length_ms
        return (_to_months(local) - _to_months(np.array([step.origin_ms]))) // step.months - 1

    def _find_starts(self, numbers: I64) -> I64:
        step = self.step
        local = step.origin_ms + numbers * step.length_ms
        if step.months:
            month = _to_months(np.array([step.origin_ms]))
            local = local + _from_months(month + numbers * step.months) - _from_months(month)
        return _to_instants(local, step.zone) if step.zone else local


def _to_months(times: I64) -> I64:
    return times.astype("datetime64[ms]").astype("datetime64[M]").astype(np.int64)


def _from_months(months: I64) -> I64:
    return months.astype("datetime64[M]").astype("datetime64[ms]").astype(np.int64)


def _to_instants(local: I64, zone: str) -> I64:
    """Convert local times to instants. DuckDB does it, because it has made the stored times, and Arrow's rules differ rarely."""
    from fluvial.base.formats.quoting import quote_text
    from fluvial.base.results.rows import run_query  # loads DuckDB

    [instants] = run_query(f"FROM input SELECT epoch_ms(timezone({quote_text(zone)}, epoch_ms(c0)))", [local])
    times: I64 = instants.to_numpy()
    return times
