"""Lists the time buckets that a lookup reads, in plain Python, which is faster than NumPy for a few of them.

A bucket is named by its first day. Ranges are half-open, in epoch ms.
"""

from collections.abc import Iterator, Sequence
from datetime import date

from fluvial.base.formats.durations import DAY_MS
from fluvial.base.query.views.partitions import DirectedSlice
from fluvial.base.results.layout import Bucket

_EPOCH_ORDINAL = date(1970, 1, 1).toordinal()
_MONTHS = {"month": 1, "year": 12}


def find_bucket(bucket: Bucket, time_ms: int) -> date:
    """Return the first day of the bucket that has a time."""
    return _to_date(bucket, _to_number(bucket, time_ms))


def list_buckets(bucket: Bucket, ranges: Sequence[tuple[int, int]], times: DirectedSlice) -> Iterator[date]:
    """Yield the buckets that overlap both ``times`` and one of some ascending ``ranges``, in the direction of ``times``."""
    previous = None
    for low, high in ranges if times.is_ascending else reversed(ranges):
        begin = max(low, times.begin)
        end = min(high, times.end)
        if begin >= end:
            continue
        numbers = range(_to_number(bucket, begin), _to_number(bucket, end - 1) + 1)
        for number in numbers if times.is_ascending else reversed(numbers):
            if number != previous:
                yield _to_date(bucket, number)
            previous = number


def have_same_buckets(bucket: Bucket, ranges: Sequence[tuple[int, int]], others: Sequence[tuple[int, int]]) -> bool:
    """Return whether the ranges of two lists begin and end in the same buckets, pair by pair."""
    return len(ranges) == len(others) and all(
        time_ms == other_ms or _to_number(bucket, time_ms) == _to_number(bucket, other_ms)
        for (begin, end), (other_begin, other_end) in zip(ranges, others, strict=True)
        for time_ms, other_ms in ((begin, other_begin), (end - 1, other_end - 1))
    )


def _to_number(bucket: Bucket, time_ms: int) -> int:
    ordinal = _EPOCH_ORDINAL + time_ms // DAY_MS
    if bucket == "day":
        return ordinal
    day = date.fromordinal(ordinal)
    return (12 * day.year + day.month - 1) // _MONTHS[bucket]


def _to_date(bucket: Bucket, number: int) -> date:
    if bucket == "day":
        return date.fromordinal(number)
    year, month = divmod(number * _MONTHS[bucket], 12)
    return date(year, month + 1, 1)
