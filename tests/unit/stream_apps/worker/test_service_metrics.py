"""Metrics of workers and sinks, and the reasons why a group member is not ready."""

import asyncio
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from faust.exceptions import ConsumerNotStarted
from faust.types import TP

from fluvial import Declaration
from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ServiceCollector
from fluvial.base.transport.lag import GroupMetrics
from fluvial.base.transport.lag import PartitionStatus as Position
from fluvial.settings import KafkaSettings
from fluvial.sinks.sink_metrics import SinkMetrics
from fluvial.sinks.writer import WriterCounts
from fluvial.stream_apps.worker.metrics import WorkerMetrics
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.usage import PartitionUsage
from support.metrics_port import undocumented_metrics
from support.stages import Stages


def values(readings: Any) -> dict[tuple[str, ...], Any]:
    found = list(readings)
    assert undocumented_metrics(s for f in ServiceCollector(lambda: found).collect() for s in f.samples) == set()
    return {(r.name.name, *labels): value for r in found for labels, value in r.samples.items()}


class Stage:
    """A stage whose ledger is set by a test."""

    @property
    def live_offset(self) -> int:
        return self.next_offset

    def __init__(self, partition: int = 0) -> None:
        self.plan = SimpleNamespace(topic="t")
        self.partition = partition
        self.skipped = 0
        self.next_offset = 0
        self.gauges = list
        self.usage = PartitionUsage()
        self.branches: list[Any] = []
        self.outcomes = {"records": 0, "ticks": 0, "aggregated": 0, "duplicates": 0, "dead_lettered": 0}

    def ledger(self) -> dict[str, dict[str, int]]:
        return {"p": dict(self.outcomes)}

    def handle(self, **counted: int) -> None:
        for name, n in counted.items():
            self.outcomes[name] += n
            self.outcomes["records"] += n


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


def worker_meter() -> tuple[WorkerMetrics, Clock]:
    clock = Clock()
    return WorkerMetrics(wall=clock, clock=clock), clock


def test_worker_counts_outcomes_since_assignment() -> None:
    meter, _ = worker_meter()
    stage: Any = Stage()
    stage.handle(aggregated=1_000_000)  # by the previous owner, according to its checkpoint
    meter.assigned(stage)
    stage.handle(aggregated=7, ticks=3)
    meter.batch(stage, StageOutput(records=10), 0.02)
    found = values(meter.collect())
    assert found["fluvial_worker_records_total", "t"] == 10
    assert found["fluvial_worker_events_total", "t", "p", "aggregated"] == 7
    assert found["fluvial_worker_events_total", "t", "p", "duplicate"] == 0
    assert found["fluvial_ledger_difference", "t", "p"] == 0


def test_counters_start_at_zero_so_that_the_first_dead_letter_is_an_increase() -> None:
    meter, _ = worker_meter()
    stage: Any = Stage()
    stage.handle(dead_lettered=4)
    meter.assigned(stage)
    before = values(meter.collect())
    stage.handle(dead_lettered=1)
    meter.batch(stage, StageOutput(records=1), 0.01)
    assert before["fluvial_worker_events_total", "t", "p", "dead_lettered"] == 0
    assert values(meter.collect())["fluvial_worker_events_total", "t", "p", "dead_lettered"] == 1


def test_alerts_start_at_zero_under_the_name_of_their_rule() -> None:
    sql = "CREATE MATERIALIZED VIEW alert_hot WITH (alert = true, rule = 'hot') AS SELECT sensor_id FROM iot_readings"
    meter, _ = worker_meter()
    meter.assigned(Stages(Declaration.from_sql(sql)).new("iot.readings"))
    assert values(meter.collect())["fluvial_alerts_total", "hot", "firing"] == 0


def test_differences_of_two_partitions_do_not_cancel_each_other() -> None:
    meter, _ = worker_meter()
    for partition, off in ((0, 1), (1, -1)):
        stage: Any = Stage(partition)
        stage.outcomes["records"] += off
        meter.assigned(stage)
    assert values(meter.collect())["fluvial_ledger_difference", "t", "p"] == 2


def test_batch_of_revoked_partition_is_not_counted() -> None:
    meter, _ = worker_meter()
    stage: Any = Stage()
    meter.assigned(stage)
    meter.revoked(TP("t", 0))
    stage.handle(aggregated=7)
    meter.batch(stage, StageOutput(records=7), 0.01)
    assert values(meter.collect())["fluvial_worker_records_total", "t"] == 0


