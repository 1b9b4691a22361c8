"""Translates an `AlertRule` into an alert view, which has a row for each alert that is firing.

A rule gives each final row of the watched view a score: its value, its rate of change or its z-score. Enough consecutive rows
beyond a bound raise the alert, and enough rows within the bounds clear it. A `Silence` rule reads the events instead, and selects
the keys whose newest event is too old.
"""

import hashlib
import re
from dataclasses import dataclass

from fluvial.base.formats.quoting import quote_text
from fluvial.stream_apps.declare.pipelines.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
from fluvial.stream_apps.declare.pipelines.translation.relations import Relation, interval, quote, select_with_key
from fluvial.stream_apps.declare.pipelines.translation.views import write_statement

_MAX_NAME_LENGTH = 48


@dataclass(frozen=True, slots=True)
class Watched:
    """The view that a rule watches: the names of its key, and its events if they are known."""

    key: tuple[str, ...]
    events: Relation | None


def write_rule(rule: AlertRule, watched: Watched) -> str:
    """Return the statement of a rule.

    Raises:
        PipelineError: it does not fit the view.
    """
    for field, _ in rule.where:
        if field not in watched.key:
            rule.refuse(f"{field!r} is not a key field of {rule.pipeline}", f"its key fields: {', '.join(watched.key)}")
    conditions = [f"{quote(field)}::VARCHAR GLOB {quote_text(pattern)}" for field, pattern in rule.where]
    options = {"alert": "", "rule": rule.name, "severity": rule.severity, "key": ", ".join(watched.key)}
    key = tuple(map(quote, watched.key))
    if isinstance(rule.condition, Silence):
        if watched.events is None:
            hint = "write an alert view with HAVING max(event_time) < now() - INTERVAL …: docs/views.md#compare-with-the-clock"
            rule.refuse(f"the events of {rule.pipeline} are not known", hint)
        select = _select_silent(rule, rule.condition, key, watched.events, conditions)
        return write_statement(_name_view(rule), options, watched.events.steps, select)
    options |= {"time": "window_start", "bucket": "none", "value": rule.column, "bound": "alert_bound"}
    steps = _list_steps(rule, rule.condition, key, conditions)
    select = select_with_key(
        key, "window_start", quote(rule.column), "rule__score AS alert_score", "rule__bound AS alert_bound"
    )
    return write_statement(_name_view(rule), options, steps, f"{select} FROM last_changes WHERE rule__raises")


def _name_view(rule: AlertRule) -> str:
    name = "alert_" + re.sub(r"\W", "_", rule.name)
    if len(name) <= _MAX_NAME_LENGTH:
        return name
    return f"{name[: _MAX_NAME_LENGTH - 9]}_{hashlib.sha256(rule.name.encode()).hexdigest()[:8]}"


def _limit_time(rule: AlertRule, time: str) -> list[str]:
    return [f"{time} >= TIMESTAMPTZ {quote_text(rule.since.isoformat())}"] if rule.since else []


def _select_silent(
    rule: AlertRule, silence: Silence, key: tuple[str, ...], events: Relation, conditions: list[str]
) -> str:
    where = " AND ".join([*conditions, *_limit_time(rule, events.instant)])
    return (
        f"{select_with_key(key, f'max({events.instant}) AS last_seen')}\nFROM {events.name}{where and f' WHERE {where}'}\n"
        f"GROUP BY ALL HAVING max({events.instant}) + {interval(silence.after_ms)} <= now()"
    )


def _list_steps(
    rule: AlertRule, condition: Threshold | RateOfChange | ZScore, key: tuple[str, ...], conditions: list[str]
) -> dict[str, str]:
    """Return the ``WITH`` queries of a rule by name. The last one has each key's latest change between raised and cleared."""
    column = quote(rule.column)
    where = " AND ".join(["final", f"{column} IS NOT NULL", *conditions, *_limit_time(rule, "window_start")])
    partition = f"PARTITION BY {', '.join(key)} " if key else ""
    in_order = f"{partition}ORDER BY window_start"
    above, below = (
        (condition.beyond, -condition.beyond) if isinstance(condition, ZScore) else (condition.above, condition.below)
    )
    breaches = []
    clears = []
    bounds = []
    for bound, beyond, within, margin in ((above, ">", "<=", -condition.margin), (below, "<", ">=", condition.margin)):
        if bound is not None:
            breaches.append(f"rule__score {beyond} {float(bound)!r}::DOUBLE")
            clears.append(f"rule__score {within} {float(bound) + float(margin)!r}::DOUBLE")
            bounds.append(f"WHEN {breaches[-1]} THEN {float(bound)!r}::DOUBLE")

    def hold_for(rows: int, test: str) -> str:
        if rows == 1:
            return f"({test})"
        return f"count(*) FILTER ({test}) OVER ({in_order} ROWS BETWEEN {int(rows) - 1} PRECEDING AND CURRENT ROW) = {int(rows)}"

    score = _write_score(condition, f"{column}::DOUBLE", key, in_order)
    return {
        "scores": f"{select_with_key(key, 'window_start', column, f'{score} AS rule__score')}\n"
        f"FROM {quote(rule.pipeline)} WHERE {where}",
        "runs": f"SELECT *, CASE {' '.join(bounds)} END AS rule__bound,\n"
        f"    {hold_for(rule.raise_after, ' OR '.join(breaches))} AS rule__raises,\n"
        f"    {hold_for(rule.clear_after, ' AND '.join(clears))} AS rule__clears\nFROM scores WHERE rule__score IS NOT NULL",
        "changes": "FROM runs WHERE rule__raises OR rule__clears\n"
        f"QUALIFY rule__raises <> coalesce(lag(rule__raises) OVER ({in_order}), false)",
        "last_changes": f"FROM changes QUALIFY row_number() OVER ({in_order} DESC) = 1",
    }


def _write_score(condition: Threshold | RateOfChange | ZScore, value: str, key: tuple[str, ...], in_order: str) -> str:
    if isinstance(condition, RateOfChange):
        elapsed = f"(epoch_ms(window_start) - lag(epoch_ms(window_start)) OVER ({in_order}))"
        rate = f"({value} - lag({value}) OVER ({in_order})) / {elapsed} * {condition.per_ms}"
        return f"if({elapsed} <= {condition.within_ms}, {rate}, NULL)" if condition.within_ms else rate
    if isinstance(condition, ZScore):
        partition = ", ".join([*key, "hour(window_start)"])
        frame = f"RANGE BETWEEN INTERVAL {int(condition.days)} DAY PRECEDING AND INTERVAL 1 DAY PRECEDING"
        earlier = f"OVER (PARTITION BY {partition} ORDER BY date_trunc('day', window_start) {frame})"
        spread = f"greatest(stddev_pop({value}) {earlier}, {float(condition.min_stddev)!r}::DOUBLE)"
        return (
            f"if(count(*) {earlier} >= {int(condition.at_least)}, ({value} - avg({value}) {earlier}) / {spread}, NULL)"
        )
    return value
