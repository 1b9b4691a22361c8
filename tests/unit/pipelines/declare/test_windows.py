"""Where windows start and end, and which ones a rollup can read."""

import re
import zoneinfo
from dataclasses import replace
from datetime import timedelta
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluvial import Calendar, Declaration, Hopping, Pipeline, Rekey, Session, Tumbling
from fluvial.base.formats.columnar.records import EARLIEST_MS
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.errors import PipelineError
from fluvial.pipelines.declare import windows
from fluvial.pipelines.oracle.windows import covering
from fluvial.pipelines.plan.fingerprints import digest_of
from fluvial.stream_apps.declare import calendars
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.declare.windows import Window
from fluvial.stream_apps.plan.graph import Catalog
from support.logs import CALENDAR_DATES

BERLIN_DAY, BERLIN_MONTH = Calendar("day", "Europe/Berlin"), Calendar("month", "Europe/Berlin")


def ms(utc: str) -> int:
    return int(np.datetime64(utc, "ms").astype(np.int64))


def pipeline(window: Window, source: Any = READINGS, table: str = "inner") -> Pipeline:
    return Pipeline(source, key="sensor_id", window=window, table=table)


@pytest.mark.parametrize(
    ("unit", "zone", "start", "end"),
    [
        ("day", "Europe/Berlin", "2024-03-30T23:00", "2024-03-31T22:00"),
        ("day", "Europe/Berlin", "2024-10-26T22:00", "2024-10-27T23:00"),
        ("day", "America/Sao_Paulo", "2017-10-15T03:00", "2017-10-16T02:00"),  # has no 00:00
        ("day", "America/Sao_Paulo", "2018-02-17T02:00", "2018-02-18T03:00"),  # has 23:00 twice
        ("day", "Asia/Beirut", "2024-03-30T22:00", "2024-03-31T21:00"),
        ("day", "America/Havana", "2023-11-05T04:00", "2023-11-06T05:00"),  # has 00:00 twice
        ("day", "America/St_Johns", "2009-11-01T02:30", "2009-11-02T03:30"),  # from 00:01 back to the day before
        ("day", "America/Toronto", "1919-03-31T04:30", "1919-04-01T04:00"),  # from 23:30 to 00:30
        ("day", "Australia/Lord_Howe", "2024-04-06T13:00", "2024-04-07T13:30"),
        ("day", "Pacific/Apia", "2011-12-29T10:00", "2011-12-30T10:00"),  # the 29th
        ("day", "Pacific/Apia", "2011-12-30T10:00", "2011-12-31T10:00"),  # the 31st
        ("day", "Europe/Berlin", "0001-01-01T23:06:32", "0001-01-02T23:06:32"),
        ("day", "Europe/Berlin", "12024-03-30T23:00", "12024-03-31T22:00"),
        ("week", "UTC", "1969-12-29", "1970-01-05"),
        ("month", "Asia/Kolkata", "2024-01-31T18:30", "2024-02-29T18:30"),
        ("year", "America/New_York", "1960-01-01T05:00", "1961-01-01T05:00"),
    ],
)
def test_calendar_window_has_these_edges(unit: Any, zone: str, start: str, end: str) -> None:
    window = Calendar(unit, zone)
    for instant in (ms(start), ms(start) + 30 * MINUTE_MS, ms(end) - 1):
        assert (window.last_start(instant), window.last_end(instant)) == (ms(start), ms(end))
        assert covering(window, instant) == [(ms(start), ms(end))]
        assert list(window.all_starts(instant)) == [window.first_start(instant)] == [ms(start)]
    assert (window.next_start(ms(start)), window.next_start(ms(start) + 1)) == (ms(start), ms(end))


