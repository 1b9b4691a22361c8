"""Times in the forms that loggers and spreadsheets write. What is ambiguous is rejected with the option that helps."""

from datetime import UTC, datetime, tzinfo
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.producers.convert.time_formats import AUTO, TimePatternError, check_format
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.files.rejections import InvalidRows


def read(text: str, name: str = AUTO, zone: tzinfo = UTC) -> str:
    """Return a local time in ISO 8601, or the reason with its hint."""
    faults = InvalidRows(1)
    found = times_from_text(spans_from_strings([text]), 1_000, TimeRules(zone, time_format=name), faults, "t")
    if len(faults.bad_rows()):
        return faults.rejected(0, 1, "").reason
    return datetime.fromtimestamp(found.values[0] / 1000, UTC).isoformat()[:-6] if found.valid[0] else "null"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2024/5/3", "2024-05-03T00:00:00"),
        ("2024-05-03 9:05", "2024-05-03T09:05:00"),
        ("2024.05.03 12:05:06.250 AM", "2024-05-03T00:05:06.250000"),
        ("20240503T090506Z", "2024-05-03T09:05:06"),
        ("20240503 0905", "2024-05-03T09:05:00"),
        ("3 May 2024 09:05", "2024-05-03T09:05:00"),
        ("03-MAY-2024", "2024-05-03T00:00:00"),
        ("Fri, 03 May 2024 09:05:06 +0200", "2024-05-03T07:05:06"),
        ("May 3, 2024, 1:05\u202fPM", "2024-05-03T13:05:00"),
        ("05. März 2024 10:00", "2024-03-05T10:00:00"),
        ("12-déc.-2023", "2023-12-12T00:00:00"),
        ("Tue Mar 05 2024 10:00:00 GMT+0100 (Central European Standard Time)", "2024-03-05T09:00:00"),
        ("Tue Mar  5 10:00:00 UTC 2024", "2024-03-05T10:00:00"),
        ("2024-07-05 10:00 CEST", "2024-07-05T08:00:00"),
        ("2024-02-29 24:00", "2024-03-01T00:00:00"),
    ],
)
def test_unambiguous_times_are_detected(text: str, expected: str) -> None:
    assert read(text) == expected


def test_ambiguous_zone_names_are_rejected() -> None:
    assert "several meanings; set the zone" in read("2024-03-05 10:00 CST")


@pytest.mark.parametrize(
    ("text", "zone", "expected"),
    [
        ("2024-03-05 10:00 CST", "America/Chicago", "2024-03-05T16:00:00"),
        ("2024-03-05 10:00 CST", "Asia/Shanghai", "2024-03-05T02:00:00"),
        ("2024-10-27 01:30 BST", "Europe/London", "2024-10-27T00:30:00"),
    ],
)
def test_abbreviation_of_the_specified_zone_is_accepted(text: str, zone: str, expected: str) -> None:
    assert read(text, zone=ZoneInfo(zone)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "2024年1月2日 8:05:00",
        "2024年01月02日08时05分00秒",
        "2024年1月2日(火) 午前8時05分",
        "2024/1/2 上午 8:05:00",
        "2024. 1. 2. 오전 8:05:00",
        "2024년 1월 2일 8시 05분",
        "2024_01_02_08_05_00",
        "2024-01-02T08-05-00Z",
        "2024-01-02-08.05.00.000000",
        "2024:01:02 08:05:00",
        "2024-01-02 08:05:00:000",
        "2024-01-02 0805",
        "2024 1 2 8 5",
        "2024-Jan-02 08:05",
        "20240102_080500",
        "20240102080500",
        "202401020805",
        "2024/01/02 03:05-05:00",
        "2024/01/02 10:05:00+02",
        "2024-01-02 16:05 GMT+8",
        "2024-01-02 13:35:00 UTC+05:30",
        "2024-01-02 09:05:00 +0100 CET",
        "2024-01-02 09:05:00 (UTC+01:00)",
        "2024-01-02 19:05 AEDT",
        "2024-01-02 01:05 PDT",
        "2024-01-02T09:05+01:00[Europe/Berlin]",
        "2024-01-02T08:05:00Z[UTC]",
        "2024-01-02T09:05:00[Europe/Berlin]",
        "2024-01-02 17:05:00 Asia/Tokyo",
        "1.7041827000E+12",
    ],
)
def test_times_with_the_year_first_need_no_pattern(text: str) -> None:
    assert read(text) == "2024-01-02T08:05:00"


@pytest.mark.parametrize("text", ["2024-01-02 08:05 Mars/Olympus", "2024-10-27 02:30 Europe/Berlin", "2024/01/0208"])
def test_unclear_times_with_the_year_first_are_rejected(text: str) -> None:
    assert read(text).startswith("t: ")


