"""Times in usual formats: exact, rounded down, and never without a zone."""

import math
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.producers.convert.times import (
    EpochUnit,
    TimeRules,
    format_time,
    parse_time_ms,
    times_from_arrow,
    times_from_text,
)
from fluvial.producers.files.rejections import InvalidRows

BERLIN = TimeRules(ZoneInfo("Europe/Berlin"))


def parsed(texts: list[str | None], rules: TimeRules | None = None) -> tuple[list[int | None], list[str]]:
    """Return the epoch ms of each text (None if null or invalid) and the reasons of the invalid ones."""
    faults = InvalidRows(len(texts))
    found = times_from_text(spans_from_strings(texts), 1_000, rules or TimeRules(), faults, "t")
    good = found.valid & faults.good
    times = [int(v) if ok else None for v, ok in zip(found.values, good, strict=True)]
    return times, [faults.reason(int(i)) for i in faults.bad_rows()]


@given(
    st.datetimes(datetime(1, 1, 2), datetime(9999, 12, 30)),
    st.integers(-18 * 60, 18 * 60),
    st.sampled_from(["T", " ", "t"]),
)
def test_iso_8601_times_of_python_are_parsed_and_rounded_down(local: datetime, minutes: int, separator: str) -> None:
    at = local.replace(tzinfo=timezone(timedelta(minutes=minutes)))
    exact = (at - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)
    assert parsed([at.isoformat(separator)]) == ([exact], [])


@given(st.integers(-(10**10), 10**10), st.integers(0, 999_999_999))
def test_epoch_seconds_with_decimals_are_exact(second: int, nano: int) -> None:
    text = f"{second}.{nano:09d}" if second >= 0 else f"-{-second}.{nano:09d}"
    total = second * 10**9 + (nano if second >= 0 else -nano)
    assert parsed([text], TimeRules(epoch_unit="s")) == ([total // 10**6], [])


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("1577797200", 1577797200000),
        ("1577797200123", 1577797200123),
        ("1577797200123999", 1577797200123),
        ("1577797200123999999", 1577797200123),
        ("1970-01-01T00:00:00Z", 0),
        ("1969-12-31T23:59:59.9999Z", -1),
        ("2020-02-29T00:00:00,5+01", 1582930800500),
        ("2020-02-29 00:00 UTC", 1582934400000),
        ("2020-02-29T00:00:00-0330", 1582947000000),
    ],
)
def test_golden_times(text: str, ms: int) -> None:
    assert parsed([text]) == ([ms], [])


UNITS: list[EpochUnit] = ["s", "ms", "us", "ns"]


def numbered(numbers: pa.Array, rules: TimeRules) -> tuple[list[int | None], list[str]]:
    """Return the same as `parse_publishes` for an Arrow array."""
    faults = InvalidRows(len(numbers))
    found = times_from_arrow(numbers, 1_000, rules, faults, "t")
    times = [int(v) if ok else None for v, ok in zip(found.values, found.valid & faults.good, strict=True)]
    return times, [faults.reason(int(i)) for i in faults.bad_rows()]


@pytest.mark.parametrize("factor", [1, 10**3, 10**6, 10**9])
def test_unit_of_an_epoch_number_from_1980_to_2099_is_detected(factor: int) -> None:
    days = [date(1980, 1, 1), date(1990, 1, 1), date(2001, 9, 9), date(2026, 3, 1), date(2099, 12, 31)]
    seconds = [(d - date(1970, 1, 1)).days * 86_400 for d in days]
    expected = ([s * 1_000 for s in seconds], [])
    assert parsed([str(s * factor) for s in seconds]) == expected
    assert numbered(pa.array([s * factor for s in seconds]), TimeRules()) == expected
    assert numbered(pa.array([float(s * factor) for s in seconds]), TimeRules()) == expected


