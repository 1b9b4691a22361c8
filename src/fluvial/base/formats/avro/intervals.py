"""Parses and formats the texts that store an ``INTERVAL`` in records. Avro's duration has neither a sign nor microseconds."""

import re
from decimal import Decimal
from functools import lru_cache
from typing import NamedTuple

from fluvial.base.formats.durations import HOUR_US, MINUTE_US

# Arrow counts the nanoseconds in 64 bits.
_MAX_MICROS = (2**63 - 1) // 1_000
_MAX_COUNT = 2**31 - 1


class Interval(NamedTuple):
    """A SQL interval. Its three parts are independent, because months and days vary in length."""

    months: int = 0
    days: int = 0
    micros: int = 0


_UNITS = {
    "year": Interval(months=12),
    "month": Interval(months=1),
    "mon": Interval(months=1),
    "week": Interval(days=7),
    "day": Interval(days=1),
    "hour": Interval(micros=HOUR_US),
    "minute": Interval(micros=MINUTE_US),
    "min": Interval(micros=MINUTE_US),
    "second": Interval(micros=1_000_000),
    "sec": Interval(micros=1_000_000),
    "millisecond": Interval(micros=1_000),
    "microsecond": Interval(micros=1),
}
_NUMBER = r"[-+]?\d{1,19}(?:\.\d{1,9})?"
_ISO = re.compile(
    rf"(?P<sign>-?)p(?=.)(?:(?P<year>{_NUMBER})y)?(?:(?P<month>{_NUMBER})m)?(?:(?P<week>{_NUMBER})w)?(?:(?P<day>{_NUMBER})d)?"
    rf"(?:t(?=.)(?:(?P<hour>{_NUMBER})h)?(?:(?P<minute>{_NUMBER})m)?(?:(?P<second>{_NUMBER})s)?)?",
    re.ASCII,
)
_QUANTITY = re.compile(rf"({_NUMBER}) ?({'|'.join(_UNITS)})s?(?: |$)", re.ASCII)
_CLOCK = re.compile(r"([-+]?)(\d{1,9}):([0-5]\d)(?::([0-5]\d(?:\.\d{1,9})?))?", re.ASCII)


@lru_cache(4_096)
def parse_interval(text: str) -> Interval:
    """Parse ISO 8601, such as ``P1DT2H``, or what PostgreSQL and DuckDB print, such as ``1 mon -2 days 03:00:00``.

    Raises:
        ValueError: it is neither, is too long, or has a fraction that its part cannot hold.
    """
    quantities = _list_quantities(text.strip().lower())
    parts = [sum(number * _UNITS[unit][index] for number, unit in quantities) for index in range(3)]
    interval = Interval(*map(int, parts))
    is_in_range = max(abs(interval.months), abs(interval.days)) <= _MAX_COUNT and abs(interval.micros) <= _MAX_MICROS
    if not quantities or not is_in_range or list(interval) != parts:
        raise ValueError(text)
    return interval


def format_interval(interval: Interval) -> str:
    """Return an interval in ISO 8601, with a sign for each part."""
    seconds = Decimal(interval.micros).scaleb(-6).normalize()
    return f"P{interval.months}M{interval.days}DT{seconds:f}S"


def _list_quantities(text: str) -> list[tuple[Decimal, str]]:
    if iso := _ISO.fullmatch(text):
        numbers = iso.groupdict()
        sign = -1 if numbers.pop("sign") else 1
        return [(sign * Decimal(number), unit) for unit, number in numbers.items() if number]
    quantities = []
    position = 0
    while quantity := _QUANTITY.match(text, position):
        quantities.append((Decimal(quantity[1]), quantity[2]))
        position = quantity.end()
    if clock := _CLOCK.fullmatch(text, position):
        numbers_of_clock = (Decimal(clock[1] + (digits or "0")) for digits in clock.groups()[1:])
        quantities += zip(numbers_of_clock, ("hour", "minute", "second"), strict=True)
    elif position < len(text):
        raise ValueError(text)
    return quantities
