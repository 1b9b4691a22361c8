"""The kinds of windows that a pipeline can declare. Their durations are kept as milliseconds."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal
from zoneinfo import available_timezones

from fluvial.base.formats.durations import DAY_MS, Duration, convert_durations, format_duration
from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument
from fluvial.errors import PipelineError

_CALENDAR_DAYS = {"day": 1, "week": 7, "month": 31, "year": 366}
_LOCAL_SHIFTS = "for local shifts, write a view: docs/reference/pipelines.md#windows"


def _convert_lengths(window: object, *names: str) -> None:
    convert_durations(window, *names)
    for name in names:
        if getattr(window, name) <= 0:
            raise invalid_argument(window, name, "give a positive duration")


@dataclass(frozen=True, slots=True)
class Tumbling(metaclass=CheckedArguments):
    """Half-open windows ``[n·size + offset, (n + 1)·size + offset)``, counted from the epoch."""

    size_ms: int
    offset: int = 0

    _argument_hints: ClassVar[Mapping[str, str]] = {"zone": f'use Calendar("day", zone); {_LOCAL_SHIFTS}'}

    if TYPE_CHECKING:

        def __init__(self, size_ms: Duration, offset: Duration = 0) -> None: ...

    def __post_init__(self) -> None:
        size: object = self.size_ms
        if isinstance(size, str) and (unit := size.lower().removesuffix("s")) in _CALENDAR_DAYS:
            raise PipelineError(
                f"Tumbling({size!r}): tumbling windows have a fixed length, given as a timedelta",
                hint=f'use Calendar("{unit}", "UTC"), or another time zone',
            )
        _convert_lengths(self, "size_ms")
        convert_durations(self, "offset")
        object.__setattr__(self, "offset", self.offset % self.size_ms)

    def __str__(self) -> str:
        return format_duration(self.size_ms) + (f", offset {format_duration(self.offset)}" if self.offset else "")


@dataclass(frozen=True, slots=True)
class Hopping(metaclass=CheckedArguments):
    """Half-open windows ``[n·hop, n·hop + size)``, aligned to the epoch; ``hop_ms`` divides ``size_ms``."""

    size_ms: int
    hop_ms: int

    if TYPE_CHECKING:

        def __init__(self, size_ms: Duration, hop_ms: Duration) -> None: ...

    def __post_init__(self) -> None:
        _convert_lengths(self, "size_ms", "hop_ms")
        if self.size_ms % self.hop_ms:
            raise invalid_argument(self, "hop_ms", f"give a duration that divides the size, {self.size_ms} ms")

    def __str__(self) -> str:
        return f"{format_duration(self.size_ms)} every {format_duration(self.hop_ms)}"


@dataclass(frozen=True, slots=True)
class Calendar(metaclass=CheckedArguments):
    """The days, weeks (from Monday), months or years of a time zone, such as ``Calendar("day", "Europe/Berlin")``.

    Attributes:
        unit: "day", "week", "month" or "year".
        zone: an IANA name.
    """

    unit: Literal["day", "week", "month", "year"]
    zone: str

    _argument_hints: ClassVar[Mapping[str, str]] = {"offset": f"its windows begin at midnight; {_LOCAL_SHIFTS}"}

    def __post_init__(self) -> None:
        if self.unit not in tuple(_CALENDAR_DAYS):
            hint = 'use "day", "week", "month" or "year", or Tumbling(timedelta(…)) for a fixed length'
            raise invalid_argument(self, "unit", hint)
        if not isinstance(self.zone, str) or self.zone not in available_timezones():
            raise invalid_argument(self, "zone", 'use an IANA name, such as "Europe/Berlin"')

    @property
    def size_ms(self) -> int:
        """The length of its longest windows, apart from clock changes."""
        return _CALENDAR_DAYS[self.unit] * DAY_MS

    def __str__(self) -> str:
        return f"{self.unit} in {self.zone}"


@dataclass(frozen=True, slots=True)
class Session(metaclass=CheckedArguments):
    """A period of activity: events of a key that are at most ``gap_ms`` apart. It ends ``gap_ms`` after the last one."""

    gap_ms: int

    if TYPE_CHECKING:

        def __init__(self, gap_ms: Duration) -> None: ...

    def __post_init__(self) -> None:
        _convert_lengths(self, "gap_ms")


@dataclass(frozen=True, slots=True)
class Latest(metaclass=CheckedArguments):
    """One row per key: its newest event. The window is that event's millisecond."""


Window = Tumbling | Hopping | Calendar | Session | Latest
