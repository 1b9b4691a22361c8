"""Builds and reads quantile sketches in NumPy's loops. The results are exactly those of the SQL in `sketch_macros`.

A quantile sketch is a list of integers, its "entries". The high bits of an entry have a "slot", which stands for a narrow range
of values, and the low bits have the count of such values. `ReduceRunner` builds sketches with `fold_sketches`, and `SketchCalls`
reads them for a `Map` with `QuantileSketches`.
"""

import math
from typing import NamedTuple, Self

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import F64, I64, Mask
from fluvial.stream_apps.plan.views.sketch_macros import (
    BIN_OF_INFINITY,
    BIN_OF_ONE,
    GROWTH,
    PAYLOAD_BITS,
    PAYLOAD_MASK,
    RANK_MARGIN,
    SLOT_OF_NAN,
    SLOT_OF_ZERO,
    SLOT_STEP,
)
from fluvial.stream_apps.views.storage.changes import starts_of
from fluvial.stream_apps.views.storage.hashing import as_integers, find_valid

_SLOT_BITS = SLOT_OF_NAN.bit_length()
_LOG_GROWTH = math.log(GROWTH)
# NumPy's logarithm can differ from that of the C library in its last bit. That only matters this close to the bound of a bin.
_DOUBTFUL_DISTANCE = 1e-9
# The sum of a batch's counts must fit into 64 bits.
_MAX_COUNT = 1 << 32


def find_slots(values: F64) -> I64:
    """Return the slot of each value."""
    is_regular = np.isfinite(values) & (values != 0)
    magnitudes = np.where(is_regular, np.abs(values), 2.0)
    steps = np.log(magnitudes) / _LOG_GROWTH
    if (is_doubtful := np.abs(steps - np.rint(steps)) < _DOUBTFUL_DISTANCE).any():
        distinct, numbers = np.unique(magnitudes[is_doubtful], return_inverse=True)
        steps[is_doubtful] = np.array(list(map(math.log, distinct.tolist())))[numbers] / _LOG_GROWTH
    bins = np.ceil(steps).astype(np.int64) + BIN_OF_ONE
    if not is_regular.all():
        bins[values == 0] = 0
        bins[np.isinf(values)] = BIN_OF_INFINITY
        bins[np.isnan(values)] = SLOT_OF_NAN - SLOT_OF_ZERO
    return SLOT_OF_ZERO + np.where(values < 0, -bins, bins)


def fold_sketches(previous: pa.Array, values: pa.Array, groups: I64) -> pa.Array:
    """Add doubles to the sketches of their groups, and return these. ``groups`` has an index into ``previous`` for each value."""
    if values.null_count:
        groups = groups[find_valid(values)]
        values = values.drop_null()
    # A bin is a group and a slot in one number.
    bins = np.sort(groups << _SLOT_BITS | find_slots(values.to_numpy()))
    starts = np.flatnonzero(starts_of(bins))
    bins, counts = bins[starts], np.diff(starts, append=len(bins))
    if len(entries := as_integers(previous.flatten())):
        owners = np.repeat(np.arange(len(previous)), _list_lengths(previous))
        bins = np.concatenate([owners << _SLOT_BITS | entries >> PAYLOAD_BITS, bins])
        order = np.argsort(bins, kind="stable")  # it merges the two sorted parts
        bins = bins[order]
        starts = np.flatnonzero(starts_of(bins))
        bins, counts = bins[starts], np.add.reduceat(np.concatenate([entries & PAYLOAD_MASK, counts])[order], starts)
    lengths = np.bincount(bins >> _SLOT_BITS, minlength=len(previous))
    entries = (bins & ((1 << _SLOT_BITS) - 1)) << PAYLOAD_BITS | counts
    is_null = None if lengths.all() else pa.array(lengths == 0)
    offsets = pa.array(np.append(0, lengths.cumsum()))
    return pa.LargeListArray.from_arrays(offsets, pa.array(entries), type=previous.type, mask=is_null)


class QuantileSketches(NamedTuple):
    """A column of sketches.

    Attributes:
        slots: the slots of all entries of all sketches.
        running_counts: for each entry, the number of values in it and in all earlier entries.
        earlier_counts: for each sketch, the number of values in all earlier sketches.
        counts: the number of values in each sketch. It is 0 for a null.
    """

    slots: I64
    running_counts: I64
    earlier_counts: I64
    counts: I64

    @classmethod
    def read(cls, lists: pa.Array) -> Self | None:
        """Parse a column of sketches. Return None if any list is not a usual quantile sketch, which only SQL can handle."""
        items = lists.flatten()
        if items.null_count or not len(items):
            return None
        entries = as_integers(items)
        payloads = entries & PAYLOAD_MASK
        lengths = _list_lengths(lists)
        has_empty_list = np.count_nonzero(lengths) + lists.null_count < len(lists)
        if has_empty_list or entries.min() < SLOT_STEP or payloads.min() < 1 or payloads.max() > _MAX_COUNT:
            return None
        running_counts = payloads.cumsum()
        bounds = np.append(0, running_counts)[np.append(0, lengths.cumsum())]
        return cls(entries >> PAYLOAD_BITS, running_counts, bounds[:-1], np.diff(bounds))

    def locate(self, fractions: pa.Array) -> pa.Array | None:
        """Return the slot of a quantile in each sketch; None if a fraction is not from 0 to 1."""
        shares = np.asarray(fractions.fill_null(0) if fractions.null_count else fractions)
        if not ((shares >= 0) & (shares <= 1)).all():
            return None
        ranks = np.maximum(np.ceil(shares * self.counts * (1 - RANK_MARGIN)).astype(np.int64), 1)
        slots = self.slots.take(self.running_counts.searchsorted(self.earlier_counts + ranks), mode="clip")
        is_null: Mask = (self.counts == 0) | ~find_valid(fractions)
        return pa.array(slots, mask=is_null if is_null.any() else None)


def _list_lengths(lists: pa.Array) -> I64:
    lengths: I64 = np.diff(lists.offsets.to_numpy())
    return lengths * find_valid(lists) if lists.null_count else lengths
