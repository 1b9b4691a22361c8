"""Compiled loops of alert rules: they turn final rows into changes of state, and find keys that have fallen silent."""

import math
from typing import Any, NamedTuple

import numpy as np

from fluvial.base.compiling import kernel
from fluvial.pipelines.engine.clock import advance, append, unlink
from fluvial.pipelines.engine.layout import NO_TIME, fields
from fluvial.stream_apps.worker.operators.batch import EVENT

THRESHOLD, RATE, ZSCORE = 0, 1, 2
HOUR_MS, DAY_MS = 3_600_000, 86_400_000

# What a rule knows of a key, as integers and as doubles. `open`: the start of the window that raised the open alert,
# `NO_TIME` when there is none; `run`: rows in a row that would change the state; `fired`: the offset of the last change.
ALERT = fields("open open_end run fired change previous")
ALERT_VALUES = fields("value score bound peak previous", "<f8")
# The history of a z-score: one cell per key, hour of the day and day (modulo the days kept).
CELL = fields("day count")
CELL_VALUES = fields("mean squares", "<f8")
# What a silence rule knows: the partition's time with the keys in the order in which they were seen, and each key.
LISTENER = fields("time oldest newest")
LISTENED = fields("seen previous next is_silent")
# A change of state.
CHANGE = np.dtype(
    [(n, "<i8") for n in ("slot", "start", "end", "is_firing", "resolved_at", "offset")]
    + [(n, "<f8") for n in ("value", "score", "bound", "resolved_value", "peak")],
    align=True,
)


class Rule(NamedTuple):
    """A rule on values: what kind of score it computes, between which bounds, and when it raises and resolves an alert."""

    kind: int
    raise_after: int
    clear_after: int
    above: float
    below: float
    margin: float
    within: int = 0
    per: float = 1.0
    days: int = 0
    at_least: int = 0
    learns_calm: bool = False
    floor: float = 0.0


class RuleState(NamedTuple):
    """What a rule knows: `ALERT` and `ALERT_VALUES` per key, `CELL` and `CELL_VALUES` per cell of the history."""

    alerts: Any
    values: Any
    cells: Any
    cell_values: Any


class FinalRows(NamedTuple):
    """The rows to evaluate, each key's in the order of its windows."""

    slot: Any
    start: Any
    end: Any
    offset: Any
    value: Any


@kernel
def _history(slot, start, days, cells, values):
    """Return count, mean and sum of squares about it of a key's rows in the hour of ``start`` of the days before."""
    hour, today = start // HOUR_MS % 24, start // DAY_MS
    first = (slot * 24 + hour) * (days + 1)
    n, mean, squares = np.int64(0), 0.0, 0.0
    for day in range(today - days, today):
        cell, held = cells[first + day % (days + 1)], values[first + day % (days + 1)]
        if cell.day != day or cell.count == 0:
            continue
        # Chan, Golub, LeVeque: Updating formulae and a pairwise algorithm for computing sample variances, 1979.
        delta, total = held.mean - mean, n + cell.count
        mean += delta * (cell.count / total)
        squares += held.squares + delta * delta * (n * (cell.count / total))
        n = total
    return n, mean, squares


@kernel
def _remember(slot, start, value, days, cells, values):
    """Add a row's value to its key's history (Welford)."""
    hour, day = start // HOUR_MS % 24, start // DAY_MS
    at = (slot * 24 + hour) * (days + 1) + day % (days + 1)
    cell, held = cells[at], values[at]
    if cell.day != day:
        cell.day = day
        cell.count = 0
        held.mean = 0.0
        held.squares = 0.0
    cell.count += 1
    delta = value - held.mean
    held.mean += delta / cell.count
    held.squares += delta * (value - held.mean)


@kernel
def _score(i, rows, rule, known):
    """Return whether a row has a score, and the score; the row is remembered for those that follow."""
    slot, start, value = rows.slot[i], rows.start[i], rows.value[i]
    if rule.kind == RATE:
        alert, held = known.alerts[slot], known.values[slot]
        apart = start - alert.previous
        # A corrected session can have the start of one that is still open.
        has_score = alert.previous != NO_TIME and apart > 0 and (rule.within == 0 or apart <= rule.within)
        score = (value - held.previous) / apart * rule.per if has_score else 0.0
        alert.previous = start
        held.previous = value
        return has_score, score
    if rule.kind == ZSCORE:
        n, mean, squares = _history(slot, start, rule.days, known.cells, known.cell_values)
        has_score, score = n >= rule.at_least, 0.0
        if has_score:
            score = (value - mean) / max(math.sqrt(max(squares, 0.0) / n), rule.floor)
        if not (has_score and rule.learns_calm and (score > rule.above or score < rule.below)):
            _remember(slot, start, value, rule.days, known.cells, known.cell_values)
        return has_score, score
    return True, value


