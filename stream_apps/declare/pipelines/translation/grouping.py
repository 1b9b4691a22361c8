"""Writes the SQL that groups a pipeline's events by key and window.

It also checks the windows of a rollup, a pipeline that reads the rows of another: each of its (outer) windows must consist of
whole (inner) windows of its source.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.pipelines.translation.relations import interval, select_with_key
from fluvial.stream_apps.declare.pipelines.windows import Calendar, Hopping, Latest, Session, Tumbling, Window

# The windows of these years stand for all. Earlier, most zones had offsets into which not even minutes fit.
_CHECKED_YEARS = range(2020, 2032)
_CHECKED_WINDOWS = 5_000


@dataclass(frozen=True, slots=True)
class Grouping:
    """Groups events by key and window. For sessions, an earlier query must have added ``window_start`` and ``window_end``.

    Attributes:
        key: quoted columns.
        time: the expression of the event time, which is a column if the windows are hopping.
    """

    key: tuple[str, ...]
    window: Window
    time: str

    @property
    def start(self) -> str:
        """The start of an event's window, in the result of `assign`."""
        match self.window:
            case Tumbling(size_ms, offset):
                return _bucket(size_ms, self.time, offset)
            case Calendar(unit, zone):
                return f"timezone({quote_text(zone)}, date_trunc('{unit}', timezone({quote_text(zone)}, {self.time})))"
            case Latest():
                return f"max({self.time})"
        return "window_start"

    def find_end(self, start: str) -> str:
        """Return the end of the window with some start. The end of a session is a column."""
        match self.window:
            case Tumbling(size_ms) | Hopping(size_ms):
                return f"{start} + {interval(size_ms)}"
            case Calendar(unit, zone):
                local = f"date_trunc('{unit}', timezone({quote_text(zone)}, {start}))"
                return f"timezone({quote_text(zone)}, {local} + INTERVAL 1 {unit.upper()})"
            case Latest():
                return f"{start} + {interval(1)}"
        return start.replace("window_start", "window_end")

    def assign(self, events: str) -> str:
        """Return a ``FROM`` clause that has each event once for each of its windows."""
        if not isinstance(self.window, Hopping):
            return f"FROM {events}"
        size = interval(self.window.size_ms)
        step = interval(self.window.hop_ms)
        if not DAY_MS % self.window.hop_ms:
            return f"FROM hop({events}, {self.time}, {size}, {step})"
        # The steps of hop() count from another day than 1970-01-01.
        first = _bucket(self.window.hop_ms, f"{self.time} - {size}", 0)
        return f"FROM {events}, unnest(generate_series({first} + {step}, {self.time}, {step})) AS starts(window_start)"

    def select(self, events: str, totals: Mapping[str, str], where: str = "") -> str:
        """Return a query with the key, ``window_start`` and some further columns, by their quoted names."""
        columns = [f"{self.start} AS window_start" if self.start != "window_start" else self.start]
        columns += ["window_end"] if isinstance(self.window, Session) else []
        columns += [f"\n    {total} AS {name}" for name, total in totals.items()]
        head = select_with_key(self.key, *columns).replace(" \n", "\n")
        return f"{head}\n{self.assign(events)}{where and f' WHERE {where}'} GROUP BY ALL"

    def partition(self, *columns: str) -> str:
        """Return the ``PARTITION BY`` clause of the key and further columns, with a space after it."""
        return f"PARTITION BY {', '.join((*self.key, *columns))} " if self.key or columns else ""

    def match_key(self, left: str, right: str, condition: str) -> str:
        """Return a condition that two relations have the same key, and meet a further condition."""
        return " AND ".join([*(f"{left}.{column} = {right}.{column}" for column in self.key), condition])


def _bucket(size_ms: int, time: str, offset_ms: int) -> str:
    origin = f", epoch_ms({offset_ms})::TIMESTAMPTZ" if offset_ms or DAY_MS % size_ms else ""
    return f"time_bucket({interval(size_ms)}, {time}{origin})"


def find_nesting_problem(inner: Window, outer: Window) -> str:
    """Return why a row of the inner windows can lie partly in an outer one, or "". Sessions count by their start."""
    if isinstance(inner, Hopping) and inner.hop_ms < inner.size_ms:
        return f"({inner}) overlap, so events would count several times"
    if isinstance(inner, Session | Latest) or isinstance(outer, Session | Latest):
        return ""
    for start_ms in _list_starts(outer):
        if not _is_start(inner, start_ms):
            edge = datetime.fromtimestamp(start_ms / 1_000, UTC).isoformat()
            return f"({inner}) do not nest in its own ({outer}): one of them spans the edge at {edge}"
    return ""


def _list_starts(window: Tumbling | Hopping | Calendar) -> list[int]:
    first_day = datetime(
        _CHECKED_YEARS.start, 1, 1, tzinfo=ZoneInfo(window.zone) if isinstance(window, Calendar) else UTC
    )
    if isinstance(window, Calendar):
        days = (first_day + timedelta(days=number) for number in range(365 * len(_CHECKED_YEARS)))
        return [start_ms for day in days if _is_start(window, start_ms := int(day.timestamp()) * 1_000)]
    step_ms, offset_ms = _describe_grid(window)
    first_ms = int(first_day.timestamp()) * 1_000 // step_ms * step_ms + offset_ms
    return list(range(first_ms, first_ms + 366 * DAY_MS * len(_CHECKED_YEARS) + step_ms, step_ms)[:_CHECKED_WINDOWS])


def _describe_grid(window: Tumbling | Hopping) -> tuple[int, int]:
    return (window.size_ms, window.offset) if isinstance(window, Tumbling) else (window.hop_ms, 0)


def _is_start(window: Tumbling | Hopping | Calendar, time_ms: int) -> bool:
    if not isinstance(window, Calendar):
        step_ms, offset_ms = _describe_grid(window)
        return time_ms % step_ms == offset_ms
    before, day = (datetime.fromtimestamp(ms / 1_000, ZoneInfo(window.zone)).date() for ms in (time_ms - 1, time_ms))
    is_first = {"day": True, "week": day.weekday() == 0, "month": day.day == 1, "year": (day.month, day.day) == (1, 1)}
    return before < day and is_first[window.unit]
