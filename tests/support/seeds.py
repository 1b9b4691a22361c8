"""Divide the seeds and cases of an expensive test between the suites."""

from collections.abc import Iterable

import pytest


def split_seeds(seeds: Iterable, *, default: int, unit: int = 1, ci: int | None = None) -> list:
    """Return parameters of which `make unit`, `make test` and CI run so many first ones, and `make trials` the rest.

    Without ``ci``, CI runs all. That suits numbers that select different features.
    """
    seeds = list(seeds)
    ci = len(seeds) if ci is None else ci
    marks = [()] * unit + [pytest.mark.slow] * (default - unit) + [pytest.mark.extended] * (ci - default)
    return [
        pytest.param(seed, marks=marks[position] if position < ci else pytest.mark.trial)
        for position, seed in enumerate(seeds)
    ]


def mark_as_trials(*cases) -> list:
    """Return parameters that only `make trials` runs. A tuple has the values of several arguments."""
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.trial) for case in cases]


def choose_for_ci(cases: Iterable, *chosen) -> list:
    """Return all cases as parameters. CI runs the chosen ones, and `make trials` the others."""
    cases = list(cases)
    assert all(case in cases for case in chosen), chosen
    return [case if case in chosen else mark_as_trials(case)[0] for case in cases]