@kernel
def evaluate(rows, rule, known, changes):
    """Evaluate final rows; return how many changes of state are in ``changes``.

    Of an alert that one record raises and resolves only the second change is kept: one record makes one state of it.
    """
    out = np.int64(0)
    for i in range(len(rows.slot)):
        has_score, score = _score(i, rows, rule, known)
        if not has_score:
            continue
        slot = rows.slot[i]
        alert, held = known.alerts[slot], known.values[slot]
        if alert.open == NO_TIME:
            if not (score > rule.above or score < rule.below):
                alert.run = 0
                continue
            alert.run += 1
            if alert.run < rule.raise_after:
                continue
            alert.run = 0
            alert.open = rows.start[i]
            alert.open_end = rows.end[i]
            alert.fired = rows.offset[i]
            alert.change = out
            held.value = rows.value[i]
            held.score = score
            held.peak = score
            held.bound = rule.above if score > rule.above else rule.below
            _write_change(changes[out], slot, alert, held, 1, NO_TIME, 0.0, rows.offset[i])
            out += 1
            continue
        if (held.bound == rule.above and score > held.peak) or (held.bound != rule.above and score < held.peak):
            held.peak = score
        if not (score <= rule.above - rule.margin and score >= rule.below + rule.margin):
            alert.run = 0
            continue
        alert.run += 1
        if alert.run < rule.clear_after:
            continue
        at = alert.change
        if alert.fired != rows.offset[i]:
            at = out
            out += 1
        _write_change(changes[at], slot, alert, held, 0, rows.end[i], rows.value[i], rows.offset[i])
        alert.open = NO_TIME
        alert.run = 0
    return out


@kernel
def _write_change(change, slot, alert, held, is_firing, resolved_at, resolved_value, offset):
    change.slot = slot
    change.start = alert.open
    change.end = alert.open_end
    change.is_firing = is_firing
    change.resolved_at = resolved_at
    change.offset = offset
    change.value = held.value
    change.score = held.score
    change.bound = held.bound
    change.resolved_value = resolved_value
    change.peak = held.peak


@kernel
def find_silent(records, slots, mode, after, since, listener, upstream_times, keys, changes):
    """Note which keys are seen and which fall silent; return how many changes of state are in ``changes``.

    ``slots`` has each record's key, −1 where the rule is not about it. A record advances the partition's time, then its key
    is seen, then every key that was not seen for ``after`` ms falls silent. In a change, ``start`` is when the key was last
    seen, ``resolved_at`` the partition's time. There are at most two changes per record and one per key.
    """
    out, state = np.int64(0), listener[0]
    for i in range(len(slots)):
        now = advance(records.kind[i], records.time[i], records.upstream[i], mode, state, upstream_times)
        key = slots[i]
        if records.kind[i] == EVENT and key >= 0 and now > NO_TIME and now >= since:
            if keys[key].is_silent:
                _write_silence(changes[out], key, keys[key].seen, after, 0, now, records.offset[i])
                keys[key].is_silent = 0
                out += 1
            elif keys[key].seen != NO_TIME:
                unlink(key, state, keys)
            keys[key].seen = now
            append(key, state, keys)
        while state.oldest >= 0 and now - keys[state.oldest].seen >= after:
            key = state.oldest
            _write_silence(changes[out], key, keys[key].seen, after, 1, now, records.offset[i])
            out += 1
            unlink(key, state, keys)
            keys[key].is_silent = 1
            keys[key].previous = -1
            keys[key].next = -1
    return out


@kernel
def _write_silence(change, slot, seen, after, is_firing, now, offset):
    change.slot = slot
    change.start = seen
    change.end = seen + after
    change.is_firing = is_firing
    change.resolved_at = now
    change.offset = offset
