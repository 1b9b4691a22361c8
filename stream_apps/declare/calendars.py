"""The instants at which local days, weeks, months and years begin, as ascending arrays of epoch milliseconds.

A date begins at the first instant at which the zone's clocks show it or a later date. So a skipped midnight begins the day
with the jump, a repeated midnight counts the first time, and a skipped date has no window.
"""

import difflib
from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from importlib import resources
from zoneinfo import ZoneInfo

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.durations import DAY_MS, SECOND_MS
from fluvial.errors import PipelineError

I64 = NDArray[np.int64]

UNITS = ("day", "week", "month", "year")
# The Gregorian calendar, with its weekdays, repeats after 400 years.
CYCLE_MS = 146_097 * DAY_MS

# No zone changes its clocks before 1800, and from 2100 on all follow a yearly rule. With a whole cycle before and after these
# years, every other instant has an equivalent among the edges.
_FIRST_DATE, _FIRST_CHANGE, _LAST_DATE = (np.datetime64(f"{year}-01-01") for year in (1398, 1800, 2502))
_MILLISECOND = timedelta(milliseconds=1)


@cache
def load_zone(name: str) -> ZoneInfo:
    """Return a zone of the ``tzdata`` package. The system's rules could differ between the machines of a deployment.

    Raises:
        PipelineError: there is no such zone.
    """
    package = resources.files("tzdata")
    names = package.joinpath("zones").read_text(encoding="ascii").split()
    if name not in names:
        by_spelling = {spelling.lower(): known for known in names for spelling in (known, known.rpartition("/")[2])}
        similar = difflib.get_close_matches(name.lower(), by_spelling, n=1, cutoff=0.8)
        raise PipelineError(
            f"unknown time zone {name!r}",
            hint=f'did you mean "{by_spelling[similar[0]]}"?'
            if similar
            else 'use an IANA name, such as "Europe/Berlin" or "UTC"',
        )
    with package.joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


@cache
def calendar_edges(unit: str, zone: str) -> I64:
    """Return the starts of all windows from about 1400 to 2500, read-only. Beyond them, they repeat every `CYCLE_MS`."""
    dates = np.arange(_FIRST_DATE, _LAST_DATE)
    if unit == "week":
        dates = dates[np.is_busday(dates, weekmask="Mon")]
    elif unit != "day":
        period = "datetime64[M]" if unit == "month" else "datetime64[Y]"
        dates = np.arange(_FIRST_DATE, _LAST_DATE, dtype=period).astype("datetime64[D]")
    starts = _date_starts(zone)[(dates - _FIRST_DATE).astype(np.int64)]
    edges: I64 = starts[np.append(True, np.diff(starts) > 0)]
    edges.flags.writeable = False
    return edges


def window_around(edges: I64, cycle_ms: int, instants: I64) -> tuple[I64, I64]:
    """Return the start and the end of the window that contains each instant. The edges repeat every ``cycle_ms``."""
    cycles = np.minimum((instants - edges[0]) // cycle_ms, 0) + np.maximum((instants - edges[-1]) // cycle_ms + 1, 0)
    shift = cycles * cycle_ms
    following = np.searchsorted(edges, instants - shift, side="right")
    return edges[following - 1] + shift, edges[following] + shift


@lru_cache(maxsize=8)
def _date_starts(zone_name: str) -> I64:
    """Return the first instant of every date."""
    zone = load_zone(zone_name)
    midnights = np.arange(_FIRST_DATE, _LAST_DATE).astype("datetime64[ms]")
    unchanged = int((_FIRST_CHANGE - _FIRST_DATE).astype(np.int64))
    offsets = list(map(zone.utcoffset, midnights[unchanged:].tolist()))
    milliseconds = {offset: (offset or timedelta()) // _MILLISECOND for offset in set(offsets)}
    offsets_ms = np.fromiter(map(milliseconds.__getitem__, offsets), np.int64, len(offsets))
    offsets_ms = np.pad(offsets_ms, (unchanged, 0), mode="edge")
    starts: I64 = midnights.astype(np.int64) - offsets_ms
    # A skipped midnight has the offset from before the jump, which is only right if the jump starts at midnight.
    for day in np.flatnonzero(np.diff(offsets_ms) > 0).tolist():
        starts[day] = _first_instant(zone, midnights[day].item(), int(starts[day]) // SECOND_MS) * SECOND_MS
    return starts


def _first_instant(zone: ZoneInfo, midnight: datetime, latest_second: int) -> int:
    """Return the first epoch second at which a zone's clocks have reached a midnight."""

    def has_begun(second: int) -> bool:
        instant = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=second)
        return instant.astimezone(zone).replace(tzinfo=None) >= midnight

    if not has_begun(latest_second - 1):
        return latest_second
    seconds = range(latest_second - DAY_MS // SECOND_MS, latest_second)
    return seconds[bisect_left(seconds, True, key=has_begun)]
