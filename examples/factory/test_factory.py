from collections import Counter
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.testing import run

from .generate import MACHINES, generate_states

DECLARATION = Declaration.from_sql(Path(__file__).with_name("views.sql").read_text())


@pytest.fixture(scope="module")
def tables():
    return run(DECLARATION, {"states": list(generate_states())}).tables


def test_every_hour_is_complete_even_without_an_event(tables):
    seconds = Counter()
    for row in tables["state_hour"]:
        seconds[row["machine"], row["hour"]] += row["seconds"]
    assert list(seconds.values()) == [3600] * 48 * len(MACHINES)


def test_the_night_shift_of_the_clock_change_has_seven_hours(tables):
    night = [row for row in tables["state_shift"] if (row["shift"].day, row["shift"].hour) == (28, 22)]
    assert sum(row["seconds"] for row in night) == 7 * 3600 * len(MACHINES)
