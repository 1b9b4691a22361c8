"""Quantiles with 1 % relative error: DDSketch (Masson, Rim, Lee, VLDB 2019), without collapsing.

Buckets are numbered so that they sort like their values. A group of eight neighbours shares the entry 16 · group, with a
byte for each count. What overflows from byte j is in the entry 16 · group + 1 + j.
"""

import math
from dataclasses import dataclass
from typing import Any

from fluvial.pipelines.aggregates.base import SketchAggregate, entry_of

LOG_GAMMA = math.log(1.01 / 0.99)
GAMMA_PLUS_1 = 1.01 / 0.99 + 1.0
TINY = 1e-300
ZERO_BUCKET = 1 << 40
SIGN_SPAN = 1 << 30


@dataclass(frozen=True)
class Quantile(SketchAggregate):
    """The ``q``-quantile of a field, within 1 % of the value at the rank q · (n − 1)."""

    q: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.q, int | float) or not 0 <= self.q <= 1:
            self.refuse(f"q is {self.q!r}, but must be from 0 to 1", hint="the 95th percentile is 0.95")

    def locate(self, value: float) -> int:
        if abs(value) < TINY:
            return ZERO_BUCKET
        distance = SIGN_SPAN + math.ceil(math.log(abs(value)) / LOG_GAMMA)
        return ZERO_BUCKET + distance if value > 0 else ZERO_BUCKET - distance

    def add(self, state: Any, entries: Any, time: int, bucket: int) -> None:
        _count(entries, bucket, 1)

    def merge(self, state: Any, entries: Any, other: Any, other_entries: Any) -> None:
        for entry in other_entries:
            if entry.key & 15:
                entry_of(entries, entry.key).value += entry.value
                continue
            for byte in range(8):
                _count(entries, entry.key >> 1 | byte, entry.value >> 8 * byte & 255)

    def result(self, state: Any, entries: Any) -> Any:
        rank = self.q * (state.count - 1)
        seen, at = 0, 0
        while at < len(entries):
            key, counts = entries[at].key & ~15, 0
            if entries[at].key == key:
                counts = entries[at].value
                at += 1
            for byte in range(8):
                seen += counts >> 8 * byte & 255
                if at < len(entries) and entries[at].key == key + 1 + byte:
                    seen += entries[at].value
                    at += 1
                if seen > rank:
                    return _value_of(key >> 1 | byte)
        return None


def _count(entries: Any, bucket: int, events: int) -> None:
    key, shift = bucket >> 3 << 4, 8 * (bucket & 7)
    group = entry_of(entries, key)
    before = group.value >> shift & 255
    after = before + events
    group.value ^= (before ^ after & 255) << shift
    if after > 255:
        entry_of(entries, key + 1 + (bucket & 7)).value += after & ~255


def _value_of(bucket: int) -> float:
    """Return the value that represents a bucket: 2 γ^i / (γ + 1) with its sign."""
    if bucket == ZERO_BUCKET:
        return 0.0
    magnitude = 2.0 * math.exp((abs(bucket - ZERO_BUCKET) - SIGN_SPAN) * LOG_GAMMA) / GAMMA_PLUS_1
    return magnitude if bucket > ZERO_BUCKET else -magnitude
