"""Finds the highest rate that passes a trial. Pure functions."""

import math
from collections.abc import Callable, Iterator

# Rates are multiples of this, so that all batches of a second are equal.
RATE_STEP = 10
# The ratio between a rate that passes and the next one that was tried.
PRECISION = 1.2


def search_rate(passes: Callable[[int], bool], first_rate: int) -> int:
    """Double or halve the rate until the outcome changes, and then bisect. Return 0 if no rate passes."""
    passed = 0
    failed = math.inf
    rate = round_rate(first_rate)
    while passed < rate < failed and failed > PRECISION * passed:
        if passes(rate):
            passed = rate
        else:
            failed = rate
        rate = round_rate(2 * passed if failed == math.inf else (passed + failed) / 2)
    return passed


def list_falling_rates(first_rate: int) -> Iterator[int]:
    """Yield a rate and ever lower ones."""
    rate = round_rate(first_rate)
    while rate:
        yield rate
        rate = round_rate(rate / PRECISION)


def round_rate(rate: float) -> int:
    """Round down to a multiple of `RATE_STEP`."""
    return int(rate // RATE_STEP) * RATE_STEP
