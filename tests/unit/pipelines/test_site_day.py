"""``site_day`` counts no duplicate, and continues the checkpoints of releases in which it did."""

import random
from dataclasses import replace

from fluvial import Declaration
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.pipelines.shipped import DECLARATION, SENSOR_HOUR, SITE_DAY
from support.engine import rows_of
from support.repairs import SteppedWorker
from support.stages import Stages, fetch

TOPIC = "iot.readings"
START = 1_767_225_600_000
STAGES = Stages(Declaration((SENSOR_HOUR, SITE_DAY)))
RELEASED = Stages(Declaration((SENSOR_HOUR, replace(SITE_DAY, identity=(), identity_ms=0))))


def readings(minutes):
    reading = {"sensor_id": "s", "metric": "m", "site": "x", "value": 1.0}
    return STAGES.log_of(TOPIC, [reading | {"event_time": START + 60_000 * at, "sequence": at} for at in minutes])


def day_of(stage):
    aggregation = aggregations_of(stage)["site_day"]
    [row] = rows_of(aggregation.open_rows(aggregation.last_offset))
    return row


def test_every_shipped_pipeline_of_events_has_an_identity():
    assert [p.name for p in DECLARATION.pipelines if not p.identity and p.event] == []


def test_repeated_backlog_of_many_hours_counts_once():
    stage = STAGES.new(TOPIC)

    stage.process(fetch(stage, readings(range(600)) * 2))

    ledger = stage.ledger()
    assert day_of(stage)["count"] == ledger["sensor_hour"]["aggregated"] == 600
    assert (ledger["site_day"]["duplicates"], ledger["site_day"]["late"]) == (62, 538)


def test_open_day_has_each_reading_once_after_history_in_random_order():
    worker, rng = SteppedWorker(Declaration(SITE_DAY)), random.Random(1)
    reading = {"sensor_id": "s", "metric": "m", "site": "x", "value": 1.0}
    history = [reading | {"event_time": START + 60_000 * at, "sequence": at} for at in range(600)]
    worker.send(rng.sample(history * 2, 1_200))
    worker.repair()
    assert [(row["count"], row["final"]) for row in worker.tables()["site_day"]] == [(600, False)]

    for minute, is_final in ((700, False), (1_500, True)):
        worker.send([reading | {"event_time": START + 60_000 * minute, "sequence": minute}])
        worker.repair()
        day = min(worker.tables()["site_day"], key=lambda row: row["window_start"])
        assert (day["count"], day["duplicates"], day["final"]) == (601, 600, is_final)


def test_rows_equal_those_of_the_released_worker_up_to_where_it_may_have_come():
    log = readings([*range(100), 99, 98, 5, *range(100, 300), 299, 150])
    released = RELEASED.new(TOPIC)
    released.process(fetch(released, log, 0, 50))
    upgraded = STAGES.restart(released)
    [waiting] = [branch.head for branch in upgraded.branches if branch.head.awaits_log_end]
    waiting.note_log_end(110)
    upgraded = STAGES.restart(upgraded)
    assert not any(branch.head.awaits_log_end for branch in upgraded.branches)

    for stage in (released, upgraded):
        stage.process(fetch(stage, log, 50, 110))
    assert day_of(upgraded) == day_of(released)
    assert day_of(upgraded)["count"] == 110

    upgraded.process(fetch(upgraded, log, 110))
    assert (day_of(upgraded)["count"], day_of(upgraded)["duplicates"]) == (303, 1)
