"""Computes answers: evaluates a rule over the stored rows of pending keys, and compares the result with the stored alerts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from fluvial.base.formats.columnar.records import EARLIEST_MS, F64, I64, Mask
from fluvial.base.formats.durations import DAY_MS
from fluvial.pipelines.declare.alert_rules import AlertRule
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.operators.alerts.corrections.messages import Answer
from fluvial.pipelines.operators.alerts.corrections.pending import differences, state_bytes
from fluvial.pipelines.operators.alerts.kernels import ZSCORE, FinalRows, Rule, RuleState
from fluvial.pipelines.operators.alerts.state import (
    ALERT_ROW,
    AlertRows,
    evaluate_rows,
    initial_state,
    rule_configuration,
    series_key,
)
from fluvial.pipelines.plan.planned import PlannedPipeline

# With the history of a z-score over a year, an answer has less than 700 kB.
MAX_CHANGES = 1_000
# At first, so many windows before a correction are read for each row that resolves an alert. The range grows by the same factor.
LOOKBACK = 8


class FinalKeyRows(NamedTuple):
    """The final rows of one key that have a value in a rule's column, ascending by start. Times are epoch ms."""

    start: I64
    end: I64
    value: F64


class AlertHistory(Protocol):
    """The tables of rows and alerts. Times are epoch ms, and ranges are half-open. Only the first method does not block."""

    async def wait_until_written(self, pipeline: PlannedPipeline) -> None:
        """Wait until the tables have all rows of a pipeline, and all alerts, that Kafka has now."""

    def final_rows(
        self, pipeline: PlannedPipeline, column: str, key: Sequence[str], begin: int, end: int
    ) -> FinalKeyRows:
        """Return the rows of a key that start in a range."""

    def first_start(self, pipeline: PlannedPipeline, key: Sequence[str]) -> int | None:
        """Return a time before which the key has no rows; None if it has never had any."""

    def alerts(self, rule: AlertRule, keys: Sequence[str], begin: int, end: int) -> Mapping[str, AlertRows]:
        """Return the alerts of some keys that start in a range, also withdrawn ones. Keys are in the form of `series_key`."""

    def close(self) -> None:
        """Close the connections."""


@dataclass(frozen=True, slots=True)
class KeyToCorrect:
    """A pending key: its fields and hash, the start of its first corrected window, and the time through which it is closed."""

    fields: tuple[str, ...]
    hash: int
    since: int
    closed_through: int


@dataclass(frozen=True, slots=True)
class CorrectionJob:
    """Pending keys of a rule, as they were when the worker had processed the records before the offset ``basis``."""

    rule: AlertRule
    pipeline: PlannedPipeline
    generation: int
    basis: int
    keys: tuple[KeyToCorrect, ...]


class _Evaluation(NamedTuple):
    """The state of a key after its rows, and the newest state of each of its alerts that start at ``begin`` or later."""

    state: RuleState
    alerts: AlertRows
    begin: int


def compute_answers(history: AlertHistory, job: CorrectionJob) -> list[Answer]:
    """Return an answer for each key of a job. The tables must have all that was published before its basis. Blocking."""
    evaluations = [_evaluate_key(history, job, key) for key in job.keys]
    names = [series_key(list(key.fields)) for key in job.keys]
    begin = min(e.begin for e in evaluations)
    end = max(key.closed_through for key in job.keys)
    stored = history.alerts(job.rule, names, begin, end)
    return [
        _answer(job, key, evaluation, stored.get(name, np.zeros(0, ALERT_ROW)))
        for key, name, evaluation in zip(job.keys, names, evaluations, strict=True)
    ]


def _evaluate_key(history: AlertHistory, job: CorrectionJob, key: KeyToCorrect) -> _Evaluation:
    """Evaluate the rows of a key, from the last point before the correction at which its state is known."""
    rule = rule_configuration(job.rule)
    earliest = EARLIEST_MS if job.rule.since_ms is None else job.rule.since_ms
    lookback = LOOKBACK * rule.clear_after * job.pipeline.window.step_ms
    is_first_attempt = True
    while True:
        begin = key.since - lookback
        if rule.kind == ZSCORE:
            begin = (begin // DAY_MS - rule.days) * DAY_MS
        # Which rows a z-score has learned from depends on their scores, and so on all earlier rows.
        if begin <= earliest or rule.learns_calm or not is_first_attempt:
            first_start = history.first_start(job.pipeline, key.fields)
            earliest = max(earliest, key.since if first_start is None else min(first_start, key.since))
            begin = earliest if rule.learns_calm else max(begin, earliest)
        rows = history.final_rows(job.pipeline, job.rule.column, key.fields, begin, key.closed_through)
        rows = _select(rows, rows.end <= key.closed_through)
        state = initial_state(rule, 1)
        if begin == earliest:
            return _Evaluation(state, _newest(_evaluate(rule, state, rows, job.generation)), begin)
        # The rows of the first days only fill the history of a z-score.
        is_scored = rows.start >= begin + rule.days * DAY_MS
        _evaluate(rule, state, _select(rows, ~is_scored), job.generation)
        # After enough clear rows, every key is in the same state, whatever came before. These rows resolve a pretended alert.
        state.alerts["open"] = begin - 1
        state.alerts["fired"] = NO_TIME
        state.alerts["run"] = 0
        rows = _select(rows, is_scored)
        changes = _evaluate(rule, state, rows, job.generation)
        if len(changes) and (clear_start := int(rows.start[changes["offset"][0]])) < key.since:
            return _Evaluation(state, _newest(changes[1:]), clear_start + 1)
        lookback = lookback * LOOKBACK
        is_first_attempt = False


def _evaluate(rule: Rule, state: RuleState, rows: FinalKeyRows, generation: int) -> AlertRows:
    """Return the changes of alerts; the ``offset`` of each is the number of its row."""
    count = len(rows.start)
    final_rows = FinalRows(np.zeros(count, np.int64), rows.start, rows.end, np.arange(count), rows.value)
    return evaluate_rows(rule, state, final_rows, generation)


def _select(rows: FinalKeyRows, mask: Mask) -> FinalKeyRows:
    return FinalKeyRows(rows.start[mask], rows.end[mask], rows.value[mask])


def _newest(changes: AlertRows) -> AlertRows:
    """Return the last change of each alert."""
    is_last = np.ones(len(changes), np.bool_)
    is_last[:-1] = changes["start"][1:] != changes["start"][:-1]
    return changes[is_last]


def _answer(job: CorrectionJob, key: KeyToCorrect, evaluation: _Evaluation, stored: AlertRows) -> Answer:
    expected = evaluation.alerts
    stored = stored[(stored["start"] >= evaluation.begin) & (stored["end"] <= key.closed_through)]
    # Alerts that had ended before the correction are left alone: their rows may have expired.
    affected = np.concatenate(
        [a["start"][(a["is_firing"] == 1) | (a["resolved_at"] > key.since)] for a in (expected, stored)]
    )
    differing = np.intersect1d(differences(expected, stored, job.generation)["start"], affected)
    # The rows that the worker has evaluated since the basis may change an open alert, even if it is right so far.
    starts = np.concatenate([differing[-MAX_CHANGES:], expected["start"][expected["is_firing"] == 1]])
    return Answer(
        rule=job.rule.name,
        generation=job.generation,
        key=key.hash,
        basis=job.basis,
        state=state_bytes(evaluation.state),
        expected=expected[np.isin(expected["start"], starts)],
        stored=stored[np.isin(stored["start"], starts)],
        is_complete=len(differing) <= MAX_CHANGES,
    )
