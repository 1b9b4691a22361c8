from pathlib import Path

from fluvial import Declaration
from fluvial.testing import run

from .generate import TRIPS, generate_positions

DECLARATION = Declaration.from_sql(Path(__file__).with_name("views.sql").read_text())


def test_delayed_positions_do_not_split_a_trip():
    days = run(DECLARATION, {"positions": list(generate_positions())}).tables["vehicle_day"]
    assert {day["vehicle"]: day["trips"] for day in days} == TRIPS


def test_the_way_between_two_trips_does_not_count():
    positions = [
        {"vehicle": "van", "event_time": f"2026-05-04T{time}:00Z", "lat": lat, "lon": 13.0}
        for time, lat in (("08:00", 52.0), ("08:05", 52.1), ("09:00", 53.0), ("09:01", 53.01))
    ]
    trips = run(DECLARATION, {"positions": positions}).tables["trips"]
    assert [trip["km"] for trip in trips] == [1.11, 11.12]  # the view's order: the latest first
