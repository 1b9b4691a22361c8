"""Operations on integers for which the obvious functions of NumPy and Arrow take several times as long."""

import numpy as np

from fluvial.base.formats.columnar.records import I64


def find_remainders(numbers: I64, divisor: int) -> I64:
    """Return ``numbers % divisor``. NumPy replaces a division by a multiplication only for quotients."""
    multiples = numbers // divisor
    multiples *= divisor
    return numbers - multiples


def list_distinct(numbers: I64) -> I64:
    """Return the distinct numbers, ascending. A vectorized sort is faster than a hash table."""
    ascending = np.sort(numbers)
    return np.concatenate((ascending[:1], ascending[1:][ascending[1:] != ascending[:-1]]))
