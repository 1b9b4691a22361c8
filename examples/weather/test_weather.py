from pathlib import Path
from statistics import mean

import pytest

from fluvial import Declaration
from fluvial.testing import run

from .declaration import DECLARATION
from .generate import STATIONS, generate_observations

OBSERVATIONS = list(generate_observations())


@pytest.fixture(scope="module", params=["python", "sql"])
def tables(request):
    sql = Path(__file__).with_name("views.sql").read_text()
    declaration = Declaration.from_sql(sql) if request.param == "sql" else DECLARATION
    return run(declaration, OBSERVATIONS, until="2026-07-16").tables


def test_the_fleet_has_the_mean_of_all_observations_and_the_hottest_stations(tables):
    noon = {
        (o["station"], o["sequence"]): o["temperature"]
        for o in OBSERVATIONS
        if o["event_time"].startswith("2026-07-14T12") and "temperature" in o
    }
    highs = {station: max(value for (name, _), value in noon.items() if name == station) for station in STATIONS}
    row = tables["fleet_hour"][12]
    assert row["temperature"] == pytest.approx(mean(noon.values()))
    assert row["hottest"] == sorted(highs, key=highs.get, reverse=True)[:5]


def test_the_wind_comes_from_the_north_except_where_it_is_not_measured(tables):
    for row in tables["station_hour"]:
        assert row["direction"] is None if row["station"] == "forest" else not 30 < row["direction"] < 330


def test_each_station_has_one_row_with_its_latest_values(tables):
    latest = {o["station"]: o.get("temperature") for o in OBSERVATIONS}
    assert [(row["station"], row["temperature"]) for row in tables["station_latest"]] == sorted(latest.items())