@pytest.mark.parametrize("text", ["1.71724E+12", "1,71724E+09", "05:00.0"])
def test_times_that_a_spreadsheet_has_rounded_are_rejected(text: str) -> None:
    assert read(text).startswith("t: a spreadsheet has rounded this time; import the original file")


@pytest.mark.parametrize("text", ["03/05/2024", "13.05.2024 10:00", "5-3-24 1:15 PM"])
def test_dates_with_day_or_month_first_need_an_option(text: str) -> None:
    assert "--time-format day-first or --time-format month-first" in read(text)


@pytest.mark.parametrize(
    ("text", "name", "expected"),
    [
        ("10/03/2004 18.00.00", "day-first", "2004-03-10T18:00:00"),
        ("3.4.69 7:05", "day-first", "1969-04-03T07:05:00"),
        ("06/14/24 01:15:00 PM", "month-first", "2024-06-14T13:15:00"),
        ("06/14/24 12:15 a.m.", "month-first", "2024-06-14T00:15:00"),
        ("2018121305", "%Y%m%d%H", "2018-12-13T05:00:00"),
        ("201812130507", "%Y%m%d%H%M", "2018-12-13T05:07:00"),
        ("2024 60 7", "%Y %j %H", "2024-02-29T07:00:00"),
        ("7h05 on 3 May 24", "%Hh%M on %d %b %y", "2024-05-03T07:05:00"),
        ("45581.510416666664", "spreadsheet", "2024-10-16T12:15:00"),
        ("45581,5", "spreadsheet", "2024-10-16T12:00:00"),
        ("31.12.2023 24:00", "day-first", "2024-01-01T00:00:00"),
        ("5-Mar-24 10:00", "day-first", "2024-03-05T10:00:00"),
        ("05/03/2024 10h05", "day-first", "2024-03-05T10:05:00"),
        ("5. MÄRZ 2024", "%d. %B %Y", "2024-03-05T00:00:00"),
        ("  ", "day-first", "null"),
    ],
)
def test_specified_formats_are_read(text: str, name: str, expected: str) -> None:
    assert read(text, name) == expected


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("13/13/2024", "day-first"),
        ("30/02/2024", "day-first"),
        ("01/02/2024 13:00 PM", "day-first"),
        ("01/02/2024 24:01", "day-first"),
        ("2024-01-01", "%d.%m.%Y"),
        ("2018121325", "%Y%m%d%H"),
        ("366 2023", "%j %Y"),
        ("4 Foo 2024", "%d %b %Y"),
        ("20240101", "spreadsheet"),
        ("12", "spreadsheet"),
    ],
)
def test_times_in_another_format_are_rejected(text: str, name: str) -> None:
    assert read(text, name) == f"t: not a time in the format {name}; check --time-format"


@pytest.mark.parametrize("text", ["%H:%M", "%Y-%m", "%Y%Y%m%d", "%Q", "dd.mm.yyyy", "%d.%m.%Y %I:%M", "%Y-%m-%d %"])
def test_incomplete_formats_are_rejected(text: str) -> None:
    with pytest.raises(TimePatternError, match="--time-format"):
        check_format(text)


@pytest.mark.parametrize("hint", [("20240101", "%Y%m%d"), ("2018121300", "%Y%m%d%H"), ("45581.5", "spreadsheet")])
def test_numbers_that_are_no_epochs_are_rejected_with_their_format(hint: tuple[str, str]) -> None:
    assert f"--time-format {hint[1]}, " in read(hint[0])


@given(
    st.datetimes(datetime(1970, 1, 1), datetime(2068, 12, 31)).map(lambda t: t.replace(microsecond=0)),
    st.sampled_from(
        [
            "%Y%m%d%H%M%S",
            "%d/%m/%Y %H:%M:%S",
            "%m-%d-%y %I.%M.%S %p",
            "%B %d %Y %H:%M:%S",
            "%Y-%j %H:%M:%S",
            "%S%M%H%d%m%Y",
        ]
    ),
)
def test_patterns_agree_with_strptime(at: datetime, pattern: str) -> None:
    assert read(at.strftime(pattern), pattern) == at.isoformat()


def test_numeric_columns_are_read_with_a_format() -> None:
    from fluvial.producers.convert.values import convert_column
    from fluvial.producers.event_topics import EventField

    field = EventField("t", "time", per_second=1_000)
    for array, name in ((pa.array([20240503]), "%Y%m%d"), (pa.array([45415.0]), "spreadsheet")):
        column = convert_column(array, field, TimeRules(UTC, time_format=name), (), InvalidRows(1), "t")
        assert column.values.tolist() == [1714694400000]  # type: ignore[union-attr]
