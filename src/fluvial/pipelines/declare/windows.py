"""Windows: how event time is divided. All times are epoch milliseconds, single ones or int64 arrays."""

import hashlib
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, TypeVar

import numpy as np

from fluvial.base.formats.durations import (
    HOUR_MS,
    MINUTE_MS,
    SECOND_MS,
    Duration,
    convert_durations,
    format_duration,
    format_timedelta,
)
from fluvial.base.formats.parsing.arguments import CheckedArguments
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.calendars import CYCLE_MS, I64, UNITS, calendar_edges, window_around
from fluvial.stream_apps.declare.defaults import NO_EFFECT_ON_STATE

Times = TypeVar("Times", int, I64)

_LOCAL_SHIFTS = (
    "for shifts or days that begin at a local hour, store short Tumbling windows and group them by local time in "
    "`fluvial sql` (docs/reference/pipelines.md#local-shifts)"
)

_NO_EDGES = np.zeros(0, np.int64)
_NO_EDGES.flags.writeable = False


class Grid(NamedTuple):
    """A kind of window as numbers, for compiled code.

    Attributes:
        size: the length of a window; with ``edges``, the least one. Of sessions, the gap.
        hop: the least distance between two starts; 0 if a window can start at any time.
        offset: without ``edges``, windows start this long after the multiples of ``hop``.
        edges: ascending, read-only: each window reaches from one to the next.
        cycle: the time after which the ``edges`` repeat, before the first and after the last one.
    """

    size: int
    hop: int
    offset: int = 0
    edges: I64 = _NO_EDGES
    cycle: int = 0


class Window(metaclass=CheckedArguments):
    """A kind of window. Everything outside the engine and the oracle computes with windows through these methods.

    Attributes:
        has_time_bucket: the primary key of its table has a time bucket and ``window_start``. Otherwise a key has one row.
        becomes_final: the watermark closes a window. Only then can events be late, and rollups and rules read its row.
        is_repairable: a row can be corrected by recomputing a bounded range of event time.
        keeps_only_newest: a row describes the newest event of its key, instead of all events of a window.
        is_aligned: all keys have the same windows, whose bounds do not depend on events.
        is_merging: an event can extend a window or connect two, so a window has no greatest length.
    """

    __slots__ = ()

    has_time_bucket: ClassVar[bool] = True
    becomes_final: ClassVar[bool] = True
    is_repairable: ClassVar[bool] = True
    keeps_only_newest: ClassVar[bool] = False
    is_aligned: ClassVar[bool] = False
    is_merging: ClassVar[bool] = False

    @property
    def is_tiled(self) -> bool:
        """Whether the windows are aligned, and each instant is in exactly one."""
        return self.is_aligned and self.grid.size == self.grid.hop

    @property
    def merge_gap_ms(self) -> int:
        """The greatest distance at which an event extends a window; 0 if windows do not merge."""
        return self.length_ms if self.is_merging else 0

    @property
    def time_zone(self) -> str | None:
        """The zone whose clock changes the windows follow, if any."""
        return None

    @property
    @abstractmethod
    def length_ms(self) -> int:
        """The greatest length of a window with a single event."""

    @property
    def step_ms(self) -> int:
        """The least distance between the starts of two windows of a key."""
        return self.length_ms

    @property
    def grid(self) -> Grid:
        """What the engine needs to know."""
        return Grid(self.length_ms, 0)

    @property
    def default_early_ms(self) -> int:
        """The event time between early rows, unless a pipeline declares it."""
        return 10 * SECOND_MS

    @abstractmethod
    def last_start(self, instant: Times) -> Times:
        """Return the start of the last window that an event at this instant opens."""

    @abstractmethod
    def first_start(self, instant: Times) -> Times:
        """Return the least start of a newly opened window that ends after this instant."""

    @abstractmethod
    def describe(self) -> str:
        """Return a short description for people."""

    def end_of(self, start: Times) -> Times:
        """Return the end of a newly opened window."""
        return start + self.length_ms

    def last_end(self, instant: Times) -> Times:
        """Return the end of the last window that an event at this instant opens."""
        return self.end_of(self.last_start(instant))

    def next_start(self, instant: Times) -> Times:
        """Return the least start that a window can have at or after this instant."""
        return instant

    def all_starts(self, instant: Times) -> Iterator[Times]:
        """Yield the start of each window that an event at this instant opens, the last one first."""
        yield self.last_start(instant)

    def _require_positive(self, *durations_ms: int) -> None:
        if min(durations_ms) <= 0:
            raise PipelineError(f"{self!r}: window sizes must be positive", hint="correct the declaration")


