"""Alerts converge to those of the corrected rows, whenever corrections, answers and restarts happen."""

import json
import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.durations import DAY_MS, HOUR_MS
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.operations.erase.topics import RecordMatcher, Subject, searched_topics
from fluvial.pipelines.declare.alert_rules import AlertRule, RateOfChange, Threshold, ZScore
from fluvial.pipelines.declare.pipelines import Pipeline
from fluvial.pipelines.operators.alerts.corrections import evaluation
from fluvial.pipelines.operators.alerts.corrections.evaluation import CorrectionJob, compute_answers
from fluvial.pipelines.operators.alerts.corrections.messages import message_record, request_records
from fluvial.pipelines.operators.alerts.corrections.service import alert_operators
from fluvial.pipelines.operators.windows import forgetting
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.oracle.alerts import AlertRow, changes_of_rows
from fluvial.pipelines.shipped import SENSOR_HOUR
from fluvial.pipelines.testing.alert_history import MemoryHistory
from fluvial.stream_apps.declare.alerts import CORRECTION_HEADER
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.testing.memory import ANY_TIME_MS
from support.alert_rules import bounded, z_scores
from support.engine import rows_of
from support.stages import Stages, fetch, tick

TOPIC = "iot.readings"
START = 20_000 * DAY_MS
HOT = AlertRule("hot", "sensor_hour", Threshold(above=30.0), "mean")
BY_PARTITION_TIME = replace(SENSOR_HOUR, time="partition")
COMPARED = ("window_end", "value", "score", "bound", "peak", "resolved_at", "resolved_value")


