"""Aggregates with more events, texts and windows than the first arrays hold; and checkpoints with other fields."""

import random
from typing import Any

import numpy as np
import pytest

from fluvial import Count, Distinct, First, Last, Max, Mean, Quantile, Session, StdDev, Table, Top, Tumbling
from fluvial.errors import CheckpointError
from fluvial.pipelines.engine.accumulators import UNUSED_TEXTS
from fluvial.pipelines.engine.layout import fields
from fluvial.pipelines.engine.open_windows import OUT_ROWS
from fluvial.pipelines.engine.session_windows import FEWEST_STEPS
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, load_table, store_table
from support.engine import batch_of, run_batches

TABLE = Table("tested", ("key",))
FIELDS = {"key": str, "at": int, "value": float, "text": str}


def pipeline_of(aggregates: dict[str, Any], window: Any, **more: Any) -> PlannedPipeline:
    return PlannedPipeline(
        "events", "test.Event", "key", window, aggregates, TABLE, event_time="at", lateness_ms=0, **more
    )


def records_of(events: Any) -> list[Record]:
    return [Record(i, 1 << 60, "event", e[0].encode(), dict(zip(FIELDS, e, strict=True))) for i, e in enumerate(events)]


def assert_equals_oracle(pipeline: PlannedPipeline, log: list[Record], batch: int) -> None:
    batches = [log[first : first + batch] for first in range(0, len(log), batch)]
    rows, _, _ = run_batches(pipeline, batches, FIELDS, exhausted=True)
    assert sorted(map(repr, rows)) == sorted(map(repr, run(pipeline, log, exhausted=True).rows))


@pytest.mark.extended
@pytest.mark.parametrize("window", [Tumbling(1_500), Session(12)], ids=["tumbling", "session"])
def test_texts_of_open_windows_survive_when_others_are_forgotten(window: Any) -> None:
    aggregates = {"first": First("text"), "last": Last("text"), "top": Top("text", 3, by=Max("value"))}
    rng = random.Random(1)
    log = records_of((rng.choice("abc"), at, rng.random(), f"text {at}") for at in range(4 * UNUSED_TEXTS))
    assert_equals_oracle(pipeline_of(aggregates, window), log, batch=700)


def test_state_does_not_grow_with_the_events_of_a_window() -> None:
    aggregates = {
        "n": Count(),
        "sd": StdDev("value"),
        "q": Quantile("value", 0.5),
        "d": Distinct("text"),
        "t": Last("text"),
    }
    aggregation, sizes = Aggregation(pipeline_of(aggregates, Tumbling(10**9), idle_timeout_ms=10**10), partition=0), []
    for first in range(0, 40_000, 5_000):
        events = [("a", at, float(at % 100), f"text {at:09d}") for at in range(first, first + 5_000)]
        aggregation.fold(batch_of(records_of(events), FIELDS))
        sizes.append(sum(getattr(part, "array", part).nbytes for part in aggregation.state().values()))
    assert max(sizes) < 30_000  # the texts alone have 560,000 bytes


def test_session_may_be_longer_than_the_tape() -> None:
    events = [("a", at // 10, float(at), None) for at in range(FEWEST_STEPS + 10)] + [("a", 10**6, 0.0, None)]
    [row], _, _ = run_batches(pipeline_of({"mean": Mean("value")}, Session(5)), [records_of(events)], FIELDS)
    assert row["mean"] == (FEWEST_STEPS + 9) / 2


def test_one_record_closes_more_windows_of_a_key_than_the_output_holds() -> None:
    count = OUT_ROWS + 100
    pipeline = PlannedPipeline(
        "events", "test.Event", "key", Tumbling(1), {"max": Max("value")}, TABLE, event_time="at"
    )
    events = [("a", at, float(at), None) for at in range(count)] + [("a", 10**6, 0.0, None)]

    rows, _, _ = run_batches(pipeline, [records_of(events)], FIELDS)

    assert [(row["window_start"], row["max"]) for row in rows] == [(at, at) for at in range(count)]


def test_stored_table_is_read_by_the_names_of_its_fields() -> None:
    stored = store_table("table", np.array([(1, 2), (3, 4)], fields("a b")), SnapshotBuffer(0))

    table = load_table(stored, "table", lambda n: np.full(n, -1, fields("b added a")))

    assert table.tolist() == [(2, -1, 1), (4, -1, 3)]
    with pytest.raises(CheckpointError, match="unknown fields: b"):
        load_table(stored, "table", lambda n: np.zeros(n, fields("a")))
