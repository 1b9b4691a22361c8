"""Compiled parsers of ISO 8601 times and epoch numbers, with which all producers convert columns of texts to times.

`parse_times` is the entry. It passes each text to `_epoch` if it is a number, and otherwise to `_iso`, which ends with `_zone`.
These read ``buffer[at:end]``, and compare its bytes with ASCII codes. They are exact: no value is converted to a float. An
"epoch" here is a number that counts from 1970.
"""

import numpy as np

from fluvial.base.compiling import allocating, kernel
from fluvial.base.formats.columnar.records import I64, U8, Mask

# mypy: disable-error-code="untyped-decorator,no-untyped-def"


# The status of a text: an exact moment, a time without a zone, invalid, null or blank, or a number that is no plausible epoch.
INSTANT, LOCAL, BAD, NULL, UNCLEAR = 0, 1, 2, 3, 4
# The values of ``power``: an epoch counts in units of 10^−power seconds, or its size decides the unit.
SECONDS, MILLIS, MICROS, NANOS, BY_SIZE = 0, 3, 6, 9, -1

# Without a specified unit, numbers below these limits are seconds, milliseconds and microseconds; others nanoseconds.
SIZES = (10**11, 10**14, 10**17)
# Only epochs from 1980 to 2099 are detected. Other numbers are mostly dates and day numbers: 20240101, 45581.5.
EARLIEST_EPOCH, LATEST_EPOCH = 315_532_800, 4_102_444_800


@kernel
def _digits(buffer, at, end):
    """Return where a run of digits ends."""
    while at < end and 48 <= buffer[at] <= 57:
        at += 1
    return at


@kernel
def _number(buffer, at, end):
    """Return the value of a run of digits."""
    value = np.int64(0)
    for i in range(at, end):
        value = value * 10 + (np.int64(buffer[i]) - 48)
    return value


@kernel
def _fraction(buffer, at, end, places):
    """Return the first ``places`` decimals of a fraction as a number, and whether a later decimal is not zero."""
    value = np.int64(0)
    for i in range(places):
        value *= 10
        if at + i < end:
            value += np.int64(buffer[at + i]) - 48
    for i in range(at + places, end):
        if buffer[i] != 48:
            return value, True
    return value, False


@kernel
def _month_length(year, month):
    if month == 2:
        return 29 if year % 4 == 0 and (year % 100 != 0 or year % 400 == 0) else 28
    return 30 if month == 4 or month == 6 or month == 9 or month == 11 else 31


@kernel
def _plausible(second, power):
    """Whether a number with a detected unit can only be an epoch.

    ``second`` is its value in seconds. YYYYMMDDHH in the years 1900 to 2099 looks like epoch seconds from 2030 to 2036.
    """
    if second < EARLIEST_EPOCH or second >= LATEST_EPOCH:
        return False
    if power != SECONDS or second < 1900_00_00_00 or second >= 2100_00_00_00:
        return True
    year, month, day, hour = second // 1_000_000, second // 10_000 % 100, second // 100 % 100, second % 100
    return month < 1 or month > 12 or day < 1 or day > _month_length(year, month) or hour > 24


@allocating
def plausible_epochs(second: I64, power: I64) -> Mask:
    """Return which epoch seconds are plausible for numbers with a detected unit of 10^−``power`` s."""
    out = np.empty(len(second), np.bool_)
    for i in range(len(second)):
        out[i] = _plausible(second[i], power[i])
    return out


