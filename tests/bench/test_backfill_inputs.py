import numpy as np
import pyarrow as pa
from backfill_inputs import derive_inputs

from fluvial.base.formats.durations import HOUR_MS, MINUTE_MS


def test_the_late_input_is_the_long_one_with_a_hundredth_an_hour_late() -> None:
    inputs = derive_inputs(20_000, 20)
    on_time_ms = pa.concat_tables(inputs["long"].arrive())["event_time"].to_numpy()
    times_ms = pa.concat_tables(inputs["late"].arrive())["event_time"].to_numpy()

    delays_ms = np.maximum.accumulate(times_ms) - times_ms

    assert np.array_equal(np.sort(times_ms), np.sort(on_time_ms))
    assert np.sum(delays_ms > MINUTE_MS) == np.sum(abs(delays_ms - HOUR_MS) < MINUTE_MS) == 200
