"""One rule decides the zone of a statement, and conditions on local times lose no row when the clocks change."""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta

import pytest

from fluvial.serving.api.app import api_app
from fluvial.serving.sql import StatementError
from fluvial.settings import Settings
from support.api import api_client
from support.commands import Commands, environment
from support.mysql import connect, fetch, serving
from support.seeds import mark_as_trials
from support.sql_tables import TABLES, CompleteTables, MemoryStore, memory_database, row_of, sql_api

# Clocks change by an hour, by half an hour, at midnight, and by a whole day.
CHANGES = [
    ("Europe/Berlin", "2025-10-26"),
    ("Europe/Berlin", "2026-03-29"),
    ("America/New_York", "2025-11-02"),
    ("Australia/Lord_Howe", "2026-04-05"),
    ("America/Havana", "2025-11-02"),
    ("America/Santiago", "2025-09-07"),
    ("Pacific/Apia", "2011-12-30"),
]
OPERANDS = [
    "window_start",
    "window_start::DATE",
    "window_start::TIMESTAMP",
    "date_trunc('day', window_start)",
    "date_trunc('hour', window_start)",
    "date_trunc('week', window_start)",
    "date_trunc('day', window_start::TIMESTAMP)",
    "date_trunc('day', window_start)::DATE",
    "time_bucket(INTERVAL 1 DAY, window_start)",
    "window_start + INTERVAL 1 DAY",
    "window_start - INTERVAL 1 HOUR",
    "window_start::DATE + 1",
    "(window_start AT TIME ZONE 'Asia/Tokyo')::DATE",
]
TESTS = ["= {}", "< {}", "<= {}", "> {}", ">= {}", "<> {}", "BETWEEN {} AND {}", "IN ({}, {})"]
DAYS = "SELECT date(window_start) AS day, used FROM meter_day WHERE window_start >= '2026-03-29' AND window_start < '2026-03-30'"


@pytest.fixture(scope="module")
def around_changes():
    days = [datetime.fromisoformat(day).replace(tzinfo=UTC) for _, day in CHANGES]
    times = sorted({day + timedelta(minutes=30 * n) for day in days for n in range(-3 * 48, 4 * 48)})
    rows = {name: [] for name in TABLES} | {
        "sensor_hour": [row_of(t, sensor_id=f"{t:%Y}", metric="heat") for t in times]
    }
    with memory_database(MemoryStore(rows)) as database:
        yield database, rows


@pytest.mark.parametrize("test", ["= '2025-10-26'", "BETWEEN '2025-10-26' AND '2025-10-26'"])
def test_the_long_day_has_25_hours(around_changes, test):
    database, _ = around_changes
    assert len(database.query(f"FROM sensor_hour WHERE window_start::DATE {test}", zone="Europe/Berlin")) == 50


@pytest.mark.extended
@pytest.mark.parametrize(("zone", "day"), [*CHANGES[:2], *mark_as_trials(*CHANGES[2:])])
def test_generated_conditions_select_what_a_full_scan_does(around_changes, zone, day):
    database, rows = around_changes
    complete = CompleteTables(rows)
    rng = random.Random(zone + day)

    def generate_constant():
        near = date.fromisoformat(day) + timedelta(days=rng.choice([-1, 0, 0, 0, 1]))
        clock = rng.choice(["00:00", "00:30", "01:00", "01:30", "02:00", "02:30", "23:30"])
        return rng.choice(
            [f"'{near}'", f"DATE '{near}'", f"TIMESTAMP '{near} {clock}'", f"TIMESTAMPTZ '{near} {clock}'"]
        )

    conditions = [
        f"{operand} {test.format(generate_constant(), generate_constant())}"
        for operand, test in itertools.product(OPERANDS, TESTS)
    ]
    conditions += [rng.choice([" AND ", " OR ", " AND NOT "]).join(rng.sample(conditions, 2)) for _ in range(20)]
    statement = "SELECT epoch(window_start) AS t FROM sensor_hour WHERE {} ORDER BY t"
    for condition in conditions:
        selected = database.query(statement.format(condition), zone=zone)
        assert selected == complete.query(statement.format(condition), zone), condition


@pytest.mark.parametrize("unit", ["hour", "day", "month"])
def test_a_condition_on_a_local_period_limits_what_is_read(database, store, unit):
    database.query(f"FROM sensor_minute WHERE date_trunc('{unit}', window_start) = '2026-01-01'", zone="Europe/Berlin")

    assert [partition for partition in store.partitions if partition[-1] > date(2026, 2, 5)] == []


async def test_a_view_with_a_zone_has_its_own_dates_over_http(database, store):
    with ThreadPoolExecutor(1) as pool:
        async with api_client(api_app(sql_api(database, store, None, pool))) as http:
            assert (await http.post("/v1/sql", json={"sql": DAYS})).json()["rows"] == [["2026-03-29", 3]]


def test_a_view_with_a_zone_has_its_own_dates_in_the_command_and_over_mysql(database, store, monkeypatch, tmp_path):
    monkeypatch.setattr("fluvial.serving.sql.connect", lambda *_: nullcontext(database))
    assert Commands(environment(Settings()), tmp_path).run("sql", DAYS).out.split()[2:] == ["2026-03-29", "3"]
    with serving(database, store, None) as port, connect(port, "") as client:
        assert fetch(client, DAYS) == [(date(2026, 3, 29), 3)]


@pytest.mark.parametrize(
    "rest",
    ["WHERE sensor_id NOT IN (SELECT meter FROM meter_day) AND", "LEFT JOIN meter_day ON meter = sensor_id WHERE"],
)
def test_a_view_that_only_supplies_keys_does_not_change_the_zone(database, rest):
    statement = "SELECT h.window_start FROM sensor_hour h {} h.window_start < '2026-03-29' ORDER BY 1"
    assert database.query(statement.format(rest)) == database.query(statement.format("WHERE"))


@pytest.mark.slow
def test_views_in_different_zones_need_a_choice(store):
    site_day = store.definitions["site_day"]
    in_new_york = replace(site_day, hints=replace(site_day.hints, zone="America/New_York"))
    with memory_database(replace(store, definitions={**store.definitions, "site_day": in_new_york})) as database:
        both = "SELECT window_start FROM meter_day UNION SELECT window_start FROM site_day"
        with pytest.raises(StatementError, match=r"meter_day \(Europe/Berlin\), site_day \(America/New_York\)"):
            database.query(both)
        assert database.query(both, zone="-03:30").schema.types[0].tz == "-03:30"
        assert database.query(f"{DAYS} AND meter NOT IN (SELECT site FROM site_day)")["used"].to_pylist() == [3]


def test_a_zone_can_be_an_offset(database):
    assert database.query("SELECT window_start FROM meter_day", zone="-03:30").schema.types[0].tz == "-03:30"


def test_filled_rows_have_the_zone_of_their_view(database):
    statement = DAYS.replace("meter_day", "fill_gaps('meter_day', 'zero')")
    assert database.query(statement).to_pylist() == [{"day": date(2026, 3, 29), "used": 3}]
