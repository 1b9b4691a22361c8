"""What sketches must give, computed exactly and without SQL."""

import math
from fractions import Fraction


def find_quantile(values, fraction):
    """Return the least value that at least a fraction of the values do not exceed."""
    ordered = sorted(value for value in values if value is not None)
    return ordered[max(math.ceil(Fraction(str(fraction)) * len(ordered)), 1) - 1] if ordered else None


def assert_near_quantile(estimate, values, fraction):
    exact = find_quantile(values, fraction)
    assert estimate == exact or abs(estimate - exact) <= 0.01 * abs(exact), (estimate, exact, fraction)


def assert_near_count(estimate, values):
    exact = len(set(values) - {None})
    assert abs(estimate - exact) <= max(0.02 * exact, 2), (estimate, exact)
