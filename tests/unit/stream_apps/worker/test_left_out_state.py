"""A checkpoint keeps the state of what its worker does not run."""

from dataclasses import replace

import pytest
from faust.types import TP

from fluvial import AlertRule, Count, Declaration, Pipeline, Sum, Threshold, Tumbling
from fluvial.base.diagnostics.metrics import LEFT_OUT
from fluvial.base.formats.durations import DAY_MS, HOUR_MS, MINUTE_MS
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.gaps import Gap
from fluvial.stream_apps.upgrade.owners import add_owners
from fluvial.stream_apps.worker.gap_hint import GapAdvisor
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from support.repairs import SteppedWorker
from support.stages import Stages, fetch

READINGS = "iot.readings"
HOURS = Pipeline(READINGS, key="sensor_id", window=Tumbling(HOUR_MS), aggregates={"n": Count()}, table="hours")
DAYS = Pipeline(HOURS, key="sensor_id", window=Tumbling(DAY_MS), aggregates={"n": Sum("n")}, table="days")
SITES = replace(HOURS, key="site", table="sites")
OTHER = replace(HOURS, table="other")
ALL = Declaration([HOURS, DAYS, SITES, OTHER], alerts=[AlertRule("few", "other", Threshold(below=5), "n")])


def readings(minutes):
    fixed = {"sensor_id": "a", "site": "", "metric": "m", "value": 1.0, "unit": None, "sequence": None}
    return [fixed | {"event_time": minute * MINUTE_MS} for minute in minutes]


def select(deployment, pipelines):
    """Let new stages run only some pipelines."""
    names = ",".join(pipeline.name for pipeline in pipelines)
    deployment.plans[READINGS] = deployment.catalog.plans(names)[READINGS]


def leave_out(*selections):
    """Process ten records with everything, and ten with each selection. Return the last stage and the log."""
    stages = Stages(ALL)
    log = stages.log_of(READINGS, readings(range(0, 1_000, 25)))
    stage = stages.new(READINGS)
    stage.process(fetch(stage, log, end=10))
    for number, pipelines in enumerate(selections, 2):
        select(stages.deployment, pipelines)
        stage = stages.restart(stage)
        stage.process(fetch(stage, log, stage.live_offset, 10 * number))
    return stage, log


@pytest.mark.parametrize("selections", [([HOURS], [HOURS]), ([SITES], [HOURS]), ([HOURS], [SITES])])
def test_pipelines_rollups_and_rules_continue_at_their_own_offsets(selections):
    stages = Stages(ALL)
    stage, log = leave_out(*selections)
    stage = stages.restart(stage)
    assert (stage.next_offset, stage.live_offset) == (10, 30)
    output = stage.catch_up(fetch(stage, log, 10))

    uninterrupted, _ = leave_out()
    expected = uninterrupted.process(fetch(stage, log, 10, 30))
    for one in (output, expected):
        one.rekeyed[:] = [copies for copies in one.rekeyed if copies.rekey.selection.name == "days"]
    assert stages.copies_in(stage, output) == stages.copies_in(stage, expected) != []
    assert stage.ledger() == uninterrupted.ledger()
    assert stage.state()["components"].keys() == uninterrupted.state()["components"].keys()


def test_a_rollup_gets_the_corrections_that_it_has_missed():
    worker = SteppedWorker(Declaration([HOURS, DAYS]))

    def restart_with(*pipelines):
        select(worker._deployment, pipelines)
        for place in list(worker.stages):
            worker.checkpoint(place)
            worker.restart(place)

    worker.send(readings([0, 70, 5]))  # the late one is not repaired yet
    restart_with(HOURS)
    worker.send(readings([130, 75, 3_000]))
    worker.repair()
    restart_with(HOURS, DAYS)
    worker.repair()
    worker.publish_ticks(10 * DAY_MS)
    worker.repair()

    assert [row["n"] for row in worker.tables()["days"] if row["final"]] == [5, 1]


def test_a_metric_shows_how_far_they_are_behind():
    stage, _ = leave_out([HOURS, SITES], [HOURS])
    lags = {owner: value for metric, owner, value in stage.gauges() if metric is LEFT_OUT}
    assert lags == {"days": 20, "other": 20, "sites": 10}


def test_a_removal_discards_the_state():
    stage, _ = leave_out([HOURS])
    removals = dict.fromkeys(["days", "other"], Rebuild("", 1, "removed"))
    components = StageRebuilds(stage.plan, 0, DeploymentRecord(0, removals)).current_components(stage.state())
    assert {component["owner"] for component in components.values()} == {"hours", "sites"}


@pytest.mark.parametrize("selections", [(), ([HOURS],)])
def test_owners_are_derived_for_checkpoints_of_earlier_versions(selections):
    components = Stages(ALL).restart(leave_out(*selections)[0]).state()["components"]
    derived = add_owners({name: {"arrays": component["arrays"]} for name, component in components.items()})
    for name, component in components.items():
        assert (derived[name]["owner"], derived[name]["head"]) == (component["owner"], component["head"])


def test_a_gap_only_concerns_those_that_need_its_records():
    stage = Stages(ALL).restart(leave_out([HOURS, SITES])[0])
    gap = Gap(READINGS, 0, wanted=10, first=15, end=40)
    assert sorted(GapAdvisor(lambda: {TP(READINGS, 0): stage}).find_readers(gap)) == ["days", "other"]

    stage.skip(gap.lost, gap.first)
    ledger = Stages(ALL).restart(stage).ledger()
    assert (ledger["hours"]["skipped"], ledger["other"]["skipped"]) == (0, 5)


def test_a_gap_among_shuffled_rows_cannot_be_accepted():
    stages = Stages(Declaration.from_sql("CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM iot_readings"))
    advisor = GapAdvisor(lambda: {TP(topic, 0): stages.new(topic) for topic in stages.deployment.plans})
    gap = Gap(stages.deployment.catalog.views[0].shuffle_topic, 0, wanted=0, first=1, end=1)
    assert advisor.can_skip(replace(gap, topic=READINGS))
    assert not advisor.can_skip(gap)
    assert "`fluvial plan`" in advisor.describe_choices([gap])
