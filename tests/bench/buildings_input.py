"""The input of ``buildings.sql``: devices in 50 buildings, each with a reading every ten seconds, in the order of time."""

from functools import cached_property
from pathlib import Path

import numpy as np
import pyarrow as pa
from application_input import PROBE, History, RowsByTable

DEVICES = 2_000
BUILDINGS = 50
FLEET_READINGS_PER_DEVICE = 25
INTERVAL_US = 10_000_000
# A device draws its state again after so many readings.
READINGS_PER_STATE = 200
STATES = pa.array(["off", "idle", "heating", "cooling"])
COUNTERS = {
    "device_hour": "readings",
    "device_latest": "celsius",
    "building_hour": "readings",
    "building_day": "readings",
}


class BuildingsInput:
    """An `ApplicationInput`. The probe is a device with a building of its own."""

    declarations = Path(__file__).with_name("buildings.sql")
    event_table = "readings"
    counters = COUNTERS
    compression = "snappy"

    def __init__(self, devices: int = DEVICES) -> None:
        self.devices = devices

    @cached_property
    def _names(self) -> pa.Array:
        return pa.array([f"device-{number:04}" for number in range(self.devices)])

    def list_initial_rows(self) -> RowsByTable:
        columns = {
            "device": self._names,
            "building": [f"building-{number % BUILDINGS:02}" for number in range(self.devices)],
            "max_celsius": 25.0 + np.arange(self.devices) % 5,
        }
        return {"devices": pa.table(columns)}

    def list_probe_matches(self, history: History) -> RowsByTable:
        return {"devices": pa.table({"device": [PROBE], "building": [PROBE], "max_celsius": [25.0]})}

    def find_start_us(self, history: History) -> int:
        """Return the time of the first readings."""
        return history.end_seconds * 1_000_000 - history.events // self.devices * INTERVAL_US

    def draw_events(self, numbers: range, history: History) -> RowsByTable:
        return {"readings": self.draw_readings(numbers, self.find_start_us(history))}

    def draw_readings(self, numbers: range, start_us: int) -> pa.Table:
        """Return the readings with some numbers. The first of each device has the time ``start_us``."""
        rounds, devices = np.divmod(np.arange(numbers.start, numbers.stop, numbers.step), self.devices)
        periods = rounds // READINGS_PER_STATE
        states = np.random.default_rng(0).integers(len(STATES), size=(periods[-1] + 1, self.devices))
        rng = np.random.default_rng(numbers.start)
        return pa.table(
            {
                "device": self._names.take(devices),
                "event_time": pa.array(start_us + rounds * INTERVAL_US, pa.timestamp("us", "UTC")),
                "power": rng.integers(4_000, size=len(rounds)) / 4,
                "celsius": 15 + rng.integers(120, size=len(rounds)) / 8,
                "state": STATES.take(states[periods, devices]),
            }
        )

    def draw_probes(self, counts: range, history: History) -> pa.Table:
        """Return readings of the probe in the last hour of the history. The temperature of each is its count."""
        hour_us = history.end_seconds // 3_600 * 3_600_000_000
        return pa.table(
            {
                "device": [PROBE] * len(counts),
                "event_time": pa.array([hour_us + 1_000 * count for count in counts], pa.timestamp("us", "UTC")),
                "power": [1.0] * len(counts),
                "celsius": pa.array(counts, pa.float64()),
                "state": ["off"] * len(counts),
            }
        )
