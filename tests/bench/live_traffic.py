"""The readings of the live benchmark. Pure functions.

Time is divided into slots of ten seconds, in each of which every series has one reading, always at the same moment. A step is six
slots, and starts 20 seconds into a minute. Its fifth slot begins a minute. From then on, the window before the last one can be
final: by the clock, or in Flink and release 0.6, by the next reading of its series.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from load import METRICS

from fluvial.base.formats.columnar.columns import doubles, longs, repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import I64, Column, Spans
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.producers.simulation import numbered_names, random_words

SLOT_MS, SLOTS_PER_STEP, CLOSING_SLOT = 10_000, 6, 4
STEP_OFFSET_MS = MINUTE_MS - CLOSING_SLOT * SLOT_MS
SENSORS_PER_SITE = 20
_METRICS = spans_from_strings(METRICS)


@dataclass(frozen=True, slots=True)
class Step:
    """The outcome of a step.

    Attributes:
        final_seconds: from one minute after the end of a window until its row was final, for each sampled series.
        latest_seconds: from sending a reading until sensor_latest had it, for each of them.
        cpu_seconds: of the measured system.
        sender_delay: the greatest delay with which a reading was sent.
    """

    final_seconds: Sequence[float]
    latest_seconds: Sequence[float]
    cpu_seconds: float
    sender_delay: float


def percentile(values: Sequence[float], percent: int) -> float:
    """Return the least value that this share of the values does not exceed."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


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