class Partition:
    """A worker of one partition, with its log and the tables."""

    def __init__(self, rule: AlertRule, pipeline: Pipeline = SENSOR_HOUR) -> None:
        self.rule = rule
        self.stages = Stages(Declaration((pipeline,), alerts=(rule,)))
        self.stage = self.stages.new(TOPIC)
        [self.pipeline] = self.stage.plan.pipelines
        self.log: list[PlainRecord] = []
        self.rows: dict[tuple[str, int], dict[str, Any]] = {}
        self.alerts: dict[tuple[str, int], dict[str, Any]] = {}
        self.published: list[dict[str, Any]] = []
        self.history = MemoryHistory(lambda name: (self.alerts if name == "alerts" else self.rows).values())

    def send(self, sensor: str, hour: int, value: float) -> None:
        """Append the only reading of an hour, and a tick that closes it."""
        time = START + hour * HOUR_MS
        event = {"sensor_id": sensor, "metric": "t", "site": "", "event_time": time, "value": value}
        self.log += [
            *self.stages.log_of(TOPIC, [event]),
            tick(time + HOUR_MS + SENSOR_HOUR.lateness_ms, sensor.encode() if self.pipeline.time == "key" else None),
        ]

    def process(self, count: int | None = None) -> None:
        first = self.stage.next_offset
        output = self.stage.process(fetch(self.stage, self.log, first, None if count is None else first + count))
        assert not output.dead
        for _, columns in output.rows:
            self.rows |= {(row["sensor_id"], row["window_start"]): row for row in rows_of(columns) if row["final"]}
        for alert in alerts_in(output):
            previous = self.alerts.get((alert["key"], alert["window_start"]))
            assert previous is None or previous["source_offset"] < alert["source_offset"]
            self.alerts[alert["key"], alert["window_start"]] = alert
            self.published.append(alert)

    def correct(self, sensor: str, hour: int, value: float | None, generation: int = 0) -> None:
        """Change, add or delete the row of a closed window, and request the correction of its alerts."""
        start = START + hour * HOUR_MS
        self.rows.pop((sensor, start), None)
        if value is not None:
            window = {"window_start": start, "window_end": start + HOUR_MS, "final": True}
            self.rows[sensor, start] = {"sensor_id": sensor, "metric": "t", "mean": value, **window}
        rows = {"sensor_id": spans_from_strings([sensor]), "metric": spans_from_strings(["t"])}
        rows["window_start"] = longs([start])
        self.append(request_records(self.stage.plan, self.pipeline, partition=0, generation=generation, rows=rows))

    def take_job(self) -> CorrectionJob:
        [(branch, operator)] = alert_operators(self.stage)
        return operator.correction_job(list(operator.pending_keys), branch.next_offset)

    def answer(self, job: CorrectionJob) -> list[ProducerRecord]:
        return [message_record(self.stage.plan, 0, answer) for answer in compute_answers(self.history, job)]

    def append(self, records: list[ProducerRecord]) -> None:
        self.log += [PlainRecord(0, ANY_TIME_MS, r.key, r.value, r.headers) for r in records]

    def settle(self) -> list[tuple[int, str]]:
        """Process and answer everything; return hour and state of the alerts that this publishes."""
        before = len(self.published)
        self.process()
        for _ in range(20):
            if self.stage.count_open_requests():
                self.append(self.answer(self.take_job()))
                self.process()
        assert not self.stage.count_open_requests()
        return [((a["window_start"] - START) // HOUR_MS, a["state"]) for a in self.published[before:]]

    def assert_alerts_follow_from_rows(self) -> None:
        rows = [AlertRow((s, "t"), t, t + HOUR_MS, t, row["mean"]) for (s, t), row in sorted(self.rows.items())]
        expected = {
            (",".join(c.key), c.start): (c.end, c.value, c.score, c.bound, c.peak, c.resolved_at, c.resolved_value)
            for c in changes_of_rows(self.rule, rows)
        }
        stored = {at: tuple(a[name] for name in COMPARED) for at, a in self.alerts.items() if a["state"] != "withdrawn"}
        assert stored == expected


def alerts_in(output: StageOutput) -> list[dict[str, Any]]:
    return [alert for columns in output.alerts for alert in rows_of({**columns, "final": columns["window_start"]})]


def partition_with(values: list[float], rule: AlertRule = HOT) -> Partition:
    partition = Partition(rule)
    for hour, value in enumerate(values):
        partition.send("a", hour, value)
    partition.settle()
    return partition


@pytest.mark.extended
@given(
    condition=st.one_of(bounded(Threshold), bounded(RateOfChange), z_scores()),
    pipeline=st.sampled_from([SENSOR_HOUR, BY_PARTITION_TIME]),
    raise_after=st.integers(1, 3),
    clear_after=st.integers(1, 3),
    seed=st.integers(0, 10**6),
)
def test_alerts_converge_for_any_order_of_rows_corrections_answers_and_restarts(
    condition: Any, pipeline: Pipeline, raise_after: int, clear_after: int, seed: int
) -> None:
    if isinstance(condition, RateOfChange):
        condition = replace(condition, per_ms=12 * HOUR_MS, within_ms=condition.within_ms * HOUR_MS)
    rng = random.Random(seed)
    rule = replace(HOT, condition=condition, raise_after=raise_after, clear_after=clear_after)
    partition = Partition(rule, pipeline)
    hours, values = {"a": 0, "b": 0}, (-2.0, 0.0, 0.05, 0.5, 1.0, 1.5, 2.5, 9.0)
    jobs: list[CorrectionJob] = []
    answers: list[list[ProducerRecord]] = []
    for _ in range(250):
        sensor, step = rng.choice("aab"), rng.random()
        closed = [(start - START) // HOUR_MS for name, start in partition.rows if name == sensor]
        if step < 0.4:
            previous = hours[sensor] if pipeline.time == "key" else max(hours.values())
            hours[sensor] = previous + rng.choice([12, 12, 12, 24])
            partition.send(sensor, hours[sensor], rng.choice(values))
        elif step < 0.65:
            partition.process(rng.randint(1, 12))
        elif step < 0.75 and closed:
            hour = max(closed) - 12 * rng.choice([0, 0, 1, 2, 5, 30])
            corrected = sensor if pipeline.time == "key" else rng.choice("abcd")
            partition.correct(corrected, hour, rng.choice([None, *values]))
        elif step < 0.82 and partition.stage.count_open_requests():
            jobs.append(partition.take_job())
        elif step < 0.89 and jobs:
            answers.append(partition.answer(rng.choice(jobs[-2:])))
        elif step < 0.96 and answers:  # also outdated and repeated ones, as from a zombie
            partition.append(rng.choice(answers[-3:]))
        else:
            partition.stage = partition.stages.restart(partition.stage)
    partition.settle()
    partition.assert_alerts_follow_from_rows()
    stage = partition.stages.new(TOPIC)
    assert alerts_in(stage.process(fetch(stage, partition.log))) == partition.published


@pytest.mark.parametrize("pipeline", [SENSOR_HOUR, BY_PARTITION_TIME], ids=["key time", "partition time"])
def test_alerts_of_a_forgotten_key_are_corrected_while_others_are_forgotten(pipeline, monkeypatch) -> None:
    monkeypatch.setattr(forgetting, "FORGET_EVERY_OFFSETS", 8)
    monkeypatch.setattr(forgetting, "TOLERATED_KEYS", 2)
    partition = Partition(HOT, pipeline)
    for day in range(20):
        partition.send(f"s{day}", 24 * day, 20.0)
    partition.process()
    partition.correct("s1", 24, 45.0)
    partition.process()
    answer = partition.answer(partition.take_job())
    partition.send("s1", 24 * 20, 20.0)
    for day in range(21, 40):
        partition.send(f"s{day}", 24 * day, 20.0)
    partition.append(answer)
    assert partition.settle() == [(24, "resolved")]
    partition.assert_alerts_follow_from_rows()
    assert aggregations_of(partition.stage)["sensor_hour"].key_count < 12


def test_withdrawn_alert_is_not_resolved_later() -> None:
    partition = partition_with([20, 40])
    partition.correct("a", 1, 25.0)
    assert partition.settle() == [(1, "withdrawn")]
    partition.send("a", 2, 20.0)
    assert partition.settle() == []


def test_alert_of_a_corrected_row_is_raised_once_and_resolved_by_a_live_row() -> None:
    partition = partition_with([20, 20])
    partition.correct("a", 1, 45.0)
    assert partition.settle() == [(1, "firing")]
    partition.send("a", 2, 41.0)
    partition.send("a", 3, 20.0)
    assert partition.settle() == [(1, "resolved")]
    assert partition.published[-1]["peak"] == 45.0


def test_key_that_only_corrections_have_brought_gets_its_alerts() -> None:
    partition = Partition(HOT, BY_PARTITION_TIME)
    partition.send("a", 5, 20.0)
    partition.correct("new", 1, 45.0)
    assert partition.settle() == [(1, "firing")]
    partition.stage = partition.stages.restart(partition.stage)
    partition.send("new", 6, 20.0)
    assert partition.settle() == [(1, "resolved")]


def test_requests_with_long_keys_fit_into_records() -> None:
    partition, names = Partition(HOT, BY_PARTITION_TIME), [f"{number:02000}" for number in range(1_000)]
    rows = {"sensor_id": spans_from_strings(names), "metric": spans_from_strings(["t"] * len(names))}
    rows["window_start"] = longs([START] * len(names))
    partition.append(request_records(partition.stage.plan, partition.pipeline, partition=0, generation=0, rows=rows))
    assert max(len(dict(record.headers)[CORRECTION_HEADER]) for record in partition.log) < 250_000
    partition.process()
    assert partition.stage.count_open_requests() == len(names)


@pytest.mark.parametrize("time", ["key", "partition"])
def test_erasure_finds_the_requests_that_have_an_id(time: str) -> None:
    partition = Partition(HOT) if time == "key" else Partition(HOT, BY_PARTITION_TIME)
    assert partition.pipeline.time == time
    for sensor in ("a", "b", "t"):
        partition.correct(sensor, 1, 45.0)
    catalog = partition.stages.deployment.catalog
    [topic] = [topic for topic in searched_topics(catalog, "sensor_id") if topic.name == TOPIC]
    matcher = RecordMatcher(topic, Subject("sensor_id", frozenset("t")), catalog.engine.pipelines, StaticSchemas({}))
    assert matcher.in_records(fetch(partition.stage, partition.log)).tolist() == [False, False, True]


def test_alert_that_began_earlier_replaces_the_open_one() -> None:
    partition = partition_with([20, 20, 40])
    partition.correct("a", 1, 35.0)
    assert partition.settle() == [(2, "withdrawn"), (1, "firing")]


def test_correction_without_an_effect_notifies_nobody() -> None:
    partition = partition_with([20, 40, 20, 20, 40])
    partition.correct("a", 0, 21.0)
    assert partition.settle() == []


def test_rows_that_close_while_an_answer_is_computed_need_no_second_answer() -> None:
    partition = partition_with([20, 20])
    partition.correct("a", 1, 45.0)
    partition.process()
    answer = partition.answer(partition.take_job())
    partition.send("a", 2, 41.0)
    partition.append(answer)
    partition.process()
    assert partition.stage.count_open_requests() == 0
    partition.assert_alerts_follow_from_rows()


def test_many_changes_are_spread_over_several_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "MAX_CHANGES", 3)
    partition = partition_with([20] * 20)
    for hour in range(1, 20, 2):
        partition.correct("a", hour, 40.0)
    assert len(partition.settle()) == 10
    partition.assert_alerts_follow_from_rows()


@pytest.mark.parametrize(("condition", "hours"), [(Threshold(above=30.0), 12), (ZScore(days=2, at_least=2), 96)])
def test_only_rows_shortly_before_a_correction_are_read(
    monkeypatch: pytest.MonkeyPatch, condition: Any, hours: int
) -> None:
    partition = partition_with([20] * 500, replace(HOT, condition=condition))
    read, counts = partition.history.final_rows, []

    def counting_read(*arguments: Any) -> Any:
        rows = read(*arguments)
        counts.append(len(rows.start))
        return rows

    monkeypatch.setattr(partition.history, "final_rows", counting_read)
    partition.correct("a", 497, 40.0)
    assert partition.settle() == [(497, "resolved")]
    assert sum(counts) <= hours


def test_messages_of_other_generations_and_invalid_ones_are_ignored(caplog: pytest.LogCaptureFixture) -> None:
    partition = partition_with([20, 20])
    partition.correct("a", 1, 45.0, generation=1)
    for content in (b"", b"[]", b"\xff", json.dumps({"version": 1, "generation": 0, "rule": "hot"}).encode()):
        partition.log.append(tick(0)._replace(headers=(*tick(0).headers, (CORRECTION_HEADER, content))))
    assert partition.settle() == []
    assert caplog.text.count("ignoring the invalid header") == 4
