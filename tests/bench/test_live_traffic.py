import numpy as np
from live_traffic import SLOT_MS, key_of, percentile, readings


def test_one_row_in_a_hundred_may_be_late() -> None:
    assert percentile([9.0] * 3 + [1.0] * 297, 99) == 1.0
    assert percentile([9.0] * 4 + [1.0] * 296, 99) == 9.0


def test_a_series_has_its_readings_at_the_same_moment_of_each_slot() -> None:
    first, second = readings(np.arange(9), 0), readings(np.arange(5, 9), SLOT_MS)

    assert (second["event_time"].values - first["event_time"].values[5:]).tolist() == [SLOT_MS] * 4
    assert (second["sensor_id"].tolist()[0].decode(), second["metric"].tolist()[0].decode()) == key_of(5)
