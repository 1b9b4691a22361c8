"""Conditions on the key and the time of a table's rows, by which scans decide what to read.

`fluvial.serving.sql.demands` derives them from a statement's plan. A `Condition` is a tuple of alternatives, joined by OR; each
alternative is a time range and some tests of key columns, joined by AND. The empty tuple matches no row.

DuckDB applies the statement's own conditions again to the rows that are read. So a condition here may be true for more rows than
the statement's, but never for fewer. Whatever cannot be expressed is `ALWAYS`.
"""

import itertools
import math
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.base.formats.parsing.timestamps import ms_from_datetime
from fluvial.base.query.plan import ALL_TIME

MIN_MS, MAX_MS = ms_from_datetime(ALL_TIME.begin), ms_from_datetime(ALL_TIME.end)
MAX_ALTERNATIVES = 1_000
MAX_LISTED_KEYS = 10_000

_FUNCTIONS = {
    "<": pc.less,
    "<=": pc.less_equal,
    ">": pc.greater,
    ">=": pc.greater_equal,
    "prefix": pc.starts_with,
    "suffix": pc.ends_with,
    "contains": pc.match_substring,
}


@dataclass(frozen=True, slots=True)
class KeyTest:
    """A test of a key column. ``operator`` is a comparison, ``prefix``, ``suffix``, ``contains``, or ``in`` with a set."""

    column: str
    operator: str
    value: Any

    def matches(self, values: pa.ChunkedArray) -> Mask:
        """Return which values pass."""
        if self.operator == "in":
            passed = pc.is_in(values, pa.array(list(self.value), values.type))
        else:
            passed = _FUNCTIONS[self.operator](values, self.value)
        return np.asarray(passed, np.bool_)


@dataclass(frozen=True, slots=True)
class Alternative:
    """The rows whose key passes all ``tests``, with ``begin`` ≤ time < ``end`` (epoch ms)."""

    tests: tuple[KeyTest, ...] = ()
    begin: int = MIN_MS
    end: int = MAX_MS

    def values_of(self, column: str) -> frozenset[Any] | None:
        """Return the possible values of a column; None if they are not listed."""
        sets = [test.value for test in self.tests if test.column == column and test.operator == "in"]
        return frozenset.intersection(*sets) if sets else None

    def prefix_of(self, column: str) -> str:
        """Return a text with which all values of a text column begin."""
        bounds = {test.operator: test.value for test in self.tests if test.column == column}
        low, high = bounds.get(">=", bounds.get(">")), bounds.get("<", bounds.get("<="))
        prefix: str = "" if low is None or high is None else os.path.commonprefix([low, high])  # noqa: RUF071 (no paths)
        # DuckDB's form of LIKE 'ab%' is >= 'ab' AND < 'ac'.
        if low and high and "<" in bounds and high[:-1] == low[:-1] and ord(high[-1]) == ord(low[-1]) + 1:
            prefix = low
        return max(prefix, str(bounds.get("prefix", "")), key=len)


Condition = tuple[Alternative, ...]
ALWAYS: Condition = (Alternative(),)


def time_between(begin: int = MIN_MS, end: int = MAX_MS) -> Condition:
    """Return the condition ``begin`` ≤ time < ``end``. The first and the last millisecond stand for all times beyond them."""
    begin = min(max(begin, MIN_MS), MAX_MS - 1)
    end = max(min(end, MAX_MS), MIN_MS + 1)
    return (Alternative((), begin, end),) if begin < end else ()


def any_of(conditions: Iterable[Condition]) -> Condition:
    """Return a condition that holds where one of these does."""
    alternatives = tuple(dict.fromkeys(itertools.chain.from_iterable(conditions)))
    if len(alternatives) > MAX_ALTERNATIVES or ALWAYS[0] in alternatives:
        return time_between(*time_hull(alternatives))
    return alternatives


def all_of(conditions: Iterable[Condition]) -> Condition:
    """Return a condition that holds where all of these do."""
    combined = ALWAYS
    for condition in sorted(dict.fromkeys(conditions), key=len):
        if len(combined) * len(condition) > MAX_ALTERNATIVES:
            condition = time_between(*time_hull(condition))
        pairs = (
            Alternative(tuple(dict.fromkeys((*a.tests, *b.tests))), max(a.begin, b.begin), min(a.end, b.end))
            for a, b in itertools.product(combined, condition)
        )
        combined = tuple(pair for pair in pairs if pair.begin < pair.end)
    return combined


def widen(condition: Condition, slack_ms: int) -> Condition:
    """Return a condition whose time ranges are longer at both ends."""
    return tuple(
        Alternative(each.tests, max(each.begin - slack_ms, MIN_MS), min(each.end + slack_ms, MAX_MS))
        for each in condition
    )


def time_hull(condition: Condition) -> tuple[int, int]:
    """Return the range that contains the times of all alternatives; it is empty if there are none."""
    return min((a.begin for a in condition), default=0), max((a.end for a in condition), default=0)


def listed_keys(condition: Condition, columns: Sequence[str]) -> list[tuple[Any, ...]] | None:
    """Return all keys that can pass; None if the condition does not list them, or lists very many."""
    keys: set[tuple[Any, ...]] = set()
    for alternative in condition:
        values = [listed for column in columns if (listed := alternative.values_of(column)) is not None]
        if len(values) < len(columns) or len(keys) + math.prod(map(len, values)) > MAX_LISTED_KEYS:
            return None
        keys.update(itertools.product(*values))
    return sorted(keys)


def time_ranges(condition: Condition, keys: pa.Table, count: int) -> tuple[I64, I64]:
    """Return for each of ``count`` keys the range of times that can pass; begin ≥ end if none can."""
    begin, end = np.full(count, MAX_MS), np.full(count, MIN_MS)
    masks: dict[KeyTest, Mask] = {}
    for alternative in condition:
        passes = np.ones(count, np.bool_)
        for test in alternative.tests:
            if test not in masks:
                masks[test] = test.matches(keys[test.column])
            passes &= masks[test]
        np.minimum(begin, alternative.begin, out=begin, where=passes)
        np.maximum(end, alternative.end, out=end, where=passes)
    return begin, end