@kernel
def _epoch(buffer, at, end, power, per_second):
    """Parse a number in units of 10^−``power`` seconds. Return its time in 1/``per_second`` s, rounded down, and its status."""
    negative = buffer[at] == 45
    if buffer[at] == 45 or buffer[at] == 43:
        at += 1
    point = _digits(buffer, at, end)
    if point == at or point - at > 19 or (point < end and buffer[point] != 46):
        return 0, BAD
    stop = end
    if point < end:
        stop = _digits(buffer, point + 1, end)
        if stop != end:
            return 0, BAD
    whole = _number(buffer, at, point)
    if whole < 0:  # 19 digits can exceed 64 bits
        return 0, BAD
    detected = power == BY_SIZE
    if detected:
        power = SECONDS
        for size in SIZES:
            if whole >= size:
                power += 3
    unit = 1
    for _ in range(power):
        unit *= 10
    second = whole // unit
    fraction, left = _fraction(buffer, min(point + 1, stop), stop, 9 - power)
    nano = (whole % unit) * (1_000_000_000 // unit) + fraction
    if second > 8_000_000_000_000:
        return 0, BAD
    if negative:
        nano += 1 if left else 0  # decimals beyond nanoseconds were dropped, and the result must be rounded down
        second = -second
        if nano > 0:
            second -= 1
            nano = 1_000_000_000 - nano
    if detected and not _plausible(second, power):
        return 0, UNCLEAR
    return second * per_second + nano // (1_000_000_000 // per_second), INSTANT


@kernel
def _days(year, month, day):
    """Days from 1970-01-01 in the proleptic Gregorian calendar (Howard Hinnant, chrono-compatible date algorithms)."""
    y = year - 1 if month <= 2 else year
    era = y // 400
    of_era = y - era * 400
    of_year = (153 * (month - 3 if month > 2 else month + 9) + 2) // 5 + day - 1
    return era * 146097 + of_era * 365 + of_era // 4 - of_era // 100 + of_year - 719468


@kernel
def _pair(buffer, at, end):
    """Return a number of exactly two digits, or −1 if there is none."""
    if at + 2 > end or _digits(buffer, at, at + 2) != at + 2:
        return -1
    return _number(buffer, at, at + 2)


@kernel
def _zone(buffer, at, end):
    """Parse what follows a time of day. Return the offset of its zone from UTC in seconds, and the status of the time."""
    while at < end and buffer[at] == 32:
        at += 1
    if at == end:
        return 0, LOCAL
    if end - at == 1 and (buffer[at] == 90 or buffer[at] == 122):
        return 0, INSTANT
    if end - at == 3 and buffer[at + 2] in (67, 84):  # UTC, GMT
        a, b = buffer[at], buffer[at + 1]
        return 0, INSTANT if (a == 85 and b == 84) or (a == 71 and b == 77) else BAD
    if buffer[at] != 43 and buffer[at] != 45:
        return 0, BAD
    sign = 1 if buffer[at] == 43 else -1
    hours = _pair(buffer, at + 1, end)
    at += 3
    if hours < 0 or hours > 18:
        return 0, BAD
    minutes = 0
    if at < end:
        if buffer[at] == 58:
            at += 1
        minutes = _pair(buffer, at, end)
        at += 2
    if at != end or minutes < 0 or minutes > 59:
        return 0, BAD
    return sign * (hours * 3600 + minutes * 60), INSTANT


@kernel
def _iso(buffer, at, end, per_second):
    """Parse ``YYYY-MM-DD`` with an optional time of day and zone. Return its time in 1/``per_second`` s, and its status."""
    if end - at < 10 or _digits(buffer, at, at + 4) != at + 4 or buffer[at + 4] != 45 or buffer[at + 7] != 45:
        return 0, BAD
    year, month, day = _number(buffer, at, at + 4), _pair(buffer, at + 5, end), _pair(buffer, at + 8, end)
    if month < 1 or month > 12 or day < 1 or day > _month_length(year, month):
        return 0, BAD
    second = _days(year, month, day) * 86400
    at += 10
    if at == end:
        return second * per_second, LOCAL
    if buffer[at] != 84 and buffer[at] != 116 and buffer[at] != 32:
        return 0, BAD
    hour, minute = _pair(buffer, at + 1, end), _pair(buffer, at + 4, end)
    if hour < 0 or hour > 23 or minute < 0 or minute > 59 or buffer[at + 3] != 58:
        return 0, BAD
    second += hour * 3600 + minute * 60
    at += 6
    nano = 0
    if at < end and buffer[at] == 58:
        of_minute = _pair(buffer, at + 1, end)
        if of_minute < 0 or of_minute > 59:
            return 0, BAD
        second += of_minute
        at += 3
        if at < end and (buffer[at] == 46 or buffer[at] == 44):
            stop = _digits(buffer, at + 1, end)
            if stop == at + 1:
                return 0, BAD
            nano, _ = _fraction(buffer, at + 1, stop, 9)
            at = stop
    offset, status = _zone(buffer, at, end)
    return (second - offset) * per_second + nano // (1_000_000_000 // per_second), status


@allocating
def parse_times(buffer: U8, start: I64, length: I64, power: int, per_second: int) -> tuple[I64, U8]:
    """Return each string's instant since the epoch in 1/``per_second`` seconds, rounded down, and its status.

    Status `LOCAL`: the time has no zone; its value is calculated as if it were UTC. A number is an epoch in units of
    10^−``power`` seconds. With `BY_SIZE`, the unit is detected from the size of the number, and the status is `UNCLEAR`
    if the result is not a plausible time.
    """
    n = len(start)
    values, status = np.zeros(n, np.int64), np.full(n, NULL, np.uint8)
    for row in range(n):
        at, end = start[row], start[row] + length[row]
        while at < end and buffer[at] == 32:
            at += 1
        while end > at and buffer[end - 1] == 32:
            end -= 1
        if at >= end:
            continue
        first = at + 1 if buffer[at] == 45 or buffer[at] == 43 else at
        stop = _digits(buffer, first, end)
        if stop == end or buffer[stop] == 46:
            values[row], status[row] = _epoch(buffer, at, end, power, per_second)
        else:
            values[row], status[row] = _iso(buffer, at, end, per_second)
    return values, status