def assert_equals_oracle(window: Calendar, samples: int) -> None:
    """Compare at the edges of unusual windows, and at random times."""
    random, edges = np.random.default_rng(1), window.grid.edges
    lengths = np.diff(edges)
    unusual = edges[:-1][(lengths % DAY_MS != 0) & (edges[:-1] < ms("2040"))]
    instants = np.concatenate(
        [unusual, unusual - 1, edges[[0, -1]], edges[[0, -1]] - 1, random.integers(EARLIEST_MS, ms("30000"), samples)]
    )
    actual = zip(window.last_start(instants).tolist(), window.last_end(instants).tolist(), strict=True)
    assert list(actual) == [covering(window, instant)[0] for instant in instants.tolist()], window


@pytest.mark.parametrize("zone", CALENDAR_DATES)
def test_calendar_equals_the_oracle_at_any_time(zone: str) -> None:
    for unit in ("day", "week", "month", "year"):
        assert_equals_oracle(Calendar(unit, zone), 200)


@pytest.mark.slow
@pytest.mark.trial
def test_days_of_every_zone_equal_the_oracle() -> None:
    for zone in resources.files("tzdata").joinpath("zones").read_text().split():
        assert_equals_oracle(Calendar("day", zone), 100)
        calendars.calendar_edges.cache_clear()


def test_zone_rules_do_not_come_from_the_system(tmp_path: Path) -> None:
    (tmp_path / "Asia").mkdir()
    (tmp_path / "Asia/Tokyo").write_bytes(resources.files("tzdata").joinpath("zoneinfo/UTC").read_bytes())
    zoneinfo.reset_tzpath([tmp_path])
    try:
        assert Calendar("day", "Asia/Tokyo").last_start(0) == -9 * HOUR_MS
    finally:
        zoneinfo.reset_tzpath()


