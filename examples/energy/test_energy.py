from collections import Counter

import pytest

from fluvial.testing import run

from .declaration import DECLARATION
from .generate import generate_readings

READINGS = list(generate_readings())
METERS = [
    {"meter": "flat-1", "building": "north"},
    {"meter": "flat-2", "building": "north"},
    {"meter": "flat-3", "building": "south"},
    {"meter": "flat-3", "building": "north", "valid_from": "2026-03-29T22:00:00Z"},
]


@pytest.fixture(scope="module")
def tables():
    return run(DECLARATION, READINGS, until="2026-06-01", lookups={"meters": METERS}).tables


@pytest.mark.parametrize("table", ["meter_hour", "meter_day", "meter_month"])
def test_every_table_adds_up_to_what_the_meters_have_counted(tables, table):
    totals = {meter: [r["total"] for r in READINGS if r["meter"] == meter] for meter in ("flat-1", "flat-2", "flat-3")}
    expected = {meter: values[-1] - values[0] for meter, values in totals.items()}
    expected["flat-3"] += max(totals["flat-3"])  # the old meter's last reading
    used = Counter()
    for row in tables[table]:
        used[row["meter"]] += row["used"]
    assert used == pytest.approx(expected)


def test_the_day_of_the_clock_change_has_23_hours(tables):
    assert [row["hours"] for row in tables["meter_day"] if row["meter"] == "flat-1"] == [24, 24, 23, 24, 24, 24, 24]


def test_a_meter_counts_for_the_building_that_it_was_in_on_each_day(tables):
    flat_3 = [row["used"] for row in tables["meter_day"] if row["meter"] == "flat-3"]
    assert [row["used"] for row in tables["building_day"] if row["building"] == "south"] == pytest.approx(flat_3[:3])
    totals = [sum(row["used"] for row in tables[table]) for table in ("building_day", "meter_day")]
    assert totals[0] == pytest.approx(totals[1])
