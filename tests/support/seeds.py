"""Divide the seeds of an expensive random test between the suites."""

from collections.abc import Iterable

import pytest


def split_seeds(seeds: Iterable[int], *, default: int, unit: int = 1) -> list:
    """Return parameters of which `make unit` and `make test` run so many first ones, and `make test-extended` the rest."""
    marks = [()] * unit + [pytest.mark.slow] * (default - unit)
    return [
        pytest.param(seed, marks=marks[position] if position < default else pytest.mark.extended)
        for position, seed in enumerate(seeds)
    ]