@pytest.mark.parametrize(
    ("number", "meaning"),
    [
        *(
            (number, "could be a date without separators or an epoch number")
            for number in ("20240101", "2018121300", "2018121324", "201812130030", "20181213003015")
        ),
        ("45581.5", "could be a spreadsheet's day number or an epoch number"),
        *(
            (number, "is not a plausible time, which lies between 1980 and 2099")
            for number in ("0", "-86400", "253402300800000")
        ),
    ],
)
def test_implausible_epoch_is_rejected_with_its_possible_meanings(number: str, meaning: str) -> None:
    rejected = ([None], [f"t: {number} {meaning}; write times as ISO 8601"])
    assert parsed([number]) == rejected
    assert numbered(pa.array([float(number)]), TimeRules()) == rejected
    if "." not in number:
        assert numbered(pa.array([int(number)]), TimeRules()) == rejected


@pytest.mark.parametrize("unit", UNITS)
def test_specified_unit_accepts_any_number(unit: EpochUnit) -> None:
    rules = TimeRules(epoch_unit=unit)
    per_ms = {"s": 0.001, "ms": 1, "us": 10**3, "ns": 10**6}[unit]
    numbers = [0, -1, 20240101, 2018121300]
    expected = ([math.floor(n / per_ms) for n in numbers], [])
    assert parsed([str(n) for n in numbers], rules) == expected
    assert numbered(pa.array(numbers), rules) == expected


def test_booleans_are_not_times() -> None:
    with pytest.raises(pa.ArrowInvalid):
        times_from_arrow(pa.array([True]), 1_000, TimeRules(epoch_unit="s"), InvalidRows(1), "t")


@pytest.mark.parametrize(
    "text",
    [
        "2021-02-29T00:00:00Z",
        "2020-13-01T00:00:00Z",
        "2020-01-01T24:00:00Z",
        "2020-01-01T00:60:00Z",
        "2020-01-01T00:00:60Z",
        "2020-01-01T00:00:00+25:00",
        "2020-01-01T00:00:00.Z",
        "2020-1-1",
        "99999999999999999999",
        "1e9",
        "soon",
        "-",
    ],
)
def test_invalid_times_are_rejected(text: str) -> None:
    assert parsed([text]) == ([None], ["t: not an ISO 8601 time or an epoch number"])


@given(st.text(max_size=40))
@example("٣٠")
def test_any_text_is_a_time_or_rejected_or_blank(text: str) -> None:
    times, reasons = parsed([text, None])
    assert times[1] is None
    assert len(reasons) == (0 if times[0] is not None or not text.strip(" ") else 1)


def test_time_without_a_zone_is_rejected_unless_one_is_specified() -> None:
    assert parsed(["2020-07-01T12:00:00"])[1] == ["t: a time without a zone (add one, or use --timezone)"]
    assert parsed(["2020-07-01T12:00:00", "2020-07-01"], BERLIN)[0] == [1593597600000, 1593554400000]
    assert parsed(["2020-07-01T12:00:00Z"], BERLIN)[0] == [1593604800000]


def test_ambiguous_and_nonexistent_local_times_are_rejected() -> None:
    times, reasons = parsed(["2024-10-27T02:30:00", "2024-03-31T02:30:00", "2024-03-31T03:00:00"], BERLIN)
    assert times == [None, None, 1711846800000]
    assert "occurs twice in Europe/Berlin" in reasons[0]
    assert "does not exist in Europe/Berlin" in reasons[1]


@pytest.mark.parametrize("minutes", [60, 30, 10, 7, 1])
@pytest.mark.parametrize("newest_first", [False, True])
def test_order_of_lines_resolves_the_repeated_hour(minutes: int, newest_first: bool) -> None:
    """Two sensors in turn: each time occurs twice in a row, and an hour later again."""
    expected = [datetime(2024, 10, 26, 23, tzinfo=UTC) + timedelta(minutes=n) for n in range(0, 240, minutes)]
    if newest_first:
        expected.reverse()
    local = [at.astimezone(BERLIN.zone).replace(tzinfo=None).isoformat() for at in expected for _ in range(2)]
    series = np.arange(len(local)) % 2
    times, reasons = parsed(local, replace(BERLIN, series=lambda: series))
    assert reasons == []
    assert times == [int(at.timestamp()) * 1000 for at in expected for _ in range(2)]


