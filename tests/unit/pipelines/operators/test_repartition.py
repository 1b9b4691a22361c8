"""Repartitions: each event counts once despite restarts and generations, and watermarks never overtake their records."""

from dataclasses import replace

import pytest

from fluvial import Pipeline, Tumbling
from fluvial.errors import CheckpointError
from fluvial.pipelines.operators.copy import repartition
from fluvial.stream_apps.declare.topics import REPARTITION_SUFFIX
from support.engine import rows_of
from support.meters import END, MINUTE, READINGS, START, declaration, expected_rows, readings
from support.sql import differences
from support.stages import Stages, fetch, tick

HOUR = 60 * MINUTE
METER_HOUR = Pipeline(READINGS, key="meter", window=Tumbling(HOUR), table="meter_hour")
TOTAL = Pipeline(READINGS, key=(), window=Tumbling(HOUR), identity=(), table="total")
ROLLUP = Pipeline(METER_HOUR, key=(), window=Tumbling(2 * HOUR), value="count", aggregates="sum", table="rollup")
EVENTS = readings()


def final_rows(stage, log):
    output = stage.process(fetch(stage, log))
    assert not output.late
    return [row for _, columns in output.rows for row in rows_of(columns) if row["final"]]


def watermarks(stage, log, size, log_end=0):
    outputs = [stage.process(fetch(stage, log, first, first + size), log_end) for first in range(0, len(log), size)]
    return [copies.watermark for output in outputs for copies in output.rekeyed if copies.watermark is not None]


def test_copies_of_a_restart_and_of_a_zombie_count_once_without_an_identity():
    stages = Stages(declaration(TOTAL))
    log, copies = [*stages.log_of(READINGS.name, EVENTS), tick(END)], []
    zombie = stages.new(READINGS.name)
    copies += stages.copies_in(zombie, zombie.process(fetch(zombie, log, 0, 20)))
    successor = stages.restart(zombie)
    for stage, first, end in [(zombie, 20, 50), (successor, 20, 30), (zombie, 50, 60), (successor, 30, None)]:
        copies += stages.copies_in(stage, stage.process(fetch(stage, log, first, end)))
    downstream = stages.new(TOTAL.result_topic + REPARTITION_SUFFIX)
    rows = final_rows(downstream, copies[:55])
    downstream = stages.restart(downstream)
    rows += final_rows(downstream, copies)
    assert differences((), rows, expected_rows(TOTAL, EVENTS, "SELECT * FROM readings")) == []
    assert downstream.ledger()["total"]["filtered"] == 40


def test_a_new_generation_ignores_the_copies_and_ticks_of_the_old_one():
    gas = replace(TOTAL, where=lambda events: events["medium"] == "gas")
    copies = []
    for generation, pipeline in enumerate([TOTAL, gas]):
        stages = Stages(declaration(pipeline))
        stage = stages.new(READINGS.name, generation)
        copies += stages.copies_in(
            stage, stage.process(fetch(stage, [*stages.log_of(READINGS.name, EVENTS), tick(END)]))
        )
    rows = final_rows(stages.new(TOTAL.result_topic + REPARTITION_SUFFIX, 1), copies)
    assert differences((), rows, expected_rows(gas, EVENTS, "SELECT * FROM readings WHERE medium = 'gas'")) == []


def test_a_clock_that_is_ahead_does_not_advance_the_watermark():
    stages = Stages(declaration(TOTAL))
    log = stages.log_of(READINGS.name, [EVENTS[0] | {"at": START + 4 * MINUTE}], timestamp=START)
    assert watermarks(stages.new(READINGS.name), log, 1) == [START]


def test_history_after_a_tick_of_the_present_is_not_late_in_a_backlog(monkeypatch):
    monkeypatch.setattr(repartition, "LOOKAHEAD_RECORDS", 20)
    stages = Stages(declaration(TOTAL))
    log = [tick(END), *stages.log_of(READINGS.name, EVENTS), tick(END + 1)]
    announced = watermarks(stages.new(READINGS.name), log, 5, len(log))
    assert announced == sorted(announced)
    assert len(announced) > 5, "memory downstream must not grow with the whole backlog"
    stage, copies = stages.new(READINGS.name), []
    for first in range(0, len(log), 5):
        copies += stages.copies_in(stage, stage.process(fetch(stage, log, first, first + 5), len(log)))
    rows = final_rows(stages.new(TOTAL.result_topic + REPARTITION_SUFFIX), copies)
    assert sum(row["count"] for row in rows) == len(EVENTS)


def test_rows_of_a_slow_key_hold_the_watermark_back():
    stages = Stages(declaration(METER_HOUR, ROLLUP))
    slow, fast = EVENTS[0] | {"meter": "slow", "at": START}, EVENTS[0] | {"meter": "fast"}
    log = stages.log_of(READINGS.name, [slow, fast | {"at": START}, fast | {"at": START + 5 * HOUR + MINUTE}])
    log.append(tick(START + 2 * HOUR, b"slow"))
    assert watermarks(stages.new(READINGS.name), log, 3) == [START, START + 5 * HOUR]


def test_a_partition_without_events_announces_its_ticks():
    stage = Stages(declaration(METER_HOUR, ROLLUP)).new(READINGS.name)
    assert watermarks(stage, [tick(START + HOUR + MINUTE)], 1) == [START + HOUR]


@pytest.mark.parametrize("log_is_cut_at", [30, 70])
def test_a_rollup_that_is_added_later_gets_all_rows_while_its_source_continues(log_is_cut_at):
    before, after = Stages(declaration(METER_HOUR)), Stages(declaration(METER_HOUR, ROLLUP))
    log = before.log_of(READINGS.name, EVENTS)
    log += [*(tick(END, b"m%d" % meter) for meter in range(7)), tick(END)]
    running = before.new(READINGS.name)
    running.process(fetch(running, log, 0, log_is_cut_at))
    stage = after.restart(running)
    assert (stage.next_offset, stage.live_offset) == (0, log_is_cut_at)

    live = stage.process(fetch(stage, log, log_is_cut_at, 75))
    assert live.rows
    assert not live.rekeyed
    copies = []
    while stage.is_catching_up:
        output = stage.catch_up(fetch(stage, log, stage.next_offset, stage.next_offset + 20))
        assert not output.rows, "the running pipeline has published them"
        copies += after.copies_in(stage, output)
        stage = after.restart(stage)
    assert len(stage.branches) == 1
    copies += after.copies_in(stage, stage.process(fetch(stage, log, 75)))

    rows = final_rows(after.new(ROLLUP.result_topic + REPARTITION_SUFFIX), copies)
    expected = expected_rows(replace(TOTAL, window=ROLLUP.window), EVENTS)
    assert [(r["window_start"], r["sum"]) for r in rows] == sorted((r["window_start"], r["count"]) for r in expected)


@pytest.mark.parametrize(("old_key", "new_key"), [("meter", "site"), ("site", "meter")])
def test_a_pipeline_cannot_start_or_stop_being_repartitioned_within_a_generation(old_key, new_key):
    before, after = (Stages(declaration(replace(METER_HOUR, key=key))) for key in (old_key, new_key))
    with pytest.raises(CheckpointError, match=r"repartitioned.*fluvial apply"):
        after.restart(before.new(READINGS.name))
