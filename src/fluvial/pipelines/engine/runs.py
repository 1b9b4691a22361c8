"""Search many short ascending runs of one array at once, such as the times of each key."""

import numpy as np

from fluvial.base.formats.columnar.records import I64


def run_bounds(keys: I64, key_count: int) -> I64:
    """Return int64[key_count + 1]: ordered by key, the items of key k are at the places ``bounds[k]`` to ``bounds[k + 1]``."""
    return np.append(0, np.cumsum(np.bincount(keys, minlength=key_count)))


def places_after(bounds: I64, values: I64, keys: I64, limits: I64) -> I64:
    """Return for each key the place after its last value that does not exceed a limit. The values of a key ascend.

    Most runs need one step. A search of the whole array would need twenty, most of them cache misses.
    """
    places, high = bounds[keys], bounds[keys + 1]
    undecided = np.flatnonzero(places < high)
    low, high, limits = places[undecided], high[undecided], limits[undecided]
    while len(undecided):
        middle = (low + high) >> 1
        is_later = values[middle] > limits
        low, high = np.where(is_later, low, middle + 1), np.where(is_later, middle, high)
        places[undecided] = low
        rest = np.flatnonzero(low < high)
        undecided, low, high, limits = undecided[rest], low[rest], high[rest], limits[rest]
    return places
