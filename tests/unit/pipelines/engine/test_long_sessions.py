"""A long session drops its old events, and no row shows it (R122)."""

import random
from typing import Any

import pytest

from fluvial import (
    Count,
    Declaration,
    Distinct,
    First,
    Increase,
    Pipeline,
    Quantile,
    Session,
    StdDev,
    Sum,
    TimeWeightedMean,
    Top,
)
from fluvial.pipelines.engine import session_windows
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.oracle import Oracle, Record
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.declare.topics import READINGS
from fluvial.stream_apps.plan.graph import Catalog
from support.engine import batch_of, rows_of

FIELDS = {"sensor_id": str, "metric": str, "site": str, "event_time": int, "value": float, "sequence": int}
GAP_MS = 10
AGGREGATES = {
    "n": Count(),
    "total": Sum("value"),
    "spread": StdDev("value"),
    "first_site": First("site"),
    "median": Quantile("value", 0.5),
    "sites": Distinct("site"),
    "busiest": Top("site", 2, by=Sum("value")),
    "used": Increase("value"),
    "level": TimeWeightedMean("value"),
}


@pytest.fixture(autouse=True)
def settle_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_windows, "FEWEST_EVENTS", 16)
    monkeypatch.setattr(session_windows, "TOLERATED_EVENTS", 16)
    monkeypatch.setattr(session_windows, "TOLERATED_EVENTS_PER_SESSION", 2)
    monkeypatch.setattr(session_windows, "OUT_ROWS", 1)


def plan(**options: Any) -> PlannedPipeline:
    pipeline = Pipeline(
        READINGS,
        key=("sensor_id", "metric"),
        window=Session(GAP_MS),
        lateness_ms=25,
        aggregates=AGGREGATES,
        table=Table("visits", ("sensor_id", "metric")),
        **options,
    )
    return Catalog([Declaration((pipeline,))]).engine.pipelines[0]


def reading(sensor: str, time_ms: int, value: float) -> dict[str, Any]:
    return {
        "sensor_id": sensor,
        "metric": "m",
        "site": f"{value:.0f}",
        "event_time": time_ms,
        "value": value,
        "sequence": None,
    }


def records_of(events: list[dict[str, Any]]) -> list[Record]:
    return [Record(offset, 10**9, "event", event["sensor_id"].encode(), event) for offset, event in enumerate(events)]


def disordered_events(rng: random.Random) -> list[dict[str, Any]]:
    """Return readings with repetitions and rare pauses. Those ahead of the others begin sessions that are merged later."""
    events: list[dict[str, Any]] = []
    now_ms = 1_000
    for _ in range(700):
        now_ms += 20 if rng.random() < 0.005 else rng.randrange(3)
        shift_ms = rng.randint(-40, 24) if rng.random() < 0.2 else 0
        events.append(reading(rng.choice("aab"), now_ms + shift_ms, rng.uniform(0, 9)))
        if rng.random() < 0.2:
            events.append(rng.choice(events[-50:]))
    return events


@pytest.mark.trial
@pytest.mark.parametrize(
    "options",
    [{"time": "key"}, {"time": "partition"}, {"identity": ()}],
    ids=["key time", "partition time", "no identity"],
)
@pytest.mark.parametrize("seed", range(12))
def test_early_and_final_rows_have_the_bits_of_the_oracle(options, seed):
    rng = random.Random(seed)
    pipeline = plan(**options)
    records = records_of(disordered_events(rng))
    oracle = Oracle(pipeline, 0, 0, 0, 0)
    aggregation = Aggregation(pipeline, partition=0)
    rows = []
    most_settled = 0
    while batch := records[aggregation.last_offset + 1 :][: rng.randint(1, 120)]:
        rows += rows_of(aggregation.process(batch_of(batch, FIELDS)).columns)
        most_settled = max(most_settled, aggregation.windows.arrays.windows["settled"].max())
        for record in batch:
            oracle.handle(record)
        if rng.random() < 0.5:
            rows += rows_of(aggregation.open_rows(aggregation.last_offset))
            oracle.exhaust()
        if rng.random() < 0.3:
            state = arrays_of(aggregation.state())
            aggregation = Aggregation(pipeline, partition=0)
            aggregation.restore(state)
    assert sorted(rows, key=str) == sorted(oracle.result.rows, key=str)
    assert most_settled


def test_an_identity_without_time_is_recognised_at_any_distance():
    aggregation = Aggregation(plan(identity=("value",), identity_has_time=False), partition=0)
    aggregation.process(batch_of(records_of([reading("a", 5 * n, float(n % 100)) for n in range(101)]), FIELDS))
    assert aggregation.windows.counts["duplicates"] == 1
