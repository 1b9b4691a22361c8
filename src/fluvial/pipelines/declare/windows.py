"""The kinds of windows that a pipeline can declare. All times are epoch milliseconds, single ones or int64 arrays."""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from fluvial.base.formats.durations import (
    HOUR_MS,
    MINUTE_MS,
    Duration,
    convert_durations,
    format_duration,
    format_timedelta,
)
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.calendars import CYCLE_MS, UNITS, calendar_edges
from fluvial.stream_apps.declare.defaults import NO_EFFECT_ON_STATE
from fluvial.stream_apps.declare.windows import LOCAL_SHIFTS, AlignedWindow, Grid, Times, Window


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

    _argument_hints: ClassVar[Mapping[str, str]] = {"offset": f"its windows begin at midnight; {LOCAL_SHIFTS}"}

    def __post_init__(self) -> None:
        if not isinstance(self.unit, str) or self.unit not in UNITS:
            raise PipelineError(
                f"{self!r}: the unit is {self.unit!r}",
                hint='use "day", "week", "month" or "year", or Tumbling(timedelta(…)) for a fixed length, which ignores clock '
                f"changes; {LOCAL_SHIFTS}",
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
