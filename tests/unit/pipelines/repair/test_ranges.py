"""The compiled search of `KeyTimes` equals a comparison with every instant."""

import numpy as np
import pytest

from fluvial.pipelines.repair.ranges import ENDLESS, KeyTimes

# Several of them share a bucket.
KEYS = np.array([0, 1, -1, 1 << 40, 1 << 41, -(1 << 63), (1 << 63) - 1])


@pytest.mark.parametrize("count", [0, 1, 2, 8, 100])
def test_values_before_and_after_a_time(count: int) -> None:
    rng = np.random.default_rng(count)
    keys = rng.choice(KEYS, count)
    times = rng.integers(-5, 5, count)
    values = rng.integers(-100, 100, count)
    instants = KeyTimes(keys, times, values)

    for time in (-ENDLESS, *range(-6, 6), ENDLESS):
        greatest = [values[(keys == key) & (times <= time)].max(initial=-ENDLESS) for key in KEYS]
        least = [values[(keys == key) & (times > time)].min(initial=ENDLESS) for key in KEYS]
        assert instants.greatest_through(KEYS, np.full(len(KEYS), time)).tolist() == greatest
        assert instants.least_after(KEYS, np.full(len(KEYS), time)).tolist() == least
