"""Parsing of times that users enter."""

from datetime import UTC, datetime, timedelta

import pytest

from fluvial.base.formats.parsing.timestamps import (
    TimeFormatError,
    datetime_from_ms,
    iso_millis,
    ms_from_datetime,
    parse_time,
)

NOW = datetime(2026, 3, 1, 12, 30, 15, 123456, tzinfo=UTC)
NOW_MS = NOW.replace(microsecond=123000)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-03-01T12:00:00Z", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        ("2026-03-01T12:00:00+02:00", datetime(2026, 3, 1, 10, tzinfo=UTC)),
        ("2026-03-01T12:00:00.5Z", datetime(2026, 3, 1, 12, 0, 0, 500_000, tzinfo=UTC)),
        ("2026-03-01T12:00", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        ("2026-03-01", datetime(2026, 3, 1, tzinfo=UTC)),
        ("now", NOW_MS),
        ("-1h", NOW_MS - timedelta(hours=1)),
        ("-90s", NOW_MS - timedelta(seconds=90)),
        ("-1.5d", NOW_MS - timedelta(hours=36)),
        ("+5m", NOW_MS + timedelta(minutes=5)),
        ("-2w", NOW_MS - timedelta(weeks=2)),
    ],
)
def test_valid_times_are_parsed(text: str, expected: datetime) -> None:
    assert parse_time(text, NOW) == expected


@pytest.mark.parametrize("text", ["", "yesterday", "-1", "1h", "-1y", "2026-13-01", "-9999999999d"])
def test_invalid_time_is_rejected_with_examples(text: str) -> None:
    with pytest.raises(TimeFormatError, match="is not a valid time; use 2026-03-01T12:00:00Z"):
        parse_time(text, NOW)


@pytest.mark.parametrize("text", ["9999-01-01", "0001-01-01T00:00:00+01:00", "-300000w"])
def test_time_outside_of_the_calendar_is_rejected(text: str) -> None:
    with pytest.raises(TimeFormatError):
        parse_time(text, NOW)


@pytest.mark.parametrize("year", [1, 1900, 1969])
def test_every_year_of_an_event_can_be_named(year: int) -> None:
    assert parse_time(f"{year:04}-01-01", NOW).year == year


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (-1, "1969-12-31T23:59:59.999Z"),
        (0, "1970-01-01T00:00:00.000Z"),
        (253_402_300_799_001, "9999-12-31T23:59:59.001Z"),
    ],
)
def test_milliseconds_are_converted_exactly(ms: int, text: str) -> None:
    moment = datetime_from_ms(ms)
    assert iso_millis(moment) == text
    assert ms_from_datetime(moment) == ms_from_datetime(moment.replace(tzinfo=None)) == ms
