"""The input of ``buildings.sql``: 2,000 devices in 50 buildings, each with a reading every ten seconds, in the order of time."""

import numpy as np
import pyarrow as pa

DEVICES = 2_000
BUILDINGS = 50
INTERVAL_US = 10_000_000
# A device draws its state again after so many readings.
READINGS_PER_STATE = 200
PROBE = "probe"
NAMES = pa.array([f"device-{number:04}" for number in range(DEVICES)])
STATES = pa.array(["off", "idle", "heating", "cooling"])


def list_devices() -> pa.Table:
    """Return the rows of the table ``devices``."""
    return pa.table(
        {
            "device": NAMES,
            "building": [f"building-{number % BUILDINGS:02}" for number in range(DEVICES)],
            "max_celsius": 25.0 + np.arange(DEVICES) % 5,
        }
    )


def draw_readings(numbers: range, start_us: int) -> pa.Table:
    """Return the readings with some numbers. The first 2,000 have the time ``start_us``."""
    rounds, devices = np.divmod(np.arange(numbers.start, numbers.stop, numbers.step), DEVICES)
    periods = rounds // READINGS_PER_STATE
    states = np.random.default_rng(0).integers(len(STATES), size=(periods[-1] + 1, DEVICES))
    rng = np.random.default_rng(numbers.start)
    return pa.table(
        {
            "device": NAMES.take(devices),
            "event_time": pa.array(start_us + rounds * INTERVAL_US, pa.timestamp("us", "UTC")),
            "power": rng.integers(4_000, size=len(rounds)) / 4,
            "celsius": 15 + rng.integers(120, size=len(rounds)) / 8,
            "state": STATES.take(states[periods, devices]),
        }
    )


def draw_probes(counts: range, end_us: int) -> pa.Table:
    """Return readings of the probe in the last hour of the history. The temperature of each is its count."""
    hour_us = end_us - end_us % 3_600_000_000
    return pa.table(
        {
            "device": [PROBE] * len(counts),
            "event_time": pa.array([hour_us + 1_000 * count for count in counts], pa.timestamp("us", "UTC")),
            "power": [1.0] * len(counts),
            "celsius": pa.array(counts, pa.float64()),
            "state": ["off"] * len(counts),
        }
    )