@pytest.mark.parametrize(
    "clocks",
    [
        ["01:50", "02:00", "02:10", "02:10", "02:20", "03:00"],  # a repeated line
        ["01:50", "02:10", "02:09", "02:20", "03:00"],  # a late line
        ["02:00", "02:00"],
        ["02:30"],
    ],
)
def test_repeated_hour_is_rejected_if_the_clock_is_not_set_back(clocks: list[str]) -> None:
    texts = [f"2024-10-27T{c}:00" for c in clocks]
    times, _ = parsed(texts, replace(BERLIN, series=lambda: np.zeros(len(texts), np.int64)))
    assert [t is None for t in times] == [c.startswith("02") for c in clocks]


@given(st.datetimes(datetime(1950, 1, 1), datetime(2037, 1, 1)), st.sampled_from(["Europe/Berlin", "Asia/Kathmandu"]))
def test_local_times_agree_with_zoneinfo(local: datetime, name: str) -> None:
    zone = ZoneInfo(name)
    early, late = (local.replace(tzinfo=zone, fold=f) for f in (0, 1))
    times, _ = parsed([local.isoformat()], TimeRules(zone))
    if early.utcoffset() == late.utcoffset():
        assert times == [(early - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)]
    else:
        assert times == [None]


@given(st.lists(st.integers(-(2**62), 2**62), min_size=1), st.sampled_from(["auto", "s", "ms", "us", "ns"]))
def test_numbers_and_their_texts_are_parsed_the_same(numbers: list[int], unit: EpochUnit) -> None:
    rules, faults = TimeRules(epoch_unit=unit), InvalidRows(len(numbers))
    found = times_from_arrow(pa.array(numbers), 1_000, rules, faults, "t")
    texts, _ = parsed([str(n) for n in numbers], rules)
    for value, text, good in zip(found.values.tolist(), texts, faults.good.tolist(), strict=True):
        if good and text is not None:
            assert value == text


@pytest.mark.parametrize("unit", ["s", "ms", "us", "ns"])
def test_arrow_timestamps_are_rounded_down_and_need_a_zone(unit: str) -> None:
    per = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}[unit]
    stamps = pa.array([-1, 0, 1_600_000_000 * per + per // 3, None], pa.timestamp(unit, "Asia/Tokyo"))
    faults = InvalidRows(4)
    found = times_from_arrow(stamps, 1_000, TimeRules(), faults, "t")
    expected = [-1000 // per if per > 1 else -1000, 0, 1_600_000_000_000 + (per // 3) * 1000 // per, 0]
    assert found.values.tolist() == expected
    assert found.valid.tolist() == [True, True, True, False]
    assert not len(faults.bad_rows())
    naive = InvalidRows(4)
    times_from_arrow(stamps.cast(pa.int64()).cast(pa.timestamp(unit)), 1_000, TimeRules(), naive, "t")
    assert naive.bad_rows().tolist() == [0, 1, 2]


def test_float_of_seconds_keeps_its_milliseconds() -> None:
    ms = np.arange(1577797200000, 1577797201000)
    faults = InvalidRows(len(ms))
    found = times_from_arrow(
        pa.array([float(f"{m // 1000}.{m % 1000:03d}") for m in ms.tolist()]), 1_000, TimeRules(), faults, "t"
    )
    assert found.values.tolist() == ms.tolist()


def test_formatted_times_can_be_parsed_again() -> None:
    assert format_time(1577797200123, 1_000) == "2019-12-31T13:00:00.123Z"
    assert parse_time_ms("2019-12-31T13:00:00.123Z") == 1577797200123
    assert parse_time_ms("2019-12-31T13:00:00") is None
    assert parse_time_ms("") is None
