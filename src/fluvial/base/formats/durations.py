"""Durations in declarations: milliseconds or a ``timedelta``. They are kept as milliseconds."""

from datetime import timedelta
from numbers import Real
from typing import Any

from fluvial.errors import PipelineError

SECOND_MS = 1_000
MINUTE_MS = 60 * SECOND_MS
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
MINUTE_US = 1_000 * MINUTE_MS
HOUR_US = 1_000 * HOUR_MS
DAY_US = 1_000 * DAY_MS
# The expiry of a row that stays, in a table whose other rows expire.
NEVER_MS = 1 << 62

Duration = int | timedelta

_UNITS = (("d", DAY_MS), ("h", HOUR_MS), ("min", MINUTE_MS), ("s", SECOND_MS))


def milliseconds(duration: Duration) -> int:
    """Return a duration in milliseconds.

    Raises:
        PipelineError: it is no duration, or not a whole number of milliseconds.
    """
    if isinstance(duration, timedelta):
        whole, fraction = divmod(duration, timedelta(milliseconds=1))
        is_whole = not fraction
    elif isinstance(duration, Real) and not isinstance(duration, bool):
        is_whole = duration % 1 == 0
        whole = duration if isinstance(duration, int) or not is_whole else int(duration)
    else:
        raise PipelineError(
            f"{duration!r} is not a duration", hint="use a timedelta, such as timedelta(hours=1), or milliseconds"
        )
    if not is_whole:
        raise PipelineError(f"{duration!r} is not a whole number of milliseconds", hint="round it")
    return whole


def convert_durations(declared: Any, *names: str) -> None:
    """Convert fields of a frozen dataclass to milliseconds.

    Raises:
        PipelineError: one is no duration.
    """
    for name in names:
        try:
            object.__setattr__(declared, name, milliseconds(getattr(declared, name)))
        except PipelineError as error:
            raise PipelineError(f"{type(declared).__name__}, {name}: {error.message}", hint=error.hint) from None


def format_duration(duration_ms: int) -> str:
    """Return a duration in the greatest unit that divides it, such as ``90 min``."""
    unit, size = next(((unit, size) for unit, size in _UNITS if duration_ms and not duration_ms % size), ("ms", 1))
    return f"{duration_ms // size} {unit}"
