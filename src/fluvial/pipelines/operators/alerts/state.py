"""The arguments of the alert kernels: a rule's configuration, and the state of its keys."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, ZScore
from fluvial.pipelines.engine.layout import NO_TIME
from fluvial.pipelines.operators.alerts.kernels import (
    ALERT,
    ALERT_VALUES,
    CELL,
    CELL_VALUES,
    CHANGE,
    DAY_MS,
    RATE,
    THRESHOLD,
    ZSCORE,
    FinalRows,
    Rule,
    RuleState,
    evaluate,
)

# An alert as it is published: a `CHANGE` of state, with the generation of its row.
ALERT_ROW = np.dtype([*CHANGE.descr, ("generation", "<i8"), ("is_withdrawn", "<i8")], align=True)

# Records of `ALERT_ROW`.
AlertRows = NDArray[Any]


def rule_configuration(rule: AlertRule) -> Rule:
    """Return a rule on a column as the kernels read it."""
    c = rule.condition
    assert not isinstance(c, Silence)
    if isinstance(c, ZScore):
        above = float(c.beyond)
        below = -float(c.beyond)
    else:
        above = np.inf if c.above is None else float(c.above)
        below = -np.inf if c.below is None else float(c.below)
    common = Rule(THRESHOLD, rule.raise_after, rule.clear_after, above, below, float(c.margin))
    if isinstance(c, ZScore):
        calm = c.learns == "calm"
        return common._replace(
            kind=ZSCORE, days=c.days, at_least=c.at_least, learns_calm=calm, floor=float(c.min_stddev)
        )
    if isinstance(c, RateOfChange):
        return common._replace(kind=RATE, within=c.within_ms, per=float(c.per_ms))
    return common


def cells_per_key(rule: Rule) -> int:
    """Return the number of cells in the history of one key."""
    return 24 * (rule.days + 1) if rule.kind == ZSCORE else 0


def initial_state(rule: Rule, keys: int) -> RuleState:
    """Return the state of keys that have had no rows."""
    cells = keys * cells_per_key(rule)
    alerts = np.zeros(keys, ALERT)
    history = np.zeros(cells, CELL)
    for name in ("open", "previous", "fired"):
        alerts[name] = NO_TIME
    history["day"] = NO_TIME
    return RuleState(alerts, np.zeros(keys, ALERT_VALUES), history, np.zeros(cells, CELL_VALUES))


def state_of_key(rule: Rule, state: RuleState, slot: int) -> RuleState:
    """Return a view of the state of one key."""
    cells = slice(slot * cells_per_key(rule), (slot + 1) * cells_per_key(rule))
    key = slice(slot, slot + 1)
    return RuleState(state.alerts[key], state.values[key], state.cells[cells], state.cell_values[cells])


def take_keys(rule: Rule, state: RuleState, slots: I64) -> RuleState:
    """Return a copy of the state of some keys."""
    cells = (slots[:, None] * cells_per_key(rule) + np.arange(cells_per_key(rule))).ravel()
    return RuleState(state.alerts[slots], state.values[slots], state.cells[cells], state.cell_values[cells])


def affects_later_rows(rule: Rule, state: RuleState, earliest_start: int) -> Mask:
    """Return for which keys the rows from a time on may give other alerts than they would from the `initial_state`."""
    alerts = state.alerts
    has_effect: Mask = (alerts["open"] != NO_TIME) | (alerts["run"] > 0)
    if rule.kind == RATE:
        is_near = (rule.within == 0) | (alerts["previous"] + rule.within >= earliest_start)
        has_effect |= (alerts["previous"] != NO_TIME) & is_near
    if rule.kind == ZSCORE:
        last_days = state.cells["day"].reshape(len(alerts), cells_per_key(rule)).max(axis=1)
        has_effect |= last_days + rule.days >= earliest_start // DAY_MS
    return has_effect


def evaluate_rows(rule: Rule, state: RuleState, rows: FinalRows, generation: int) -> AlertRows:
    """Advance a state by some rows, and return the changes of alerts."""
    changes = np.empty(len(rows.slot), CHANGE)
    return alert_rows(changes[: evaluate(rows, rule, state, changes)], generation)


def alert_rows(changes: NDArray[Any], generation: int) -> AlertRows:
    """Convert records of `CHANGE`."""
    alerts = np.zeros(len(changes), ALERT_ROW)
    alerts[list(CHANGE.names or ())] = changes
    alerts["generation"] = generation
    return alerts


def series_key(parts: list[str]) -> str:
    """Join the parts of a key by commas; commas and percent signs in a part are percent-encoded."""
    return ",".join(p.replace("%", "%25").replace(",", "%2C") for p in parts)
