"""Spreads the truncation of a source table over all partitions of its copy. Nothing here performs I/O.

A truncation (``TRUNCATE``) is one record in the source, but every partition of the copy needs it. So it is published several
times, with record keys that lead to each partition.
"""

from functools import cache

import numpy as np

from fluvial.base.formats.columnar.columns import concat_spans, spans_from_strings
from fluvial.base.formats.columnar.records import I64, Mask, Spans
from fluvial.base.transport.partitioner import partition_for

# The record key of a converted truncation. Its copies have a number after this.
TRUNCATION_KEY = b"\0truncation"


def mark_truncations(keys: Spans, is_truncation: Mask) -> Spans:
    """Return record keys in which truncations have `TRUNCATION_KEY`."""
    choices = concat_spans([keys, spans_from_strings([TRUNCATION_KEY])])
    return choices.take(np.where(is_truncation, len(keys), np.arange(len(keys))))


def find_truncations(keys: Spans) -> Mask:
    """Return which record keys are those of truncations, or of their copies."""
    is_truncation = np.zeros(len(keys), np.bool_)
    rows = np.flatnonzero(keys.length >= len(TRUNCATION_KEY))
    for row in rows[keys.buffer[keys.start[rows]] == 0].tolist():
        is_truncation[row] = (keys.bytes_at(row) or b"").startswith(TRUNCATION_KEY)
    return is_truncation


def spread_truncations(keys: Spans, partitions: int) -> tuple[I64, Spans]:
    """Return the rows to publish and their keys: a truncation once with a key for each partition, all others as they are."""
    is_truncation = find_truncations(keys)
    if not is_truncation.any():
        return np.arange(len(keys)), keys
    groups = [_list_keys(partitions) if is_truncation[row] else [key] for row, key in enumerate(keys.tolist())]
    rows = np.repeat(np.arange(len(keys)), list(map(len, groups)))
    return rows, spans_from_strings([key for group in groups for key in group])


@cache
def _list_keys(partitions: int) -> list[bytes | None]:
    """Return one truncation key for each partition, found by trying numbered keys."""
    candidates: list[bytes] = []
    keys: dict[int, bytes] = {}
    while len(keys) < partitions:
        candidates = [TRUNCATION_KEY + b"%d" % number for number in range(2 * len(candidates) + partitions)]
        keys = dict(zip(partition_for(spans_from_strings(candidates), partitions).tolist(), candidates, strict=True))
    return list(keys.values())
