"""Compares positions in the origin of a routed table, which have an offset for each partition. Added partitions begin at 0."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest


def find_least_offsets(positions: Iterable[Sequence[int]]) -> tuple[int, ...]:
    """Return the least offset of each partition."""
    return tuple(map(min, zip_longest(*positions, fillvalue=0)))


def find_greatest_offsets(positions: Iterable[Sequence[int]]) -> tuple[int, ...]:
    """Return the greatest offset of each partition."""
    return tuple(map(max, zip_longest(*positions, fillvalue=0)))


def count_between(first_offsets: Sequence[int], end_offsets: Sequence[int]) -> int:
    """Return how many offsets lie between two positions."""
    return sum(max(end - first, 0) for first, end in zip_longest(first_offsets, end_offsets, fillvalue=0))
