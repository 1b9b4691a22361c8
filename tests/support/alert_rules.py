"""Hypothesis strategies for alert rules, and functions to compare the product's alerts with the oracle's."""

from collections.abc import Sequence
from typing import Any

from hypothesis import strategies as st

from fluvial.base.transport.messages import columns_of
from fluvial.pipelines.declare.alert_rules import AlertRule, Condition, RateOfChange, Threshold, ZScore
from fluvial.pipelines.engine.windows import Aggregation
from fluvial.pipelines.operators.alerts.operator import AlertOperator
from fluvial.pipelines.operators.gate import OutputGate
from fluvial.pipelines.oracle.alerts import AlertChange
from fluvial.pipelines.oracle.oracle import Record
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of
from fluvial.stream_apps.worker.operators.protocol import Flow, StageOutput
from support.engine import batch_of, rows_of
from support.silence_oracle import SilenceRecord

NO_RECORDS = columns_of("events", 0, [], 0)
BOUNDS = (-1.0, 0.0, 0.1, 1.0, 2.0, 3.0)


@st.composite
def bounded(draw: st.DrawFn, kind: type[Threshold] | type[RateOfChange]) -> Condition:
    """Draw a threshold or rate-of-change condition, with or without a margin."""
    low, high = sorted([draw(st.sampled_from(BOUNDS)), draw(st.sampled_from(BOUNDS))])
    above, below = draw(st.sampled_from([(high, None), (None, low), (high, low)]))
    margin = draw(st.sampled_from([0.0, 0.0, 0.5])) if above is None or below is None or high - low >= 1 else 0.0
    if kind is Threshold:
        return Threshold(above, below, margin)
    return RateOfChange(
        above, below, per_ms=draw(st.sampled_from([1, 10])), within_ms=draw(st.sampled_from([0, 12])), margin=margin
    )


def z_scores() -> st.SearchStrategy[ZScore]:
    """Draw z-score conditions that need little history."""
    return st.builds(
        ZScore,
        beyond=st.sampled_from([0.5, 1.0, 2.0]),
        days=st.integers(1, 3),
        at_least=st.integers(2, 3),
        min_stddev=st.sampled_from([1e-9, 0.5]),
        margin=st.sampled_from([0.0, 0.4]),
        learns=st.sampled_from(["all", "calm"]),
    )


@st.composite
def row_rules(
    draw: st.DrawFn, condition: st.SearchStrategy[Condition], pipeline: PlannedPipeline, columns: Sequence[str]
) -> AlertRule:
    """Draw a rule on one of the columns of a pipeline, with any hysteresis."""
    return AlertRule(
        "rule",
        pipeline.name,
        draw(condition),
        column=draw(st.sampled_from(columns)),
        where=draw(st.sampled_from([(), (("device", "a"),), (("device", "[!b]*"),)])),
        raise_after=draw(st.integers(1, 3)),
        clear_after=draw(st.integers(1, 3)),
    )


def evaluate(
    rule: AlertRule,
    pipeline: PlannedPipeline,
    batches: Sequence[Sequence[Record]],
    fields: dict[str, type],
    *,
    upstream_partitions: int,
    restart: bool,
) -> list[AlertChange]:
    """Return the product's alert changes for a log. ``restart`` restores from a checkpoint after every batch."""

    def create() -> tuple[Aggregation, AlertOperator]:
        aggregation = Aggregation(pipeline, partition=0, upstream_partitions=upstream_partitions)
        return aggregation, AlertOperator(rule, aggregation, OutputGate(pipeline.key), upstream_partitions)

    aggregation, evaluation = create()
    changes: list[AlertChange] = []
    for records in batches:
        batch = batch_of(records, fields)
        flow = Flow(NO_RECORDS, batch, 0, StageOutput(), aggregation.process(batch))
        evaluation.process(flow)
        for alerts in flow.output.alerts:
            changes += changes_of(alerts)
        if restart:
            aggregation_state, evaluation_state = aggregation.state(), evaluation.state(SnapshotBuffer(0))
            aggregation, evaluation = create()
            aggregation.restore(arrays_of(aggregation_state))
            evaluation.restore(arrays_of(evaluation_state))
    return changes


def changes_of(alerts: Any) -> list[AlertChange]:
    """Convert the product's alert rows to the oracle's type."""
    return [
        AlertChange(
            tuple(p.replace("%2C", ",").replace("%25", "%") for p in r["key"].split(",")), r["window_start"],
            r["window_end"], r["source_offset"], r["value"], r["score"], r["bound"], r["peak"], r["resolved_at"],
            r["resolved_value"],
        )
        for r in rows_of({**alerts, "final": alerts["window_start"]})
    ]  # fmt: skip


def silence_records(
    pipeline: PlannedPipeline, records: Sequence[Record], upstream_partitions: int
) -> list[SilenceRecord]:
    """Convert a log to the input of the oracle's silence rules."""
    upstream_times: list[int | None] = [None] * upstream_partitions
    partition_time: int | None = None
    out = []
    for r in records:
        time: int | None = None
        if upstream_partitions:
            if r.kind == "tick" and r.upstream is not None and r.time is not None:
                previous = upstream_times[r.upstream]
                upstream_times[r.upstream] = r.time if previous is None else max(r.time, previous)
            known = [t for t in upstream_times if t is not None]
            time = min(known) if len(known) == upstream_partitions else None
        elif r.kind == "event":
            time = r.event[pipeline.event_time]  # type: ignore[index]
        elif r.kind == "tick":
            time = r.time
        if time is not None and (partition_time is None or time > partition_time):
            partition_time = time
        key = None if r.event is None else tuple(r.event[f] for f in pipeline.key)
        out.append(SilenceRecord(r.offset, partition_time, key))
    return out
