"""Alert rules on a real series with known faults (tests/data/README.md): how many are found, and how many alerts are false."""

import csv
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

from fluvial.pipelines.declare.alert_rules import (
    AlertRule,
    Condition,
    RateOfChange,
    Silence,
    Threshold,
    ZScore,
)
from fluvial.pipelines.oracle.alerts import AlertChange
from fluvial.pipelines.oracle.oracle import Record
from support.alert_rules import evaluate
from support.shipped import SENSOR_HOUR

DATA = Path(__file__).parents[3] / "data"
FIELDS: dict[str, type] = {"sensor_id": str, "metric": str, "event_time": int, "value": float, "sequence": int}
HOUR = 3_600_000


@dataclass(frozen=True)
class Span:
    """Half-open, epoch ms."""

    begin: int
    end: int

    def overlaps(self, other: "Span") -> bool:
        return self.begin < other.end and other.begin < self.end


def ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def flows() -> dict[int, float]:
    with (DATA / "water-flow.csv").open() as f:
        return {ms(r["Time"]): float(r["Water flow [l/s]"]) for r in csv.DictReader(f)}


def labels() -> list[Span]:
    with (DATA / "water-flow-labels.csv").open() as f:
        return [Span(ms(r["begin"]), ms(r["end"])) for r in csv.DictReader(f)]


def log() -> list[Record]:
    """Return the series as a partition's log: a tick each hour, and an event where there is one."""
    of, records = flows(), list[Record]()
    for t in range(min(of), max(of) + 5 * HOUR, HOUR):
        records.append(Record(len(records), t, "tick", None, None, t))
        if t in of:
            event = {"sensor_id": "branch", "metric": "flow", "event_time": t, "value": of[t], "sequence": None}
            records.append(Record(len(records), t, "event", b"branch", event))
    return records


def raised(condition: Condition) -> list[AlertChange]:
    """Return the alerts that have ended when the series ends (only the final silence has not)."""
    silence = isinstance(condition, Silence)
    rule = AlertRule("rule", "sensor_hour", condition, "" if silence else "mean", clear_after=1 if silence else 3)
    records = log()
    batches = [records[i : i + 500] for i in range(0, len(records), 500)]
    made = evaluate(rule, SENSOR_HOUR, batches, FIELDS, upstream_partitions=0, restart=False)
    return [c for c in made if c.resolved_at is not None]


def scored(alerts: list[AlertChange], faults: list[Span]) -> tuple[float, float, float]:
    """Return precision, recall (an alert matches the faults that it overlaps), and the share of alerts raised within a fault."""
    spans = [Span(a.start, a.resolved_at or a.start) for a in alerts]
    met = sum(any(s.overlaps(f) for f in faults) for s in spans)
    found = sum(any(s.overlaps(f) for s in spans) for f in faults)
    within = sum(any(f.begin <= a.start < f.end for f in faults) for a in alerts)
    return met / len(alerts), found / len(faults), within / len(alerts)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        # The small peak is within what a bound must allow, or is a jump of less than a tenth of the flow.
        (Threshold(below=90.0, margin=5.0), (1.0, 0.75, 1.0)),
        (RateOfChange(below=-10.0, within_ms=HOUR), (1.0, 0.75, 1.0)),
        # The same hour of a week: all four. The second is raised seven hours early, when the flow began to drift.
        (ZScore(beyond=4.0, days=7, at_least=4, min_stddev=1.0, learns="calm"), (1.0, 1.0, 0.75)),
        # Without a minimum deviation, noise raises alerts in a calm week.
        (ZScore(beyond=4.0, days=7, at_least=4, learns="calm"), None),
    ],
    ids=["threshold", "rate of change", "z-score", "z-score without a floor"],
)
def test_rules_find_the_known_faults_of_a_water_main(
    condition: Condition, expected: tuple[float, float, float] | None
) -> None:
    precision, recall, within = scored(raised(condition), labels())
    print(f"{condition}: precision {precision:.2f}, recall {recall:.2f}, raised within {within:.2f}")
    if expected is None:
        assert precision < 0.5
        assert recall == 1.0
    else:
        assert (precision, recall, within) == expected


def test_silence_rule_finds_exactly_the_gaps_of_the_series() -> None:
    times = sorted(flows())
    gaps = [(a, b) for a, b in pairwise(times) if b - a > 3 * HOUR]
    found = [(c.start, c.resolved_at) for c in raised(Silence(3 * HOUR))]
    assert len(gaps) == 7
    assert found == gaps
