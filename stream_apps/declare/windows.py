"""How the windows of a table divide event time. All times are epoch milliseconds, single ones or int64 arrays."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import ClassVar, Literal, NamedTuple, TypeVar

import numpy as np

from fluvial.base.formats.durations import (
    SECOND_MS,
)
from fluvial.base.formats.parsing.arguments import CheckedArguments
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.calendars import I64, window_around

Times = TypeVar("Times", int, I64)
LOCAL_SHIFTS = (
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
        ("zone", "time_zone", "timezone", "tz"), f'only Calendar("day", zone) follows clock changes; {LOCAL_SHIFTS}'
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


def _edge[Instants: (int, I64)](grid: Grid, instant: Instants, side: Literal[0, 1]) -> Instants:
    """Return the start (0) or the end (1) of the window that contains an instant."""
    edge = window_around(grid.edges, grid.cycle, np.asarray(instant, np.int64))[side]
    if isinstance(instant, np.ndarray):
        return edge
    return int(edge)
