"""The readings of the backfills, in the order in which they arrive."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.arrow_columns import column_to_arrow
from fluvial.base.formats.columnar.records import I64, Column
from fluvial.base.formats.durations import HOUR_MS
from fluvial.base.query.plain_rows import plain_table
from fluvial.producers.simulation import SimulationRequest, plan_simulation

START = "2026-06-01T06:00:00Z"
# The readings of a sensor in two and three quarter hours.
LONG_EVENTS_PER_SENSOR = 4_000
CHUNK = 16_384


@dataclass(frozen=True, slots=True)
class BackfillInput:
    """The events of `fluvial simulate sensors` with these options, of which ``late_share`` arrive an hour late."""

    events: int
    sensors: int
    disorder_seconds: int = 10
    duplicates: float = 0.01
    late_share: float = 0.0

    @property
    def name(self) -> str:
        """A name for its topics and files."""
        shares = f"{100 * self.duplicates:g}-{100 * self.late_share:g}"
        return f"backfill-{self.sensors}-{self.events}-{self.disorder_seconds}-{shares}"

    def simulate(self) -> pa.Table:
        """Return the readings with their duplicates, before any is made late. Times are epoch ms."""
        request = SimulationRequest(
            "sensors",
            keys=self.sensors,
            events=self.events,
            start_ms=round(datetime.fromisoformat(START).timestamp() * 1000),
            disorder_seconds=self.disorder_seconds,
            duplicates=self.duplicates,
        )
        return pa.concat_tables(_to_table(arrivals.columns) for arrivals in plan_simulation(request, 0).arrivals())

    def arrive(self) -> Iterator[pa.Table]:
        """Yield the readings in the order of the log."""
        readings = self.simulate()
        if self.late_share:
            readings = readings.take(delay_by_an_hour(readings["event_time"].to_numpy(), self.late_share))
        for first in range(0, len(readings), CHUNK):
            yield readings.slice(first, CHUNK)


def derive_inputs(events: int, sensors: int) -> Mapping[str, BackfillInput]:
    """Return the inputs by name.

    ``plain`` is usually shorter than an hour, so ``late`` has fewer sensors. That alone changes the rate, so it is compared with
    ``long``: the same events on time.
    """
    plain = BackfillInput(events, sensors)
    long = BackfillInput(events, max(events // LONG_EVENTS_PER_SENSOR, 1))
    return {
        "plain": plain,
        "disorder": replace(plain, disorder_seconds=20, duplicates=0.02),
        "long": long,
        "late": replace(long, late_share=0.01),
    }


def delay_by_an_hour(times_ms: I64, share: float) -> I64:
    """Return an order of events in which a random share of them arrives an hour later than before.

    Those of the last hour stay on time, because the log would end before they are an hour late.
    """
    arrival_ms = np.maximum.accumulate(times_ms)
    candidates = int(np.searchsorted(arrival_ms, arrival_ms[-1] - HOUR_MS))
    delayed = np.random.default_rng(1).choice(candidates, round(share * len(times_ms)), replace=False)
    arrival_ms[delayed] += HOUR_MS
    return np.argsort(arrival_ms, kind="stable")


def _to_table(columns: Mapping[str, Column]) -> pa.Table:
    """Return columns in Arrow, with times as epoch ms."""
    return plain_table(pa.table({name: column_to_arrow(column) for name, column in columns.items()}))