class AlignedWindow(Window):
    """Windows that are the same for all keys. A subclass states its `grid`, from which all arithmetic follows."""

    __slots__ = ()

    is_aligned = True

    _argument_hints: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("zone", "time_zone", "timezone", "tz"), f'only Calendar("day", zone) follows clock changes; {_LOCAL_SHIFTS}'
    )

    @property
    @abstractmethod
    def grid(self) -> Grid:
        """Where the windows start and end."""

    @property
    def length_ms(self) -> int:
        """The greatest length of a window."""
        grid = self.grid
        return int(np.diff(grid.edges).max()) if len(grid.edges) else grid.size

    @property
    def step_ms(self) -> int:
        """The least distance between two starts."""
        return self.grid.hop

    def last_start(self, instant: Times) -> Times:
        """Return the start of the last window that contains an instant."""
        grid = self.grid
        if len(grid.edges):
            return _edge(grid, instant, 0)
        return (instant - grid.offset) // grid.hop * grid.hop + grid.offset

    def first_start(self, instant: Times) -> Times:
        """Return the start of the first window that contains an instant."""
        return self.last_start(instant) - self.grid.size + self.grid.hop

    def end_of(self, start: Times) -> Times:
        """Return the end of the window with this start."""
        grid = self.grid
        return _edge(grid, start, 1) if len(grid.edges) else start + grid.size

    def next_start(self, instant: Times) -> Times:
        """Return the least start of a window at or after this instant."""
        return self.end_of(self.first_start(instant - 1))

    def all_starts(self, instant: Times) -> Iterator[Times]:
        """Yield the start of each window that contains an instant, the last one first."""
        last = self.last_start(instant)
        for back in range(0, self.grid.size, self.grid.hop):
            yield last - back


def _edge(grid: Grid, instant: Times, side: Literal[0, 1]) -> Times:
    """Return the start (0) or the end (1) of the window that contains an instant."""
    edge = window_around(grid.edges, grid.cycle, np.asarray(instant, np.int64))[side]
    if isinstance(instant, np.ndarray):
        return edge
    return int(edge)


@dataclass(frozen=True, slots=True)
class Tumbling(AlignedWindow):
    """Half-open windows ``[n·size + offset, (n + 1)·size + offset)``, counted from the epoch."""

    size_ms: int
    offset: int = 0

    if TYPE_CHECKING:

        def __init__(self, size_ms: Duration, offset: Duration = 0) -> None: ...

    def __post_init__(self) -> None:
        size: object = self.size_ms
        if isinstance(size, str) and (unit := size.lower().removesuffix("s")) in UNITS:
            raise PipelineError(
                f"Tumbling({size!r}): tumbling windows have a fixed length, given as a timedelta",
                hint=f'use Calendar("{unit}", "UTC"), or another time zone',
            )
        convert_durations(self, "size_ms", "offset")
        self._require_positive(self.size_ms)
        # Equal windows must have equal fingerprints.
        object.__setattr__(self, "offset", self.offset % self.size_ms)

    def __repr__(self) -> str:
        return f"Tumbling(size_ms={self.size_ms}{f', offset={self.offset}' if self.offset else ''})"

    @property
    def grid(self) -> Grid:
        """Size and offset."""
        return Grid(self.size_ms, self.size_ms, self.offset)

    def describe(self) -> str:
        """Return the size, and the offset if there is one."""
        return format_duration(self.size_ms) + (f", offset {format_duration(self.offset)}" if self.offset else "")

    def declaration(self) -> str:
        """Return the Python code that declares these windows."""
        offset = f", offset={format_timedelta(self.offset)}" if self.offset else ""
        return f"Tumbling({format_timedelta(self.size_ms)}{offset})"


@dataclass(frozen=True, slots=True)
class Hopping(AlignedWindow):
    """Half-open windows ``[n·hop, n·hop + size)``, aligned to the epoch; ``hop_ms`` divides ``size_ms``."""

    size_ms: int
    hop_ms: int

    if TYPE_CHECKING:

        def __init__(self, size_ms: Duration, hop_ms: Duration) -> None: ...

    def __post_init__(self) -> None:
        convert_durations(self, "size_ms", "hop_ms")
        self._require_positive(self.size_ms)
        if self.hop_ms <= 0 or self.size_ms % self.hop_ms:
            raise PipelineError(
                f"{self!r}: the hop ({self.hop_ms} ms) must divide the size ({self.size_ms} ms)",
                hint="correct the declaration",
            )

    @property
    def grid(self) -> Grid:
        """Size and hop."""
        return Grid(self.size_ms, self.hop_ms)

    def describe(self) -> str:
        """Return size and hop."""
        return f"{format_duration(self.size_ms)} every {format_duration(self.hop_ms)}"


