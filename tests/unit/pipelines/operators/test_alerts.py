"""Alert rules give the same bits as the oracle, for any rows, batches and restarts."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import astuple, replace
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.columns import doubles, longs, spans_from_strings
from fluvial.base.formats.columnar.records import EventColumns, Spans
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.errors import CheckpointError, PipelineError
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Silence, Threshold, ZScore
from fluvial.pipelines.operators.alerts.operator import Columns, Origin, RowRule
from fluvial.pipelines.operators.alerts.state import series_key
from fluvial.pipelines.oracle.alerts import AlertChange, AlertRow, changes_of_rows
from fluvial.pipelines.oracle.oracle import run
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.shipped import DECLARATION
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, arrays_of
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.stage import PartitionStage
from support import large_stages
from support.alert_rules import bounded, changes_of, evaluate, row_rules, silence_records, z_scores
from support.logs import FIELDS, batchings, cut, logs, pipelines
from support.shipped import SENSOR_MINUTE
from support.silence_oracle import changes_of_silence

HOUR, DAY = 3_600_000, 86_400_000


def bits(changes: Iterable[AlertChange]) -> list[Any]:
    """Return what a table stores: the last state of every alert and offset, in sorted order."""
    return sorted(
        tuple(struct.pack(">d", v) if isinstance(v, float) else (v is None, v) for v in _flat(c)) for c in changes
    )


def _flat(c: AlertChange) -> list[Any]:
    key, *rest = astuple(c)
    return [series_key(list(key)), *rest]


# Rows of some keys, days and hours apart, without an engine.

ROWS = st.lists(
    st.tuples(
        st.integers(0, 2),
        st.sampled_from([HOUR // 2, HOUR // 2, HOUR, DAY, DAY, DAY + HOUR // 2, 3 * DAY]),
        st.sampled_from([0.0, 1.0, 1.0, 2.0, 2.5, 40.0, -1.0, 0.1]),
        st.integers(0, 1),
    ),
    max_size=50,
)
THREE = ("a", "b,c", "b%")


class ThreeKeys:
    key_count = 3

    def key_columns(self, ids: np.ndarray[Any, Any]) -> list[Spans]:
        return [spans_from_strings([THREE[i] for i in ids.tolist()])]

    def closed_for(self, ids: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        return np.full(len(ids), 7 * HOUR)


def numbered(steps: Sequence[tuple[int, int, float, int]]) -> list[AlertRow]:
    """Return rows like those of an engine: offsets ascend, and one record can close several windows of a key."""
    at, offset, rows = dict.fromkeys(range(3), 5 * HOUR), 0, []
    for key, apart, value, on in steps:
        at[key] += apart
        offset += on
        rows.append(AlertRow((THREE[key],), at[key], at[key] + HOUR // 2, offset, value))
    return rows


def columns(rows: Sequence[AlertRow]) -> tuple[Columns, Any]:
    held = {
        "final": longs([1] * len(rows)), "window_start": longs([r.start for r in rows]),
        "window_end": longs([r.end for r in rows]), "source_offset": longs([r.offset for r in rows]),
        "mean": doubles([r.value for r in rows]),
    }  # fmt: skip
    return held, np.array([THREE.index(r.key[0]) for r in rows], np.int64)


ONE_KEY = replace(SENSOR_MINUTE, key=("device",))


@pytest.mark.parametrize("kind", ["threshold", "rate", "z-score"])
def test_alerts_do_not_depend_on_batches_or_restarts(kind: str) -> None:
    condition = {"threshold": bounded(Threshold), "rate": bounded(RateOfChange), "z-score": z_scores()}[kind]

    @given(st.data(), ROWS)
    def holds(data: st.DataObject, steps: list[tuple[int, int, float, int]]) -> None:
        rule = data.draw(row_rules(condition, ONE_KEY, ["mean"]))
        rows = numbered(steps)
        # All windows that one record closes arrive together, in any order.
        same = [i for i in range(1, len(rows)) if rows[i].offset == rows[i - 1].offset]
        cuts = sorted(set(data.draw(st.lists(st.integers(0, len(rows)), max_size=8))) - set(same))
        restart = data.draw(st.booleans())
        fold, made = RowRule(rule, ONE_KEY, Origin(0, 0)), list[AlertChange]()
        for part in cut(rows, list(zip([0, *cuts], [*cuts, len(rows)], strict=True))):
            held, keys = columns(data.draw(st.permutations(part)))
            alerts = fold.process(held, keys, ThreeKeys())
            made += changes_of(alerts) if alerts is not None else []
            if restart:
                state = arrays_of(fold.state(SnapshotBuffer(0)))
                fold = RowRule(rule, ONE_KEY, Origin(0, 0))
                fold.restore(state)
        expected = changes_of_rows(rule, [r for r in rows if chosen(rule, ONE_KEY, r.key)])
        assert bits(made) == bits(expected)

    holds()


def alerts_of(condition: Any, steps: list[tuple[int, float]], **hysteresis: int) -> list[tuple[int, int | None]]:
    """Return (hour raised, hour resolved) for a key's rows, given as (hours since the previous row, value)."""
    rows, at = list[AlertRow](), 0
    for offset, (apart, value) in enumerate(steps):
        at += apart * HOUR
        rows.append(AlertRow(("a",), at, at + HOUR, offset, value))
    rule = AlertRule("rule", ONE_KEY.name, condition, "mean", **hysteresis)
    alerts = RowRule(rule, ONE_KEY, Origin(0, 0)).process(*columns(rows), ThreeKeys())
    made = changes_of(alerts) if alerts is not None else []
    assert bits(made) == bits(changes_of_rows(rule, rows))
    last = {c.start: c.resolved_at for c in made}
    return [(start // HOUR, None if end is None else end // HOUR - 1) for start, end in last.items()]


def test_alert_is_resolved_only_with_a_margin() -> None:
    steps = [(1, 5.0), (1, 11.0), (1, 10.0), (1, 9.5), (1, 9.0), (1, 10.5)]
    assert alerts_of(Threshold(above=10.0, margin=1.0), steps) == [(2, 5), (6, None)]
    assert alerts_of(Threshold(above=10.0), steps) == [(2, 3), (6, None)]
    below = [(apart, -value) for apart, value in steps]
    assert alerts_of(Threshold(below=-10.0, margin=1.0), below) == [(2, 5), (6, None)]


def test_alert_is_raised_and_resolved_after_the_required_number_of_rows() -> None:
    steps = [(1, 2.0), (1, 0.0), (1, 2.0), (1, 2.0), (1, 0.0), (1, 2.0), (1, 0.0), (1, 0.0)]
    assert alerts_of(Threshold(above=1.0), steps, raise_after=2, clear_after=2) == [(4, 8)]


def test_distant_rows_are_not_compared() -> None:
    steps = [(1, 0.0), (1, 5.0), (3, 50.0), (1, 51.0)]
    assert alerts_of(RateOfChange(above=4.0, within_ms=HOUR), steps) == [(2, 6)]
    assert alerts_of(RateOfChange(above=4.0), steps) == [(2, 6)]
    assert alerts_of(RateOfChange(above=4.0, per_ms=60_000), steps) == []


def test_history_is_the_same_hour_of_the_previous_days() -> None:
    z = ZScore(beyond=3.0, days=1, at_least=2, min_stddev=1.0)
    # Hourly steps give one row per hour: so there are two on the day before in its hour, half an hour apart.
    rows = [AlertRow(("a",), t, t + 1, i, v) for i, (t, v) in enumerate([(0, 1.0), (HOUR // 2, 1.0), (DAY, 9.0)])]
    assert [c.start for c in changes_of_rows(AlertRule("r", "p", z, "mean"), rows)] == [DAY]
    for later in (2 * DAY, 3 * DAY, DAY + HOUR):
        rule = AlertRule("rule", ONE_KEY.name, z, "mean")
        moved = [*rows[:2], AlertRow(("a",), later, later + 1, 2, 9.0)]
        assert RowRule(rule, ONE_KEY, Origin(0, 0)).process(*columns(moved), ThreeKeys()) is None


def test_lasting_change_becomes_normal() -> None:
    steps = [(24, 1.0 + day % 2 * 0.1) for day in range(6)] + [(24, 9.0) for _ in range(12)]
    every = ZScore(beyond=3.0, days=5, at_least=3, min_stddev=0.5)
    ((raised, soon),) = alerts_of(every, steps)
    ((also, later),) = alerts_of(replace(every, learns="calm"), steps)
    assert raised == also == 7 * 24
    assert soon is not None
    # Five days after the last calm ones, and three more to have something to compare with.
    assert later == 13 * 24
    assert soon < later


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: AlertRule("Hot!", "p", Threshold(above=1.0), "mean"), "a name has up to 64"),
        (lambda: AlertRule("r", "p", Threshold(), "mean"), "give a finite bound"),
        (lambda: AlertRule("r", "p", Threshold(above=float("nan")), "mean"), "give a finite bound"),
        (lambda: AlertRule("r", "p", Threshold(above=1.0, below=0.0, margin=1.0), "mean"), "no value is clear of both"),
        (lambda: AlertRule("r", "p", Threshold(above=1.0)), "no column"),
        (lambda: AlertRule("r", "p", Silence(0)), "after_ms must be positive"),
        (lambda: AlertRule("r", "p", Silence(1), "mean"), "a silence rule has no column"),
        (lambda: AlertRule("r", "p", ZScore(days=0), "mean"), "days must be 1"),
        (lambda: AlertRule("r", "p", Threshold(above=1.0), "mean", since=datetime(2026, 3, 1)), "needs a time zone"),
    ],
)
def test_contradictory_rule_is_rejected(make: Any, says: str) -> None:
    with pytest.raises(PipelineError, match=says):
        make()


@pytest.mark.parametrize(
    ("rules", "says"),
    [
        ([AlertRule("r", "sensor_second", Threshold(above=1.0), "mean")], "unknown pipeline 'sensor_second'"),
        ([AlertRule("r", "sensor_minute", Threshold(above=1.0), "average")], "has no numeric column 'average'"),
        ([AlertRule("r", "sensor_minute", Threshold(above=1.0), "metric")], "has no numeric column 'metric'"),
        (
            [AlertRule("r", "sensor_minute", Threshold(above=1.0), "mean", (("site", "x"),))],
            "'site' is not a key field",
        ),
        ([AlertRule("r", "sensor_minute", Silence(1)), AlertRule("r", "sensor_hour", Silence(1))], "two alert rules"),
    ],
)
def test_rule_that_matches_no_pipeline_is_rejected(rules: list[AlertRule], says: str) -> None:
    with pytest.raises(PipelineError, match=says):
        Catalog([DECLARATION, Declaration(alerts=tuple(rules))])


def chosen(rule: AlertRule, pipeline: PlannedPipeline, key: tuple[str, ...]) -> bool:
    return all(fnmatchcase(key[pipeline.key.index(f)], pattern) for f, pattern in rule.where)


# Whole logs, through the engine.


def test_alerts_of_whole_logs_match_the_oracle() -> None:
    conditions = st.one_of(bounded(Threshold), bounded(RateOfChange))

    @given(st.data())
    def holds(data: st.DataObject) -> None:
        log = data.draw(logs(pipelines()))
        p = log.pipeline
        numbers = [c for c in ("count", "last", "mean", "duplicates") if c in (*p.aggregates, "duplicates")]
        rule = data.draw(row_rules(conditions, p, numbers))
        wanted = run(p, log.records, upstream_partitions=log.upstream_partitions, exhausted=False)
        dead = {d.offset for d in wanted.dead}
        good = [r for r in log.records if r.offset not in dead]
        rows = [
            AlertRow(
                tuple(r[f] for f in p.key),
                r["window_start"],
                r["window_end"],
                r["source_offset"],
                float(r[rule.column]),
            )
            for r in sorted(wanted.rows, key=lambda r: (r["source_offset"], r["window_start"]))
            if r["final"]
        ]
        assume(all(abs(r.value) < 1e300 for r in rows))
        expected = changes_of_rows(rule, [r for r in rows if chosen(rule, p, r.key)])
        made = evaluate(
            rule, p, cut(good, data.draw(batchings(len(good)))), FIELDS,
            upstream_partitions=log.upstream_partitions, restart=data.draw(st.booleans()),
        )  # fmt: skip
        assert bits(made) == bits(expected)

    holds()


@pytest.mark.extended
def test_silence_alerts_do_not_depend_on_batches_or_restarts() -> None:
    @given(st.data())
    def holds(data: st.DataObject) -> None:
        log = data.draw(logs(pipelines()))
        p = log.pipeline
        rule = AlertRule("rule", p.name, Silence(data.draw(st.sampled_from([1, 5, 20]))))
        wanted = run(p, log.records, upstream_partitions=log.upstream_partitions, exhausted=False)
        dead = {d.offset for d in wanted.dead}
        good = [r for r in log.records if r.offset not in dead]
        expected = changes_of_silence(rule, silence_records(p, good, log.upstream_partitions))
        made = evaluate(
            rule, p, cut(good, data.draw(batchings(len(good)))), FIELDS,
            upstream_partitions=log.upstream_partitions, restart=data.draw(st.booleans()),
        )  # fmt: skip
        assert bits(made) == bits(expected)

    holds()


# Rules that are added or changed while a stage has a checkpoint.


def stage_with(*rules: AlertRule) -> PartitionStage:
    plan = plan_topics([SENSOR_MINUTE], rules)[SENSOR_MINUTE.source]
    return PartitionStage(plan, 0, Unread(), limit=DeadLetterLimit(ratio=0.5, run=10), max_ahead_ms=0)


class Unread:
    def decode(self, records: object) -> EventColumns:
        raise NotImplementedError


def checkpointed(s: PartitionStage) -> Any:
    """Process a thousand readings of some minutes, and return a snapshot like that of a recovery."""
    large_stages.fold(s, large_stages.readings(0, range(1000), per_second=4))
    snapshot = s.state()
    for kept in snapshot["components"].values():
        kept["arrays"] = arrays_of(kept["arrays"])
    return snapshot


HOT = AlertRule("hot", "sensor_minute", Threshold(above=30.0), "mean")
LOST = AlertRule("lost", "sensor_minute", Silence(60_000))
AHEAD = datetime.fromtimestamp(large_stages.BEGIN_MS / 1000 + 3600, UTC)


def test_stage_restores_its_rules_and_accepts_new_ones_with_a_future_start() -> None:
    later = [replace(r, name=f"{r.name}-2", since=AHEAD) for r in (HOT, LOST)]
    snapshot = checkpointed(stage_with(HOT, LOST))
    assert {"alert:hot", "alert:lost"} < snapshot["components"].keys()
    for rules in ([HOT, LOST], [], [HOT, LOST, *later]):
        assert stage_with(*rules).restore(snapshot) == []


@pytest.mark.parametrize(
    ("rules", "says"),
    [
        ([replace(HOT, condition=Threshold(above=31.0))], "'hot' has changed"),
        ([HOT, replace(HOT, name="hot-2")], "'hot-2' is new, and partition 0 of iot.readings has already reached"),
        ([replace(LOST, name="lost-2", since=datetime(2020, 1, 1, tzinfo=UTC))], "'lost-2' is new"),
    ],
)
def test_changed_or_late_rule_is_rejected(rules: list[AlertRule], says: str) -> None:
    with pytest.raises(CheckpointError, match=says):
        stage_with(*rules).restore(checkpointed(stage_with(HOT, LOST)))
