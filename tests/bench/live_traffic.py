"""The readings of the live benchmark, and its search for the greatest number of series. Pure functions.

Time is divided into slots of ten seconds, in each of which every series has one reading, always at the same moment. A step is six
slots with one number of series, and starts 20 seconds into a minute. Its fifth slot begins a minute: these readings close the
window before the last one, because windows wait a minute for late events.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from load import METRICS

from fluvial.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.columnar.records import I64, Column, Spans
from fluvial.declare.durations import MINUTE_MS
from fluvial.producers.simulation import numbered_names, random_words

SLOT_MS, SLOTS_PER_STEP, CLOSING_SLOT = 10_000, 6, 4
STEP_OFFSET_MS = MINUTE_MS - CLOSING_SLOT * SLOT_MS
LIMIT_SECONDS = 5.0
SENSORS_PER_SITE = 20
# Without a failed step, the number of series grows by the first factor whose latency is not reached.
GROWTH_BY_SECONDS = ((2.0, 1.5), (1.5, 3.0), (1.25, math.inf))
_METRICS = spans_from_strings(METRICS)


@dataclass(frozen=True, slots=True)
class Step:
    """The outcome of a step.

    Attributes:
        series: their number.
        final_seconds: from the moment when a row could be final until it was, for each sampled series; infinite if it never was.
        latest_seconds: how long the newest reading of each of them had waited for sensor_latest in the middle of the step.
        cpu_seconds: of the measured system.
        peak_mb: its memory.
        sender_delay: the greatest part of ``final_seconds`` that passed before a reading was sent.
    """

    series: int
    final_seconds: Sequence[float]
    latest_seconds: Sequence[float]
    cpu_seconds: float
    peak_mb: float
    sender_delay: float = 0.0

    @property
    def is_in_time(self) -> bool:
        """Whether 99 % of the final rows were within the limit."""
        return percentile(self.final_seconds, 99) <= LIMIT_SECONDS


def percentile(values: Sequence[float], percent: int) -> float:
    """Return the least value that this share of the values does not exceed."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def next_series(steps: Sequence[Step]) -> int:
    """Return the number of series of the next step: more or fewer until the limit is enclosed, then by bisection."""
    passed = [step for step in steps if step.is_in_time]
    failed = [step.series for step in steps if not step.is_in_time]
    if not passed:
        return max(min(failed) // 2, 1)
    best = max(passed, key=lambda step: step.series)
    if failed:
        return round(math.sqrt(best.series * min(failed)))
    seconds = percentile(best.final_seconds, 99)
    return round(best.series * next(factor for factor, limit in GROWTH_BY_SECONDS if seconds < limit))


def moments_ms(series: I64) -> I64:
    """Return when in a slot each series has its reading. The four metrics of a sensor are measured together."""
    return (random_words(1, series // len(METRICS)) % np.uint64(SLOT_MS)).astype(np.int64)


def readings(series: I64, slot_start_ms: int) -> dict[str, Column]:
    """Return the readings of some series in a slot."""
    sensor, metric = np.divmod(series, len(METRICS))
    slot = np.full(len(series), slot_start_ms // SLOT_MS)
    return {
        "sensor_id": _names("sensor-", sensor),
        "site": _names("site-", sensor // SENSORS_PER_SITE),
        "metric": _METRICS.take(metric),
        "event_time": longs(slot_start_ms + moments_ms(series)),
        "value": doubles(20 + (random_words(2, series, slot) % np.uint64(500)) / 100),
        "unit": repeat_text("C", len(series)),
        "sequence": longs(slot),
    }


def key_of(series: int) -> tuple[str, str]:
    """Return the sensor and the metric of a series."""
    sensor, metric = divmod(series, len(METRICS))
    return f"sensor-{sensor:07}", METRICS[metric]


def _names(prefix: str, numbers: I64) -> Spans:
    letters = numbered_names(prefix, numbers, 7)
    count, width = letters.shape
    return Spans(letters.ravel(), np.arange(count) * width, np.full(count, width))