# The edges from 1970 to 2099 are part of a fingerprint. Most updates of the zone rules only correct earlier years.
_FINGERPRINTED_MS = (0, 4_102_444_800_000)
# One to three thousand early rows for a day, a week or a month.
_CALENDAR_EARLY_MS = {"day": MINUTE_MS, "week": 5 * MINUTE_MS, "month": 15 * MINUTE_MS, "year": HOUR_MS}


@dataclass(frozen=True, slots=True)
class Calendar(AlignedWindow):
    """The days, weeks (from Monday), months or years of a time zone, such as ``Calendar("day", "Europe/Berlin")``.

    Attributes:
        unit: "day", "week", "month" or "year".
        zone: an IANA name.
        edges_digest: makes the zone's rules part of a pipeline's fingerprint.
    """

    unit: Literal["day", "week", "month", "year"]
    zone: str
    edges_digest: str = field(init=False, repr=False)
    _grid: Grid = field(init=False, repr=False, compare=False, metadata=NO_EFFECT_ON_STATE)

    _argument_hints: ClassVar[Mapping[str, str]] = {"offset": f"its windows begin at midnight; {_LOCAL_SHIFTS}"}

    def __post_init__(self) -> None:
        if not isinstance(self.unit, str) or self.unit not in UNITS:
            raise PipelineError(
                f"{self!r}: the unit is {self.unit!r}",
                hint='use "day", "week", "month" or "year", or Tumbling(timedelta(…)) for a fixed length, which ignores clock '
                f"changes; {_LOCAL_SHIFTS}",
            )
        if not isinstance(self.zone, str):
            raise PipelineError(f"{self!r}: the zone must be a name", hint='use an IANA name, such as "Europe/Berlin"')
        edges = calendar_edges(self.unit, self.zone)
        first, last = np.searchsorted(edges, _FINGERPRINTED_MS)
        shortest = int(np.diff(edges).min())
        digest = hashlib.sha256(edges[first:last].astype("<i8").tobytes())
        object.__setattr__(self, "edges_digest", digest.hexdigest()[:16])
        object.__setattr__(self, "_grid", Grid(shortest, shortest, edges=edges, cycle=CYCLE_MS))

    @property
    def grid(self) -> Grid:
        """The edges."""
        return self._grid

    @property
    def time_zone(self) -> str:
        """Its zone."""
        return self.zone

    @property
    def default_early_ms(self) -> int:
        """A minute for days, up to an hour for years."""
        return _CALENDAR_EARLY_MS[self.unit]

    def describe(self) -> str:
        """Return unit and zone."""
        return f"{self.unit} in {self.zone}"


@dataclass(frozen=True, slots=True)
class Session(Window):
    """A period of activity: events of a key that are at most ``gap_ms`` apart. It ends ``gap_ms`` after the last one."""

    gap_ms: int

    is_merging = True

    if TYPE_CHECKING:

        def __init__(self, gap_ms: Duration) -> None: ...

    def __post_init__(self) -> None:
        convert_durations(self, "gap_ms")
        self._require_positive(self.gap_ms)

    @property
    def length_ms(self) -> int:
        """The gap."""
        return self.gap_ms

    def last_start(self, instant: Times) -> Times:
        """Return the instant: a session starts with its first event."""
        return instant

    def first_start(self, instant: Times) -> Times:
        """Return the earliest time of an event whose own session ends after this instant."""
        return instant - self.gap_ms + 1

    def describe(self) -> str:
        """Return the gap."""
        return f"session, gap {format_duration(self.gap_ms)}"


@dataclass(frozen=True, slots=True)
class Latest(Window):
    """One row per key: its newest event, by event time and then offset. The window is that event's millisecond."""

    has_time_bucket = False
    becomes_final = False
    is_repairable = False
    keeps_only_newest = True

    @property
    def length_ms(self) -> int:
        """One millisecond."""
        return 1

    @property
    def default_early_ms(self) -> int:
        """None: its rows are written at once."""
        return 0

    def last_start(self, instant: Times) -> Times:
        """Return the instant."""
        return instant

    def first_start(self, instant: Times) -> Times:
        """Return the instant."""
        return instant

    def describe(self) -> str:
        """Return what the row is."""
        return "latest event"