@pytest.mark.parametrize(("changed", "is_equal"), [("1950-06-01", True), ("2030-06-01", False)])
def test_fingerprint_has_the_edges_since_1970(changed: str, is_equal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    edges = BERLIN_DAY.grid.edges.copy()
    edges[np.searchsorted(edges, ms(changed))] += HOUR_MS
    monkeypatch.setattr(windows, "calendar_edges", lambda unit, zone: edges)
    assert (digest_of(Calendar("day", "Europe/Berlin")) == digest_of(BERLIN_DAY)) == is_equal


def test_offset_moves_tumbling_windows() -> None:
    shift = Tumbling(timedelta(hours=8), offset=timedelta(hours=6))
    assert (shift.last_start(0), shift.last_end(0)) == (-2 * HOUR_MS, 6 * HOUR_MS)
    assert shift == Tumbling(timedelta(hours=8), offset=timedelta(hours=-2))
    assert digest_of(shift) != digest_of(Tumbling(timedelta(hours=8)))


@pytest.mark.parametrize(
    ("kind", "arguments", "message"),
    [
        (Calendar, ("hour", "UTC"), "the unit is 'hour'.*Tumbling"),
        (Calendar, ("day", "berlin"), 'unknown time zone.*did you mean "Europe/Berlin"'),
        (Calendar, ("day", "../zones"), "unknown time zone.*IANA"),
        (Calendar, ("day", None), "the zone must be a name"),
        (Tumbling, ("month",), r'use Calendar\("month", "UTC"\)'),
        (Tumbling, (HOUR_MS, "6h"), "not a duration"),
    ],
)
def test_invalid_window_is_explained(kind: type, arguments: tuple[Any, ...], message: str) -> None:
    with pytest.raises(PipelineError) as raised:
        kind(*arguments)
    assert re.search(message, f"{raised.value.message} {raised.value.hint}")


def test_defaults_fit_a_month() -> None:
    monthly = pipeline(BERLIN_MONTH)
    assert monthly.idle_timeout_ms == 32 * DAY_MS + HOUR_MS + MINUTE_MS
    assert (monthly.early_ms, monthly.table.bucket) == (15 * MINUTE_MS, "month")


def plan_rollup(inner: Window, outer: Window) -> Catalog:
    return Catalog([Declaration(pipeline(outer, pipeline(inner), "outer"))])


@pytest.mark.parametrize(
    ("inner", "outer"),
    [
        (Tumbling(MINUTE_MS), Hopping(HOUR_MS, 5 * MINUTE_MS)),
        (Tumbling(HOUR_MS), Tumbling(8 * HOUR_MS, offset=6 * HOUR_MS)),
        (Tumbling(HOUR_MS), BERLIN_DAY),
        (Tumbling(HOUR_MS), Calendar("day", "Asia/Singapore")),
        (Tumbling(HOUR_MS, offset=30 * MINUTE_MS), Calendar("day", "Asia/Kolkata")),
        (Tumbling(DAY_MS), Calendar("month", "UTC")),
        (Calendar("day", "UTC"), Tumbling(7 * DAY_MS)),
        (BERLIN_DAY, Calendar("week", "Europe/Paris")),
        (BERLIN_MONTH, Calendar("year", "Europe/Berlin")),
        (Session(HOUR_MS), Tumbling(MINUTE_MS)),
        (Tumbling(MINUTE_MS), Session(HOUR_MS)),
    ],
    ids=repr,
)
def test_rollup_of_nested_windows_is_accepted(inner: Window, outer: Window) -> None:
    assert {p.name for p in plan_rollup(inner, outer).engine.pipelines} == {"inner", "outer"}


@pytest.mark.parametrize(
    ("inner", "outer", "fitting"),
    [
        (Tumbling(5 * MINUTE_MS), Tumbling(7 * MINUTE_MS), "Tumbling(timedelta(minutes=1))"),
        (Tumbling(HOUR_MS), Tumbling(MINUTE_MS), "Tumbling(timedelta(minutes=1))"),
        (Tumbling(HOUR_MS), Hopping(HOUR_MS, 20 * MINUTE_MS), "Tumbling(timedelta(minutes=20))"),
        (
            Tumbling(HOUR_MS),
            Tumbling(DAY_MS, offset=MINUTE_MS),
            "Tumbling(timedelta(hours=1), offset=timedelta(minutes=1))",
        ),
        (Hopping(HOUR_MS, 5 * MINUTE_MS), Tumbling(DAY_MS), "Tumbling(timedelta(minutes=5))"),
        (Hopping(HOUR_MS, 5 * MINUTE_MS), Session(DAY_MS), "Tumbling(timedelta(minutes=5))"),
        (
            Tumbling(HOUR_MS),
            Calendar("day", "Asia/Kolkata"),
            "Tumbling(timedelta(hours=1), offset=timedelta(minutes=30))",
        ),
        (Tumbling(HOUR_MS), Calendar("day", "Australia/Lord_Howe"), "Tumbling(timedelta(minutes=30))"),
        (Calendar("week", "Europe/Berlin"), BERLIN_MONTH, 'Calendar("day", "Europe/Berlin")'),
        (Tumbling(DAY_MS), BERLIN_MONTH, 'Calendar("day", "Europe/Berlin")'),
        (BERLIN_DAY, Tumbling(7 * DAY_MS), "Tumbling(timedelta(days=1))"),
    ],
    ids=repr,
)
def test_rollup_of_other_windows_is_rejected_with_one_that_fits(inner: Window, outer: Window, fitting: str) -> None:
    with pytest.raises(PipelineError, match="pipeline outer: the windows of inner") as raised:
        plan_rollup(inner, outer)
    assert f"window={fitting}," in str(raised.value.hint)
    plan_rollup(eval(fitting), outer)


def test_declared_rekey_may_read_any_windows() -> None:
    source = pipeline(Hopping(HOUR_MS, 5 * MINUTE_MS))
    rekey = Rekey(source, "counts", "test.Count", ("sensor_id", "window_start"), "sensor_id")
    reader = replace(pipeline(Tumbling(7 * MINUTE_MS), "counts", "outer"), upstream=(rekey,))
    assert len(Catalog([Declaration(reader)]).engine.pipelines) == 2
