"""The windows of an instant, computed one at a time from the fields of their declaration."""

from bisect import bisect_left
from datetime import UTC, date, datetime, time, timedelta
from functools import cache, lru_cache
from importlib import resources
from zoneinfo import ZoneInfo

from fluvial.pipelines.declare.windows import Calendar, Hopping, Session, Tumbling
from fluvial.stream_apps.declare.windows import Window

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_400_YEARS_MS = 146_097 * 86_400_000
# Python's dates end with the years 1 and 9999. Outside these years, an instant is moved by whole cycles of the calendar.
_FROM_MS, _UNTIL_MS = ((datetime(year, 1, 1, tzinfo=UTC) - _EPOCH) // _MS for year in (3, 9997))
# From the first date of a window, this many days lead into the next one.
_INTO_NEXT = {"day": 1, "week": 7, "month": 31, "year": 366}


def covering(window: Window, t: int) -> list[tuple[int, int]]:
    """Return the aligned windows that contain t, the earliest first."""
    if isinstance(window, Calendar):
        return [_calendar_window(window.unit, window.zone, t)]
    if isinstance(window, Tumbling):
        start = t - (t - window.offset) % window.size_ms
        return [(start, start + window.size_ms)]
    assert isinstance(window, Hopping)
    newest = t // window.hop_ms * window.hop_ms
    starts = [newest - n * window.hop_ms for n in reversed(range(window.size_ms // window.hop_ms))]
    return [(start, start + window.size_ms) for start in starts]


def closed_through(window: Window, instant: float) -> float:
    """Return the greatest aligned end at or before a finite instant; for sessions, which have none, the instant."""
    if isinstance(window, Session):
        return instant
    if isinstance(window, Hopping):
        return (instant - window.size_ms) // window.hop_ms * window.hop_ms + window.size_ms
    return covering(window, int(instant))[0][0]


def _calendar_window(unit: str, zone: str, t: int) -> tuple[int, int]:
    cycles = min((t - _FROM_MS) // _400_YEARS_MS, 0) + max((t - _UNTIL_MS) // _400_YEARS_MS + 1, 0)
    shift = cycles * _400_YEARS_MS
    first = _first_date(unit, _local_date(zone, t - shift))
    while True:
        following = _first_date(unit, first + timedelta(days=_INTO_NEXT[unit]))
        # Where clocks were set back over midnight, the next date has begun although they show the previous one again.
        if t - shift < _first_instant(zone, following):
            return _first_instant(zone, first) + shift, _first_instant(zone, following) + shift
        first = following


def _first_date(unit: str, day: date) -> date:
    if unit == "week":
        return day - timedelta(days=day.weekday())
    return {"day": day, "month": day.replace(day=1), "year": day.replace(month=1, day=1)}[unit]


@lru_cache(maxsize=1 << 16)
def _first_instant(zone: str, day: date) -> int:
    """Return the first instant at which the clocks show this date or a later one."""
    before, after = ((datetime.combine(day, time(fold=fold), _zone(zone)) - _EPOCH) // _MS for fold in (0, 1))
    if before <= after:
        return before
    skipped = range(after, before + 1)
    return skipped[bisect_left(skipped, day, key=lambda t: _local_date(zone, t))]


def _local_date(zone: str, t: int) -> date:
    return (_EPOCH + t * _MS).astimezone(_zone(zone)).date()


@cache
def _zone(name: str) -> ZoneInfo:
    with resources.files("tzdata").joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file)
