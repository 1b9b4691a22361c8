"""Chooses the grain of the view that `fluvial infer` proposes: the length of its time buckets, such as an hour or a day."""

from collections.abc import Sequence
from datetime import tzinfo
from typing import Literal

import numpy as np

from fluvial.base.formats.columnar.records import I64
from fluvial.producers.inference.columns import SampledColumn, count_groups, number_groups

Grain = Literal["minute", "hour", "day", "week", "month", "year"]

CALENDAR_GRAINS: tuple[Grain, ...] = ("day", "week", "month", "year")
# The newest records of a topic may span minutes, while its view will span months.
TOPIC_GRAINS: tuple[Grain, ...] = ("hour", *CALENDAR_GRAINS)
FILE_GRAINS: tuple[Grain, ...] = ("minute", *TOPIC_GRAINS)
MIN_EVENTS_PER_ROW = 5
_MINUTE_MS = 60_000
_HOUR_MS = 60 * _MINUTE_MS
_DAY_MS = 24 * _HOUR_MS
# Over a longer span, a grain has more buckets than anyone surveys, or a coarser one is customary.
_MAX_SPANS_MS: dict[Grain, int] = {"minute": 3 * _HOUR_MS, "hour": 31 * _DAY_MS, "week": 366 * _DAY_MS}
_NUMPY_UNITS: dict[Grain, str] = {"minute": "m", "hour": "h", "day": "D", "month": "M", "year": "Y"}
# 1 January 1970 was a Thursday.
_DAYS_SINCE_MONDAY = 3


def choose_grain(times_ms: I64, groups: Sequence[SampledColumn], grains: Sequence[Grain]) -> Grain:
    """Return the finest of ``grains`` at which a view by ``groups`` has `MIN_EVENTS_PER_ROW` events in each row on average.

    If there is none, return the finest grain with the fewest rows, but never the minute.
    """
    event_count = len(times_ms)
    group_numbers = number_groups([group.codes for group in groups], event_count)
    row_counts: dict[Grain, int] = {}
    for grain in _list_fitting_grains(times_ms, grains):
        row_counts[grain] = count_groups([group_numbers, _number_buckets(times_ms, grain)], event_count)
        if MIN_EVENTS_PER_ROW * row_counts[grain] <= event_count:
            return grain
    row_counts.pop("minute", None)
    return min(row_counts, key=row_counts.__getitem__)


def are_dates(times_ms: I64) -> bool:
    """Whether all times are at midnight."""
    return not (times_ms % _DAY_MS).any()


def name_zone(zone: tzinfo) -> str | None:
    """Return the name of a zone, or its fixed offset such as +01:00; None for UTC."""
    offset = zone.utcoffset(None)
    if offset is None:
        return str(zone)
    minutes = int(offset.total_seconds()) // 60
    return f"{'-' if minutes < 0 else '+'}{abs(minutes) // 60:02}:{abs(minutes) % 60:02}" if minutes else None


def _list_fitting_grains(times_ms: I64, grains: Sequence[Grain]) -> list[Grain]:
    span_ms = int(np.ptp(times_ms))
    if are_dates(times_ms):
        grains = CALENDAR_GRAINS
    return [grain for grain in grains if span_ms <= _MAX_SPANS_MS.get(grain, span_ms)]


def _number_buckets(times_ms: I64, grain: Grain) -> I64:
    if grain == "week":
        return (times_ms // _DAY_MS + _DAYS_SINCE_MONDAY) // 7
    return times_ms.astype("datetime64[ms]").astype(f"datetime64[{_NUMPY_UNITS[grain]}]").astype(np.int64)
