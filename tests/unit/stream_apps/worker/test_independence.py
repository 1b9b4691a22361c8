"""Pipelines of one topic do not affect each other."""

from fluvial import Pipeline, Tumbling
from fluvial.base.transport.dead_letters import named_pipelines
from fluvial.testing import run
from support.meters import END, MINUTE, READINGS, declaration, expected_rows, readings
from support.sql import differences
from support.stages import Stages, fetch

COUNTS = Pipeline(READINGS, key="meter", window=Tumbling(60 * MINUTE), table="counts")
SUMS = Pipeline(READINGS, key=("meter", "site"), window=COUNTS.window, value="amount", aggregates="sum", table="sums")
EVENTS = readings()
INVALID = [offset for offset, event in enumerate(EVENTS) if None in (event["site"], event["amount"])]


def test_an_event_that_is_invalid_for_one_pipeline_counts_in_the_others():
    result = run(declaration(COUNTS, SUMS), EVENTS, until=END)
    for pipeline in (COUNTS, SUMS):
        assert differences(pipeline.key, result.tables[pipeline.name], expected_rows(pipeline, EVENTS)) == []
    assert [letter.event for letter in result.dead_letters] == [EVENTS[offset] for offset in INVALID]


def test_a_pipeline_that_catches_up_writes_the_dead_letters_that_it_counts():
    before, after = Stages(declaration(COUNTS)), Stages(declaration(COUNTS, SUMS))
    log, running = before.log_of(READINGS.name, EVENTS), before.new(READINGS.name)
    running.process(fetch(running, log))
    stage = after.restart(running)
    letters = [letter.fields for letter in stage.catch_up(fetch(stage, log)).dead]
    assert [letter["offset"] for letter in letters] == INVALID
    assert {(letter["stage"], *named_pipelines(letter["error_message"])) for letter in letters} == {
        ("aggregate", "sums")
    }
    assert [ledger["dead_lettered"] for ledger in stage.ledger().values()] == [0, len(INVALID)]


def test_events_that_only_one_pipeline_cannot_use_never_stop_the_worker():
    stages = Stages(declaration(COUNTS, SUMS))
    stage = stages.new(READINGS.name)
    stage.process(fetch(stage, stages.log_of(READINGS.name, [event | {"site": None} for event in EVENTS])))
    assert stage.ledger()["sums"]["dead_lettered"] == len(EVENTS)
