"""Computes the steps between the consecutive rows of a series, such as the readings of one sensor.

`fluvial infer` uses them to recognise readings on a schedule, and meters whose values only rise. Here, a "series" consists of the
rows that agree in some labels.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fluvial.base.formats.columnar.records import F64, I64
from fluvial.producers.inference.columns import SampledColumn, number_groups

# Fewer steps can be alike by chance.
MIN_STEPS = 10
# Clocks drift and messages are delayed, so a regular step may differ by this share from the usual one.
_STEP_TOLERANCE = 0.05
_MIN_REGULAR_SHARE = 0.8


@dataclass(frozen=True, slots=True)
class Increments:
    """For each step: the number of its series, the time that it takes, and the change of the value."""

    series: I64
    durations_ms: I64
    differences: F64


def list_steps(values: F64, labels: Sequence[SampledColumn], times_ms: I64) -> Increments:
    """Return the steps between consecutive values with the same labels. NaN is skipped."""
    series = number_groups([label.codes for label in labels], len(values))
    rows = np.flatnonzero(~np.isnan(values))
    rows = rows[np.lexsort((times_ms[rows], series[rows]))]
    continues = np.diff(series[rows]) == 0
    return Increments(series[rows][1:][continues], np.diff(times_ms[rows])[continues], np.diff(values[rows])[continues])


def has_regular_steps(labels: Sequence[SampledColumn], times_ms: I64) -> bool:
    """Whether the rows with the same labels follow a schedule, as readings do and orders do not."""
    steps = list_steps(np.zeros(len(times_ms)), labels, times_ms).durations_ms
    if len(steps) < MIN_STEPS:
        return False
    usual_step = np.median(steps)
    is_regular = np.abs(steps - usual_step) <= _STEP_TOLERANCE * usual_step
    return bool(usual_step > 0 and is_regular.mean() >= _MIN_REGULAR_SHARE)
