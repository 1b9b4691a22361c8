"""Converts columns of times to instants since the epoch, rounded down to the field's resolution.

Local times are converted to UTC with the zone of the `TimeRules`. `time_parser` parses ISO 8601 times and epoch numbers, and
`time_formats` all other forms. A time that is invalid or ambiguous raises no error: its row is marked in ``invalid``, with a
reason that begins with ``where``, the name of the field. ``per_second`` is the resolution, such as 1,000 for milliseconds.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import find_valid, mask_of, spans_to_arrow
from fluvial.base.formats.columnar.columns import read_only, spans_from_strings
from fluvial.base.formats.columnar.records import F64, I64, U8, Longs, Mask, Spans
from fluvial.producers.convert.time_formats import (
    AMBIGUOUS_DATE,
    AUTO,
    SPREADSHEET,
    SPREADSHEET_DAYS,
    ParsedTimes,
    parse_formatted,
)
from fluvial.producers.convert.time_parser import (
    BAD,
    BY_SIZE,
    INSTANT,
    LATEST_EPOCH,
    LOCAL,
    MICROS,
    MILLIS,
    NANOS,
    SECONDS,
    SIZES,
    UNCLEAR,
    parse_times,
    plausible_epochs,
)
from fluvial.producers.files.rejections import Cause, InvalidRows

EpochUnit = Literal["auto", "s", "ms", "us", "ns"]
POWERS: dict[str, int] = {"auto": BY_SIZE, "s": SECONDS, "ms": MILLIS, "us": MICROS, "ns": NANOS}

# Since the introduction of standard time, UTC offsets have only changed at full quarter hours of local time.
_QUARTER_HOUR = 900
_EPOCH = datetime(1970, 1, 1)
_SECONDS_LOW, _SECONDS_HIGH = -62_135_596_800, 253_402_300_799

UNIT_NAMES = ("seconds", "milliseconds", "microseconds", "nanoseconds")
_COMPACT_DATE = re.compile(r"(18|19|20|21)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d\d){0,3}")


@dataclass(frozen=True, slots=True)
class TimeRules:
    """How to interpret times: the zone of local times, and the unit of epoch numbers.

    "auto" detects the unit of each number from its size, and rejects numbers that are not plausible epochs.
    ``time_format`` is None for ISO 8601 and epoch numbers, or a format of `time_formats`: `AUTO` also accepts other
    unambiguous times.

    ``series`` returns a number for each row's time series, such as its sensor. With it, the order of the rows
    tells the two meanings of a local time apart in the hour that repeats when clocks are set back.
    """

    zone: tzinfo | None = None
    epoch_unit: EpochUnit = "auto"
    time_format: str | None = None
    series: Callable[[], I64] | None = None

    @property
    def only_format(self) -> str | None:
        """The format that all times must have, if one is specified."""
        return None if self.time_format == AUTO else self.time_format


NO_ZONE = "a time without a zone (add one, or use --timezone)"
NO_TIME = "not an ISO 8601 time or an epoch number"
ISO_ADVICE = "write times as ISO 8601"
UNIT_HINT = "for epoch numbers use --time-unit s, ms, us or ns"
FORMAT_HINT = "describe other times with --time-format, e.g. '%H:%M %d.%m.%Y'"
UNCLEAR_DATE = "the day or the month could come first"
UNCLEAR_ZONE = "the abbreviation of its zone has several meanings"
UNCLEAR_ZONE_HINT = "set the zone that uses it, e.g. --timezone America/Chicago for CST"
OFFSET_HINT = "add the UTC offset to the value"
ROUNDED = "a spreadsheet has rounded this time"
ROUNDED_HINT = "import the original file, or export the column with all its digits"
# How spreadsheets shorten epoch numbers, and times with fractions of a second: 1.71724E+12, 05:00.0.
_SPREADSHEET_NOTATION = r"^\d[.,]\d{1,20}[eE]\+?(0?9|1[0-8])$|^[0-5]\d:[0-5]\d[.,]\d$"
DATE_HINT = "use --time-format day-first or --time-format month-first"


def times_from_text(texts: Spans, per_second: int, rules: TimeRules, invalid: InvalidRows, where: str) -> Longs:
    """Return times and epoch numbers as instants in 1/``per_second`` s. Null and blank texts are not valid."""
    if rules.only_format is not None:
        return _formatted(texts, rules.only_format, per_second, rules, invalid, where)
    values, status = parse_times(
        read_only(texts.buffer), texts.start, texts.length, POWERS[rules.epoch_unit], per_second
    )
    if rules.time_format == AUTO:
        # With minutes, a date without separators is no plausible epoch in any unit.
        rows = np.flatnonzero((status == BAD) | ((status == UNCLEAR) & (texts.length >= len("YYYYMMDDHHMM"))))
        if len(rows):
            _parse_other_times(texts, rows, values, status, per_second, rules, invalid, where)
    invalid.mark(status == BAD, f"{where}: {NO_TIME}", FORMAT_HINT if rules.time_format == AUTO else "")
    for row in np.flatnonzero(status == UNCLEAR).tolist():
        _mark_unclear(row, (texts.bytes_at(row) or b"").decode().strip(" "), invalid, where)
    local = status == LOCAL
    if local.any():
        values = _located(values, local, per_second, rules, invalid, where)
    return Longs(values, status <= LOCAL)


def _parse_other_times(
    texts: Spans,
    rows: I64,
    values: I64,
    status: U8,
    per_second: int,
    rules: TimeRules,
    invalid: InvalidRows,
    where: str,
) -> None:
    """Set the values and status of some rows that are neither ISO 8601 nor plain epoch numbers, or mark why not."""
    column = spans_to_arrow(texts.take(rows), pa.large_string())
    parsed = _apply_zone_names(parse_formatted(column, AUTO), rows, rules, invalid, where)
    number = status[rows] == UNCLEAR
    accepted = parsed.found & ~(number & ((parsed.micros < 0) | (parsed.micros >= LATEST_EPOCH * 1_000_000)))
    values[rows] = np.where(accepted, parsed.micros // (1_000_000 // per_second), 0)
    status[rows] = np.where(accepted, np.where(parsed.local, LOCAL, INSTANT), status[rows])
    for row in rows[~accepted & mask_of(pc.match_substring_regex(column, AMBIGUOUS_DATE))].tolist():
        invalid.mark_row(row, f"{where}: {UNCLEAR_DATE}", DATE_HINT, cause=Cause.UNCLEAR_DATE)
    for row in rows[~accepted & mask_of(pc.match_substring_regex(column, _SPREADSHEET_NOTATION))].tolist():
        epoch = _exact_epoch((texts.bytes_at(row) or b"").decode())
        if epoch is None:
            invalid.mark_row(row, f"{where}: {ROUNDED}", ROUNDED_HINT)
        else:
            digits = spans_from_strings([epoch])
            power = POWERS[rules.epoch_unit]
            (values[row],), (status[row],) = parse_times(
                read_only(digits.buffer), digits.start, digits.length, power, per_second
            )
            status[row] = BAD if status[row] == UNCLEAR else status[row]


def _exact_epoch(text: str) -> str | None:
    """Return a number such as 1.717240123E+12 without an exponent, or None unless its digits reach to the seconds."""
    if ":" in text:
        return None
    number = Decimal(text.replace(",", "."))
    return f"{number:f}" if len(number.as_tuple().digits) >= len(str(LATEST_EPOCH)) else None


def _apply_zone_names(
    parsed: ParsedTimes, rows: I64, rules: TimeRules, invalid: InvalidRows, where: str
) -> ParsedTimes:
    """Return times in which those with the name of a zone are instants. ``rows`` are their rows in ``invalid``."""
    micros, local = parsed.micros.copy(), parsed.local.copy()
    named = np.flatnonzero(parsed.zone_name != "")
    offsets: dict[tuple[str, int], int | None] = {}
    for i in named.tolist():
        name, quarter = key = parsed.zone_name[i], int(micros[i]) // (_QUARTER_HOUR * 1_000_000)
        if key not in offsets:
            offsets[key] = _offset_of_name(name, quarter, rules.zone)
        offset = offsets[key]
        if offset is None and "/" in name:
            invalid.mark_row(int(rows[i]), f"{where}: no such zone, or not exactly one such time in it", OFFSET_HINT)
        elif offset is None:
            invalid.mark_row(int(rows[i]), f"{where}: {UNCLEAR_ZONE}", UNCLEAR_ZONE_HINT)
        micros[i] -= (offset or 0) * 1_000_000
    local[named] = False
    return replace(parsed, micros=micros, local=local)


def _offset_of_name(name: str, quarter: int, zone: tzinfo | None) -> int | None:
    """Return the UTC offset (s) of a local time in a zone such as Europe/Berlin, or with an abbreviation of ``zone``."""
    try:
        zone = ZoneInfo(name) if "/" in name else zone
        local = _EPOCH + timedelta(seconds=quarter * _QUARTER_HOUR)
    except ZoneInfoNotFoundError, ValueError, OSError, OverflowError:
        return None
    passes = [local.replace(tzinfo=zone, fold=fold) for fold in (0, 1)]
    offsets = {time.utcoffset() for time in passes if "/" in name or time.tzname() == name}
    offset = offsets.pop() if len(offsets) == 1 else None
    return None if offset is None else int(offset.total_seconds())


def _formatted(texts: Spans, name: str, per_second: int, rules: TimeRules, invalid: InvalidRows, where: str) -> Longs:
    """Return the instants of texts that must all have the time format ``name``."""
    column = spans_to_arrow(texts, pa.large_string())
    given = mask_of(pc.not_equal(pc.utf8_trim_whitespace(column), "").fill_null(False))
    parsed = _apply_zone_names(
        parse_formatted(column.fill_null(""), name), np.arange(len(texts)), rules, invalid, where
    )
    invalid.mark(given & ~parsed.found, f"{where}: not a time in the format {name}", "check --time-format")
    values = np.where(parsed.found, parsed.micros // (1_000_000 // per_second), 0)
    return Longs(_located(values, parsed.local, per_second, rules, invalid, where), parsed.found)


def times_from_arrow(array: pa.Array, per_second: int, rules: TimeRules, invalid: InvalidRows, where: str) -> Longs:
    """Return Arrow timestamps, dates, integers or floats as instants in 1/``per_second`` s.

    Raises:
        pa.ArrowInvalid, pa.ArrowNotImplementedError: the array is of another type.
    """
    valid: Mask = find_valid(array)
    kind = array.type
    if pa.types.is_date(kind):
        array = array.cast(pa.timestamp("ms"))
        kind = array.type
    if pa.types.is_timestamp(kind):
        units: I64 = np.asarray(array.cast(pa.int64()).fill_null(0))
        values = _rescaled(units, POWERS[kind.unit], per_second, valid, invalid, where)
        if kind.tz is None and len(values):
            values = _located(values, valid, per_second, rules, invalid, where)
        return Longs(np.where(valid, values, 0), valid)
    if pa.types.is_integer(kind):
        whole: I64 = np.asarray(array.cast(pa.int64()).fill_null(0))
        return Longs(_from_integers(whole, per_second, rules, valid, invalid, where), valid)
    if pa.types.is_boolean(kind):
        raise pa.ArrowInvalid("a boolean is not a time")
    numbers = np.asarray(array.cast(pa.float64()).fill_null(0.0))
    wild = valid & ~(np.abs(numbers) < 9e18)
    invalid.mark(wild, f"{where}: {NO_TIME}")
    numbers = np.where(wild, 0.0, numbers)
    power = _powers(numbers, rules, valid & ~wild, invalid, where)
    # A double of this size is only exact to microseconds, so round to the nearest one.
    micros = np.rint(numbers * 10.0 ** (6 - power)).astype(np.int64)
    return Longs(np.where(valid, micros // (1_000_000 // per_second), 0), valid)


def _from_integers(whole: I64, per_second: int, rules: TimeRules, valid: Mask, invalid: InvalidRows, where: str) -> I64:
    power = _powers(whole, rules, valid, invalid, where)
    out = np.zeros(len(whole), np.int64)
    for p in np.unique(power):
        rows = power == p
        out[rows] = _rescaled(whole, int(p), per_second, valid & rows, invalid, where)[rows]
    return out


def _rescaled(units: I64, power: int, per_second: int, rows: Mask, invalid: InvalidRows, where: str) -> I64:
    """Return units of 10^−power seconds in 1/per_second seconds, rounded down."""
    unit = 10**power
    if unit >= per_second:
        whole: I64 = units // (unit // per_second)
        return whole
    factor = per_second // unit
    beyond = rows & (np.abs(units) > (1 << 62) // factor)
    invalid.mark(beyond, f"{where}: outside the 64-bit range")
    scaled: I64 = np.where(beyond, 0, units) * factor
    return scaled


def _powers(numbers: F64 | I64, rules: TimeRules, rows: Mask, invalid: InvalidRows, where: str) -> I64:
    """Return the unit of each number as a power (10^−power s). Mark the ``rows`` that are not plausible times."""
    if rules.epoch_unit != "auto":
        return np.full(len(numbers), POWERS[rules.epoch_unit])
    power: I64 = np.searchsorted(np.array(SIZES), numbers, side="right") * 3
    unclear = rows & ~plausible_epochs((numbers // 10**power).astype(np.int64), power)
    for row in np.flatnonzero(unclear).tolist():
        _mark_unclear(row, str(numbers[row]).removesuffix(".0"), invalid, where)
    return power


def _mark_unclear(row: int, number: str, invalid: InvalidRows, where: str) -> None:
    """Mark a number that is no plausible epoch, with the format that would read it as something else."""
    problem, hint = "is not a plausible time, which lies between 1980 and 2099", UNIT_HINT
    if _COMPACT_DATE.fullmatch(number):
        problem = "could be a date without separators or an epoch number"
        hint = f"for dates use --time-format {'%Y%m%d%H%M%S'[: len(number) - 2]}, {hint}"
    elif int(float(number)) in SPREADSHEET_DAYS:
        problem = "could be a spreadsheet's day number or an epoch number"
        hint = f"for day numbers use --time-format {SPREADSHEET}, {hint}"
    invalid.mark_row(row, f"{where}: {number} {problem}; {ISO_ADVICE}", hint, f"{where}: no plausible epoch")


def _located(values: I64, local: Mask, per_second: int, rules: TimeRules, invalid: InvalidRows, where: str) -> I64:
    """Return the values with local times converted to UTC."""
    if rules.zone is None:
        invalid.mark(local, f"{where}: {NO_ZONE}", cause=Cause.NO_ZONE)
        return values
    seconds = values // per_second
    odd = local & ((seconds < _SECONDS_LOW) | (seconds > _SECONDS_HIGH))
    invalid.mark(odd, f"{where}: a local time outside the years 1 to 9999")
    rows = np.flatnonzero(local & ~odd)
    quarter, index = np.unique(seconds[rows] // _QUARTER_HOUR, return_inverse=True)
    offsets = np.array([_offsets(int(q), rules.zone) for q in quarter], np.int64).reshape(-1, 2)
    earlier, later = offsets[index, 0], offsets[index, 1]
    twice = earlier > later
    if twice.any() and rules.series is not None:
        passes = _passes(seconds[rows], np.where(twice, earlier - later, 0), rules.series()[rows])
        earlier = np.where(passes == 1, later, earlier)
        twice &= passes < 0
    for wrong, what in ((twice, "occurs twice"), (earlier < later, "does not exist")):
        mask = np.zeros(len(values), np.bool_)
        mask[rows[wrong]] = True
        invalid.mark(mask, f"{where}: a local time that {what} in {rules.zone} (add the UTC offset to the value)")
    out = values.copy()
    out[rows] -= earlier * per_second
    return out


def _passes(second: I64, shift: I64, series: I64) -> I64:
    """Return in which pass of a repeated hour each local time is (0 or 1), or −1 if the order of the rows does not show it.

    ``shift`` is by how much the clock was set back, or 0 where the hour is not repeated. The times of a series ascend or
    descend, except where the clock was set back.
    """
    out = np.full(len(second), -1, np.int64)
    order = np.argsort(series, kind="stable")
    second, shift, series = second[order], shift[order], series[order]
    inside = shift > 0
    new = np.flatnonzero(inside & ~(np.concatenate(([False], inside[:-1])) & (np.diff(series, prepend=-1) == 0)))
    for first in new.tolist():
        end = first + 1
        while end < len(second) and inside[end] and series[end] == series[first]:
            end += 1
        # With the neighbours, whose pass is known.
        a = first - 1 if first and series[first - 1] == series[first] else first
        b = end + 1 if end < len(second) and series[end] == series[first] else end
        steps = np.diff(second[a:b])
        falling = second[b - 1] < second[a] if (a, b) != (first, end) else (steps < 0).sum() > (steps > 0).sum()
        steps = -steps if falling else steps
        usual = steps[steps > 0].min(initial=shift[first])
        # Less is a repeated line, or one that came late.
        back = np.flatnonzero((steps <= 0) & (2 * (usual - steps) > shift[first]))
        # Where other times occur twice as well, two equal ones are no sign of a second pass.
        nearby = slice(max(a - 1, 0), b + 1)
        neighbours = second[nearby][~inside[nearby] & (series[nearby] == series[first])]
        if len(set(neighbours.tolist())) < len(neighbours):
            back = back[steps[back] < 0]
        if len(back) == 1 and len(steps) > 1 and first < a + int(back[0]) + 1 < end:
            later = np.arange(first, end) > a + int(back[0])
            out[order[first:end]] = later != falling
    return out


def _offsets(quarter: int, zone: tzinfo) -> tuple[int, int]:
    """Return the UTC offsets (s) before and after a change at this local time; they are equal if there is none."""
    local = _EPOCH + timedelta(seconds=quarter * _QUARTER_HOUR)
    first, second = (local.replace(tzinfo=zone, fold=fold).utcoffset() for fold in (0, 1))
    assert first is not None
    assert second is not None
    return int(first.total_seconds()), int(second.total_seconds())


def parse_zone(name: str) -> tzinfo:
    """Return the zone with a name such as Europe/Berlin, or with an offset such as +02:00.

    Raises:
        ValueError: there is no such zone.
    """
    offset = re.fullmatch(r"(?:UTC|GMT)?([+-])(\d{1,2})(?::?(\d\d))?", name)
    if offset and int(offset[2]) <= 14:
        minutes = int(offset[2]) * 60 + int(offset[3] or 0)
        return timezone(timedelta(minutes=-minutes if offset[1] == "-" else minutes))
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(f"{name!r} is no time zone: use e.g. Europe/Berlin, UTC or +02:00") from None


def parse_time_ms(text: str) -> int | None:
    """Parse a time with a zone, or an epoch number, to epoch ms. Return None if the text is neither."""
    invalid = InvalidRows(1)
    found = times_from_text(spans_from_strings([text]), 1_000, TimeRules(), invalid, "")
    return None if invalid.bad_rows().size or not found.valid[0] else int(found.values[0])


def format_time(value: int, per_second: int) -> str:
    """Return an instant as ISO 8601 in UTC, for display."""
    try:
        at = datetime.fromtimestamp(value // per_second, UTC) + timedelta(
            microseconds=value % per_second * (1_000_000 // per_second)
        )
    except ValueError, OverflowError, OSError:
        return str(value)
    return at.isoformat(timespec="milliseconds" if per_second == 1_000 else "microseconds").replace("+00:00", "Z")
