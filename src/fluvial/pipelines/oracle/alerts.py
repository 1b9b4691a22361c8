"""The oracle of alert rules on columns (docs/reference/semantics.md): it evaluates them on lists of all rows.

It shares no code with `fluvial.pipelines.operators.alerts.operator`, and keeps the whole history instead of a state.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore

_HOUR, _DAY = 3_600_000, 86_400_000


@dataclass(frozen=True, slots=True)
class AlertRow:
    """A final row of a key: its window, the record that closed it, and the value of the rule's column."""

    key: tuple[str, ...]
    start: int
    end: int
    offset: int
    value: float


@dataclass(frozen=True, slots=True)
class AlertChange:
    """One state of a key's alert that was raised at ``start``."""

    key: tuple[str, ...]
    start: int
    end: int
    offset: int
    value: float
    score: float
    bound: float
    peak: float
    resolved_at: int | None = None
    resolved_value: float | None = None


def changes_of_rows(rule: AlertRule, rows: Iterable[AlertRow]) -> list[AlertChange]:
    """Return the changes of state of a rule on a column, key by key; each key's rows in the order of its windows."""
    since = rule.since_ms
    by_key: dict[tuple[str, ...], list[AlertRow]] = {}
    for row in rows:
        if since is None or row.start >= since:
            by_key.setdefault(row.key, []).append(row)
    made = [c for of in by_key.values() for c in _one_key(rule, of)]
    last = {(c.key, c.start, c.offset): c for c in made}
    return list(last.values())


def _one_key(rule: AlertRule, rows: Sequence[AlertRow]) -> list[AlertChange]:
    condition = rule.condition
    assert not isinstance(condition, Silence)
    high, low = _bounds(condition)
    scores: list[float | None] = []
    calm: list[AlertRow] = []
    for i, row in enumerate(rows):
        if isinstance(condition, ZScore):
            history = calm if condition.learns == "calm" else rows[:i]
            score = _z(condition, row, history)
            if score is None or low <= score <= high:
                calm.append(row)
        else:
            score = _score(condition, row, rows[i - 1] if i else None)
        scores.append(score)
    out: list[AlertChange] = []
    opened: AlertChange | None = None
    run = 0
    for row, score in zip(rows, scores, strict=True):
        if score is None:
            continue
        if opened is None:
            run = run + 1 if score > high or score < low else 0
            if run == rule.raise_after:
                bound = high if score > high else low
                opened, run = AlertChange(row.key, row.start, row.end, row.offset, row.value, score, bound, score), 0
                out.append(opened)
            continue
        farthest = max if opened.bound == high else min
        peak = farthest(opened.peak, score)
        opened = AlertChange(
            opened.key, opened.start, opened.end, opened.offset, opened.value, opened.score, opened.bound, peak
        )
        clear = low + condition.margin <= score <= high - condition.margin
        run = run + 1 if clear else 0
        if run == rule.clear_after:
            out.append(
                AlertChange(
                    opened.key, opened.start, opened.end, row.offset, opened.value, opened.score, opened.bound, peak,
                    row.end, row.value,
                )
            )  # fmt: skip
            opened, run = None, 0
    return out


def _bounds(condition: Threshold | RateOfChange | ZScore) -> tuple[float, float]:
    if isinstance(condition, ZScore):
        return condition.beyond, -condition.beyond
    return (
        math.inf if condition.above is None else condition.above,
        -math.inf if condition.below is None else condition.below,
    )


def _score(condition: Threshold | RateOfChange, row: AlertRow, before: AlertRow | None) -> float | None:
    if isinstance(condition, Threshold):
        return row.value
    if before is None:
        return None
    apart = row.start - before.start
    if condition.within_ms and apart > condition.within_ms:
        return None
    return (row.value - before.value) / apart * condition.per_ms


def _z(condition: ZScore, row: AlertRow, before: Sequence[AlertRow]) -> float | None:
    n, mean, m2 = 0, 0.0, 0.0
    day, hour = row.start // _DAY, row.start % _DAY // _HOUR
    for d in range(day - condition.days, day):
        values = [r.value for r in before if r.start // _DAY == d and r.start % _DAY // _HOUR == hour]
        if not values:
            continue
        day_mean, day_m2 = 0.0, 0.0
        for i, x in enumerate(values, 1):
            delta = x - day_mean
            day_mean += delta / i
            day_m2 += delta * (x - day_mean)
        total, delta = n + len(values), day_mean - mean
        share = len(values) / total
        mean += delta * share
        m2 += day_m2 + delta * delta * (n * share)
        n = total
    if n < condition.at_least:
        return None
    return (row.value - mean) / max(math.sqrt(max(m2, 0.0) / n), condition.min_stddev)