def test_checkpoint_age_starts_at_the_first_uncovered_batch() -> None:
    meter, clock = worker_meter()
    stage: Any = Stage()
    meter.assigned(stage)
    assert values(meter.collect())["fluvial_checkpoint_age_seconds", "t"] == 0
    meter.batch(stage, StageOutput(records=1), 0.01)
    clock.now += 5
    meter.batch(stage, StageOutput(records=1), 0.01)
    clock.now += 5
    assert values(meter.collect())["fluvial_checkpoint_age_seconds", "t"] == 10
    stage.next_offset = 8
    meter.checkpoint(stage, 8, 900, 0.01)
    found = values(meter.collect())
    assert found["fluvial_checkpoint_age_seconds", "t"] == 0
    assert found["fluvial_checkpoint_bytes_total", "t"] == 900
    stage.next_offset = 12
    meter.checkpoint(stage, 10, 1, 0.01)
    clock.now += 2
    meter.checkpoint_failed("t")
    found = values(meter.collect())
    assert found["fluvial_checkpoint_age_seconds", "t"] == 2
    assert found["fluvial_checkpoint_failures_total", "t"] == 1


def test_rejected_rows_are_counted_without_latency() -> None:
    writer: Any = SimpleNamespace(
        counts=WriterCounts(rows=1, rejected=1), paused_seconds=0.0, write_seconds=0, batch_rows=0
    )
    catalogue: Any = SimpleNamespace(counts=WriterCounts(rejected=4))
    meter = SinkMetrics(writer, ("r", "other"), catalogue, wall=lambda: 1000.0)
    meter.count_written("r", "table", 2, np.array([950_000]))
    meter.count_dead_letters("r", 1)
    shown = {r.name: r.samples for r in meter.collect()}
    assert shown[metrics.SINK_ROWS] == {(): 1}
    assert shown[metrics.SINK_NOT_WRITTEN] == {("expired",): 0, ("superseded",): 0, ("rejected",): 1}
    assert shown[metrics.SINK_SERIES_REJECTED] == {(): 4}
    assert shown[metrics.SINK_DEAD] == {("r",): 1, ("other",): 0}
    delay: Any = shown[metrics.SINK_DELAY]["table",]
    assert delay.cumulative()[1] == pytest.approx(50)


class Consumer:
    """A consumer of one partition."""

    def __init__(self) -> None:
        self.position, self.end = 5, 12

    def assignment(self) -> set[TP]:
        return {TP("t", 0)}

    async def partition_status(self) -> dict[TP, Position]:
        return {TP("t", 0): Position(self.position, self.end, False)}


class StartingConsumer(Consumer):
    """A consumer whose thread has not started yet."""

    def assignment(self) -> set[TP]:
        raise ConsumerNotStarted


@pytest.fixture
def app() -> Iterator[Any]:
    loop = asyncio.new_event_loop()
    running = threading.Thread(target=loop.run_forever)
    running.start()
    yield SimpleNamespace(
        conf=SimpleNamespace(id="g"), loop=loop, started=True, should_stop=False, _consumer=Consumer(), failure=None,
        rebalancing=False, is_waiting=False, standing_seconds=0.0, stall_seconds=120.0, assignments=2,
        kafka=KafkaSettings(brokers="127.0.0.1:1"),
    )  # fmt: skip
    loop.call_soon_threadsafe(loop.stop)
    running.join()
    loop.close()


def test_member_that_stands_by_is_ready(app: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupMetrics, "_unreachable", lambda *_: None)
    app._consumer = SimpleNamespace(assignment=set, is_standby=True)
    app.list_subscribed_topics = lambda: {"t"}
    assert GroupMetrics(app).not_ready_reason() is None


def test_member_reports_lag_in_records_and_seconds(app: Any) -> None:
    meter = GroupMetrics(app, wall=lambda: 1000.0)
    found = values(meter.partition_status())
    assert found["kafka_consumergroup_group_lag", "g", "t", "0"] == 7
    assert found["kafka_partition_latest_offset", "t", "0"] == 12
    assert ("kafka_consumergroup_group_lag_seconds", "g", "t", "0") not in found  # no record processed yet
    meter.handled("t", 0, 940_000)
    found = values(meter.partition_status())
    assert found["kafka_consumergroup_group_lag_seconds", "g", "t", "0"] == 60
    app._consumer.position = 12
    found = values(meter.partition_status())
    assert found["kafka_consumergroup_group_lag_seconds", "g", "t", "0"] == 0
    assert found["fluvial_rebalances_total", "g"] == 2


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"failure": ValueError("boom")}, "it is failing: boom"),
        ({"started": False}, "starting or stopping"),
        ({"_consumer": None}, "starting or stopping"),  # requesting the property `consumer` would create one
        ({"_consumer": StartingConsumer()}, "starting or stopping"),
        ({"rebalancing": True}, "no partitions"),
        ({"_consumer": SimpleNamespace(assignment=set, is_standby=False)}, "no partitions"),
        ({"is_waiting": True}, "waiting for an unavailable server"),
        ({"standing_seconds": 61.0}, "has made no progress for 61 s"),
        ({}, "Kafka does not answer"),
    ],
)
def test_member_that_is_not_ready_gives_the_reason(app: Any, changed: dict[str, Any], why: str) -> None:
    for name, value in changed.items():
        setattr(app, name, value)
    assert why in (GroupMetrics(app).not_ready_reason() or "")
