"""A checkpoint keeps the state of what its worker does not run."""

from dataclasses import replace

import numpy as np
import pytest
from faust.types import TP

from fluvial import Declaration
from fluvial.base.diagnostics.metrics import LEFT_OUT
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.gaps import Gap
from fluvial.errors import CheckpointError
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.worker.gap_hint import GapAdvisor
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from support.stages import Stages, fetch

READINGS = "iot.readings"
TABLE = "table:iot_readings"
ALL = Declaration.from_sql("""
CREATE MATERIALIZED VIEW counts AS SELECT sensor_id, count(*) AS n FROM iot_readings GROUP BY ALL;
CREATE MATERIALIZED VIEW sums AS SELECT sensor_id, sum(value) AS total FROM iot_readings GROUP BY ALL;
CREATE MATERIALIZED VIEW other AS SELECT sensor_id, max(value) AS most FROM iot_readings GROUP BY ALL;
""")


def leave_out(*selections):
    """Process ten records with everything, and ten with each selection of views. Return the last stage and the log."""
    stages = Stages(ALL)
    fixed = {"sensor_id": "a", "site": "", "metric": "m", "value": 1.0, "unit": None, "sequence": None}
    log = stages.log_of(READINGS, [fixed | {"event_time": time_ms} for time_ms in range(40)])
    stage = stages.new(READINGS)
    stage.process(fetch(stage, log, end=10))
    for number, names in enumerate(selections, 2):
        stages.deployment.plans[READINGS] = stages.deployment.catalog.plans(names)[READINGS]
        stage = stages.restart(stage)
        stage.process(fetch(stage, log, stage.live_offset, 10 * number))
    return stage, log


@pytest.mark.parametrize("selections", [("counts", "counts"), ("sums", "counts")])
def test_views_continue_at_their_own_offsets(selections):
    stage, log = leave_out(*selections)
    stage = Stages(ALL).restart(stage)
    assert (stage.next_offset, stage.live_offset) == (10, 30)
    stage.catch_up(fetch(stage, log, 10))

    uninterrupted, _ = leave_out()
    uninterrupted.process(fetch(stage, log, 10, 30))
    assert stage.ledger() == uninterrupted.ledger()
    assert stage.state()["components"].keys() == uninterrupted.state()["components"].keys()


def test_a_metric_shows_how_far_they_are_behind():
    stage, _ = leave_out("counts,sums", "counts")
    assert {name: value for metric, name, value in stage.gauges() if metric is LEFT_OUT} == {"other": 20, "sums": 10}


def test_a_removal_discards_the_state():
    stage, _ = leave_out("counts")
    deployment = DeploymentRecord(0, {"other": Rebuild("", 1, "removed")})
    assert StageRebuilds(stage.plan, 0, deployment).current_components(stage.state()).keys() == {
        TABLE,
        "counts",
        "sums",
    }


def add_pipeline(stage, name):
    """Return a snapshot that also has a pipeline with a rule and a rollup, as releases 0.4 to 0.6 have stored them."""
    snapshot = stage.state() | {"placement": {"misplaced": 0}, "newest_ms": 9}
    for component in snapshot["components"].values():
        component["arrays"] = arrays_of(component["arrays"])
    common = {"fingerprint": "f", "generation": 0, "next_offset": 10, "records": 10, "dead_lettered": 0, "head": name}
    snapshot["components"] |= {
        name: common | {"owner": name, "arrays": {"windows.windows": np.arange(8)}},
        "alert:few": common | {"owner": name, "arrays": {"keys": np.arange(2)}},
        "rekey:fluvial.days.repartition": common | {"owner": "days", "arrays": {}},
    }
    return snapshot


def test_tables_and_views_are_restored_beside_the_state_of_pipelines():
    before, _ = leave_out()
    snapshot = add_pipeline(before, "hours")
    stage = Stages(ALL).new(READINGS)

    assert stage.restore(snapshot) == []

    assert (stage.next_offset, stage.ledger()) == (10, before.ledger())
    assert stage.state()["components"].keys() == snapshot["components"].keys()  # `fluvial apply` still needs them
    removals = DeploymentRecord(0, dict.fromkeys(["hours", "days"], Rebuild("", 1, "removed")))
    assert StageRebuilds(stage.plan, 0, removals).current_components(stage.state()).keys() == {TABLE, *stage.ledger()}


def test_a_view_does_not_continue_the_state_of_a_pipeline_with_its_name():
    with pytest.raises(CheckpointError, match="counts has changed since the last checkpoint") as caught:
        Stages(ALL).new(READINGS).restore(add_pipeline(leave_out()[0], "counts"))
    assert "fluvial apply" in caught.value.hint


def test_a_gap_only_concerns_those_that_need_its_records():
    stage = Stages(ALL).restart(leave_out("counts,sums")[0])
    gap = Gap(READINGS, 0, wanted=10, first=15, end=40)
    assert GapAdvisor(lambda: {TP(READINGS, 0): stage}).find_readers(gap) == ["other"]

    stage.skip(gap.lost, gap.first)
    ledger = Stages(ALL).restart(stage).ledger()
    assert (ledger["counts"]["skipped"], ledger["other"]["skipped"]) == (0, 5)


def test_a_gap_among_shuffled_rows_cannot_be_accepted():
    stages = Stages(Declaration.from_sql("CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM iot_readings"))
    advisor = GapAdvisor(lambda: {TP(topic, 0): stages.new(topic) for topic in stages.deployment.plans})
    gap = Gap(stages.deployment.catalog.views[0].shuffle_topic, 0, wanted=0, first=1, end=1)
    assert advisor.can_skip(replace(gap, topic=READINGS))
    assert not advisor.can_skip(gap)
    assert "`fluvial plan`" in advisor.describe_choices([gap])
