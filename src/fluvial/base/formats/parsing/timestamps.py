"""Instants from and to text (RFC 3339, dates, ``now``, relative ones like ``-1h``) and epoch milliseconds."""

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo

from fluvial.errors import FluvialError

_RELATIVE = re.compile(r"([+-])(\d+(?:\.\d+)?)\s*(ms|s|m|h|d|w)")
_UNITS = {
    "ms": timedelta(milliseconds=1),
    "s": timedelta(seconds=1),
    "m": timedelta(minutes=1),
    "h": timedelta(hours=1),
    "d": timedelta(days=1),
    "w": timedelta(weeks=1),
}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
EARLIEST = datetime.min.replace(tzinfo=UTC)
_FAR = datetime(9999, 1, 1, tzinfo=UTC)


class TimeFormatError(FluvialError):
    """A text is not a valid time or duration."""


def parse_time(text: str, now: datetime, zone: tzinfo = UTC) -> datetime:
    """Parse a time, to the millisecond. Without an offset it is in ``zone``; a date means its midnight.

    A local time that occurs twice means the first one.

    Raises:
        TimeFormatError: the text is invalid, or outside of the years 1 to 9998.
    """
    given = text.strip()
    match = _RELATIVE.fullmatch(given)
    try:
        if given == "now":
            moment = now
        elif match:
            sign, amount, unit = match.groups()
            moment = now + (1 if sign == "+" else -1) * float(amount) * _UNITS[unit]
        else:
            moment = datetime.fromisoformat(given)
        moment = (moment.replace(tzinfo=zone) if moment.tzinfo is None else moment).astimezone(UTC)
    except ValueError, OverflowError:
        raise TimeFormatError(
            f"{text!r} is not a valid time",
            hint="use 2026-03-01T12:00:00Z, 2026-03-01, now, or a relative time: -1h, -30m, -7d",
        ) from None
    if moment >= _FAR:
        raise TimeFormatError(f"{text!r} is outside of the years 1 to 9998", hint="check its digits")
    return moment.replace(microsecond=moment.microsecond // 1000 * 1000)


def parse_duration_ms(text: str) -> int:
    """Parse a duration such as ``90s``, ``5m``, ``1h`` or ``7d`` into milliseconds.

    Raises:
        TimeFormatError: the text is invalid.
    """
    match = _RELATIVE.fullmatch(f"+{text.strip()}")
    if match is None:
        raise TimeFormatError(f"{text!r} is not a valid duration", hint="use 500ms, 90s, 5m, 1h or 7d")
    return round(float(match.group(2)) * _UNITS[match.group(3)].total_seconds() * 1000)


def iso(moment: datetime) -> str:
    """Format a time in RFC 3339, without trailing zeros."""
    text = moment.astimezone(UTC).isoformat(timespec="milliseconds" if moment.microsecond >= 1000 else "seconds")
    return text.replace("+00:00", "Z")


def iso_millis(moment: datetime) -> str:
    """Format a time in RFC 3339, always with milliseconds."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def readable_utc(ms: int) -> str:
    """Return a time (epoch ms) in readable form, to the second."""
    try:
        at = datetime_from_ms(ms)
    except OverflowError:
        return f"{ms} ms"
    return at.strftime("%Y-%m-%dT%H:%M:%SZ")


def iso_from_ms(ms: int) -> str:
    """Format epoch milliseconds in RFC 3339."""
    return iso(datetime_from_ms(ms))


def datetime_from_ms(ms: int) -> datetime:
    """Convert epoch milliseconds to a datetime in UTC.

    Raises:
        OverflowError: the time is outside of the years 1 to 9999.
    """
    return EPOCH + timedelta(milliseconds=int(ms))


def ms_from_datetime(moment: datetime) -> int:
    """Convert a datetime to epoch milliseconds, rounded down. Without a time zone it is UTC."""
    aware = moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment
    return (aware - EPOCH) // _UNITS["ms"]


def bucket_from_ms(ms: int, kind: str) -> date:
    """Return the first day of the day or month (UTC) that contains a time."""
    day = datetime_from_ms(ms).date()
    return day if kind == "day" else day.replace(day=1)


def parse_time_of_day(text: str) -> time:
    """Return a time in ISO 8601.

    Raises:
        ValueError: it is none, or 24:00, which Python would take for the beginning of the day.
    """
    if text.removeprefix("T").startswith("24"):
        raise ValueError("hour must be in 0..23")
    return time.fromisoformat(text)
