import math

import numpy as np
import pytest
from live_traffic import SLOT_MS, Step, key_of, next_series, percentile, readings


def step(series: int, seconds: float) -> Step:
    return Step(series, [seconds], [0.0], 1.0, 1.0)


@pytest.mark.parametrize(
    ("steps", "series"),
    [
        ([step(100, 0.5)], 200),
        ([step(100, 0.5), step(200, 4.0)], 250),
        ([step(100, math.inf)], 50),
        ([step(100, 0.5), step(400, 5.1)], 200),
        ([step(100, 0.5), step(1_600, 9.0), step(400, 6.0)], 200),
    ],
)
def test_the_search_encloses_the_limit(steps: list[Step], series: int) -> None:
    assert next_series(steps) == series


def test_one_row_in_a_hundred_may_be_late() -> None:
    assert percentile([9.0] * 3 + [1.0] * 297, 99) == 1.0
    assert percentile([9.0] * 4 + [1.0] * 296, 99) == 9.0


def test_a_series_has_its_readings_at_the_same_moment_of_each_slot() -> None:
    first, second = readings(np.arange(9), 0), readings(np.arange(5, 9), SLOT_MS)

    assert (second["event_time"].values - first["event_time"].values[5:]).tolist() == [SLOT_MS] * 4
    assert (second["sensor_id"].tolist()[0].decode(), second["metric"].tolist()[0].decode()) == key_of(5)
