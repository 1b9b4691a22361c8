from pathlib import Path

from fluvial import Declaration
from fluvial.testing import run

from .generate import generate_temperatures

DECLARATION = Declaration.from_sql(Path(__file__).with_name("views.sql").read_text())
LIMITS = {"dairy": 7, "fish": -18, "vaccines": 8}


def test_only_a_fridge_that_is_still_warm_after_15_minutes_fires():
    fridges = [{"fridge": fridge, "max_celsius": limit} for fridge, limit in LIMITS.items()]
    result = run(DECLARATION, {"temperatures": list(generate_temperatures()), "fridges": fridges})
    assert [(alert["key"], alert["state"], alert["bound"]) for alert in result.alerts] == [("fish", "firing", -18)]
    assert [day["warm"] for day in result.tables["fridge_day"]] == [2, 8, 8]


def test_five_years_later_the_fridges_are_silent_and_their_hours_expire():
    tables = run(DECLARATION, {"temperatures": list(generate_temperatures())}, until="2031-06-05T10:30:00Z").tables
    assert [row["fridge"] for row in tables["silent"]] == list(LIMITS)
    assert {row["hour"].hour for row in tables["fridge_hour"]} == {11}
