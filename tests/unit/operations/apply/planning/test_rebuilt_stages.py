"""A stage with rebuilds, and what `fluvial plan` and the services conclude from its checkpoints and the record."""

from dataclasses import replace
from datetime import UTC, datetime

import numpy as np
import pytest

from fluvial import AlertRule, Count, Declaration, Max, Pipeline, Rekey, Sum, Threshold, Topic, Tumbling
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.deployment import (
    DeploymentRecord,
    Horizon,
    PipelineRebuild,
    RebuildInput,
    decode_deployment,
    encode_deployment,
)
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.compare import lost_checkpoints, removed_pipelines, rule_notes
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.services import left_out, settings_without
from fluvial.errors import CheckpointError, TransportError
from fluvial.pipelines.plan.descriptions import declaration_digest
from fluvial.pipelines.rebuild.compare import keeps_its_columns, pipeline_changes
from fluvial.pipelines.rebuild.steps import plan_steps, with_dependents
from fluvial.pipelines.shipped import DECLARATION
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import NEWEST_MS, StateId
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.rebuilds import StageRebuilds
from fluvial.stream_apps.worker.stage import PartitionStage
from support.stages import Stages, fetch

MINUTE = 60_000
READINGS = Topic("readings", event="fluvial.iot.SensorReading", key="sensor_id")
FINE = Pipeline(
    source=READINGS, key="sensor_id", window=Tumbling(5 * MINUTE), aggregates={"n": Count()}, early_ms=0, table="fine"
)
OTHER = replace(FINE, table="other")
WIDER = replace(FINE, window=Tumbling(10 * MINUTE))
RULE = AlertRule("few", "fine", Threshold(below=5), "n")


def hours_of(source: Pipeline) -> Pipeline:
    return Pipeline(source=source, key=(), window=Tumbling(60 * MINUTE), aggregates={"n": Sum("n")}, table="hours")


def readings(stages: Stages, minutes) -> list:
    blank = {"sensor_id": "a", "metric": "m", "site": "", "value": 1.0, "unit": None, "sequence": None}
    return stages.log_of("readings", [blank | {"event_time": minute * MINUTE} for minute in minutes])


def stage_of(stages: Stages, erased=(), **rebuilds: PipelineRebuild) -> PartitionStage:
    plan, deployment = stages.deployment.plans["readings"], DeploymentRecord(0, rebuilds)
    return PartitionStage(
        plan,
        0,
        stages.deployment.decoder("readings"),
        limit=DeadLetterLimit(ratio=0.5, run=5),
        max_ahead_ms=0,
        rebuilds=StageRebuilds(plan, 0, deployment, {("readings", 0): np.array(erased, np.int64)}),
    )


def snapshot_of(stage: PartitionStage) -> dict:
    snapshot = stage.state() | {"topic_id": "id", "partitions": 1, NEWEST_MS: stage.newest_ms}
    for component in snapshot["components"].values():
        component["arrays"] = arrays_of(component["arrays"])
    return snapshot


def processed(*pipelines: Pipeline, alerts=()) -> dict:
    stages = Stages(Declaration(pipelines, alerts=alerts))
    stage = stage_of(stages)
    stage.process(fetch(stage, readings(stages, range(30))))
    return snapshot_of(stage)


def counts(stage: PartitionStage, output) -> list[tuple[str, int, int, int]]:
    """Return pipeline, minute, count and generation of each published row."""
    return [
        (pipeline.name, start // MINUTE, n, generation)
        for pipeline, columns in output.rows
        for start, n, generation in zip(
            *(columns[c].values.tolist() for c in ("window_start", "n", "generation")), strict=True
        )
    ]


def rebuild_from(first: int, end: int, **more) -> PipelineRebuild:
    return PipelineRebuild("", 1, inputs=(RebuildInput("readings", (first,), (end,)),), **more)


def test_a_rebuilt_pipeline_starts_again_in_its_generation_while_the_others_continue() -> None:
    stages = Stages(Declaration((WIDER, OTHER)))
    stage, log = stage_of(stages, fine=rebuild_from(0, 30)), readings(stages, range(37))
    assert stage.restore(processed(FINE, OTHER)) == ["fine"]
    assert counts(stage, stage.process(fetch(stage, log, 30))) == [("other", 25, 5, 0), ("other", 30, 5, 0)]
    assert counts(stage, stage.catch_up(fetch(stage, log))) == [("fine", minute, 10, 1) for minute in (0, 10, 20)]
    assert stage_of(stages, fine=rebuild_from(0, 30)).restore(snapshot_of(stage)) == []
    with pytest.raises(CheckpointError, match="fine has generation 1 in the checkpoint"):
        stage_of(stages).restore(snapshot_of(stage))


@pytest.mark.slow
def test_windows_before_the_horizon_get_no_rows_and_no_alerts_but_later_history_does() -> None:
    stages = Stages(Declaration((FINE,), alerts=RULE))
    stage = stage_of(stages, fine=rebuild_from(12, 23, horizon=Horizon(11 * MINUTE, 15 * MINUTE)))
    log = readings(stages, [*range(12), 2, *range(12, 22)])
    assert stage.next_offset == 12
    output = stage.process(fetch(stage, log, 12))
    assert counts(stage, output) == [("fine", 15, 5, 1)]
    assert output.alerts == []
    without_horizon = stage_of(stages, fine=rebuild_from(12, 23))
    assert without_horizon.process(fetch(without_horizon, log, 12)).alerts
    blank = {"sensor_id": "new", "metric": "m", "site": "", "value": 1.0, "unit": None, "sequence": None}
    log += stages.log_of("readings", [blank | {"event_time": minute * MINUTE} for minute in (1, 7)])
    assert counts(stage, stage.process(fetch(stage, log, 23))) == [("fine", 0, 1, 1)]


def test_only_the_rebuilt_pipeline_ignores_erased_records() -> None:
    stages = Stages(Declaration((FINE, OTHER)))
    stage = stage_of(stages, erased=[1, 2], fine=rebuild_from(0, 7))
    assert counts(stage, stage.process(fetch(stage, readings(stages, range(7))))) == [
        ("fine", 0, 3, 1),
        ("other", 0, 5, 0),
    ]


def test_erased_record_still_closes_windows_at_its_offset() -> None:
    """A rollup recognises the rows that it already has by that offset."""
    stages = Stages(Declaration((replace(FINE, time="partition", lateness_ms=0),)))
    stage = stage_of(stages, erased=[5], fine=rebuild_from(0, 8))

    [(_, rows)] = stage.process(fetch(stage, readings(stages, range(8)))).rows

    assert rows["source_offset"].values.tolist() == [5]


def test_workers_continue_from_the_seed_of_an_archive() -> None:
    rebuild, stages = rebuild_from(0, 30, archive="/archive"), Stages(Declaration((WIDER, OTHER)))
    seed, log = stage_of(Stages(Declaration((WIDER,))), fine=rebuild), readings(stages, range(30))
    seed.process(fetch(seed, log, 0, 14))
    stage, snapshot = stage_of(stages, fine=rebuild), processed(FINE, OTHER)
    assert stage.rebuilds.list_missing_seeds(snapshot)
    assert stage.restore(stage.rebuilds.with_seeds(snapshot, [snapshot_of(seed)])) == []
    assert counts(stage, stage.catch_up(fetch(stage, log, 14))) == [("fine", 10, 10, 1)]
    assert not stage.rebuilds.list_missing_seeds(snapshot_of(stage))


def deployed_as(snapshot: dict, log: Log | None = None, **rebuilds: PipelineRebuild) -> Deployed:
    manifests = {StateId("readings", 0, 0): Manifest(30, snapshot, {})}
    return Deployed(DeploymentRecord(0, rebuilds), {"readings": log or Log("id", (0,), (30,))}, manifests)


def changes(deployed: Deployed, *pipelines: Pipeline, alerts=()) -> dict[str, list[str]]:
    catalog = Catalog([Declaration(pipelines, alerts=alerts)])
    reasons = {p.name: pipeline_changes(p, catalog.plans()[p.source], deployed) for p in catalog.engine.pipelines}
    return with_dependents(plan_steps(catalog.engine.pipelines), reasons)


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        (WIDER, "window changes from 5 min to 10 min"),
        (replace(FINE, aggregates={"n": Count(), "peak": Max("value")}), "aggregate peak is new: Max('value')"),
        (replace(FINE, key="site"), "key changes from (sensor_id) to (site)"),
        (replace(FINE, where=lambda events: events["value"] > 0), "filter is new: function "),
        (replace(FINE, early_ms=5), "its declaration differs"),
    ],
)
def test_a_change_is_named_and_reaches_only_the_dependents(changed: Pipeline, reason: str) -> None:
    deployed = deployed_as(processed(FINE, hours_of(FINE), OTHER))
    assert changes(deployed, FINE, hours_of(FINE), OTHER) == {}
    reasons = changes(deployed, changed, hours_of(changed), OTHER)
    assert list(reasons) == ["fine", "hours"]
    assert reasons["fine"][0].startswith(reason)
    assert reasons["hours"][-1] == "it reads fine"


def test_a_rollup_continues_if_its_source_only_gets_more_columns() -> None:
    deployed = deployed_as(processed(FINE, hours_of(FINE)))
    for window, rebuilt in ((FINE.window, ["fine"]), (WIDER.window, ["fine", "hours"])):
        fine = replace(FINE, window=window, aggregates={"peak": Max("value"), "n": Count()})
        catalog = Catalog([Declaration((fine, hours_of(fine)))])
        is_same = keeps_its_columns(catalog.engine.pipelines[0], catalog.plans()["readings"], deployed, ["peak"])
        assert (
            list(with_dependents(plan_steps(catalog.engine.pipelines), {"fine": ["changed"]}, ["fine"] * is_same))
            == rebuilt
        )


def test_checkpoints_without_descriptions_and_generations_are_compared_by_their_fingerprints() -> None:
    snapshot = processed(FINE, OTHER)
    del snapshot["declared"], snapshot["revision"]
    for branch in stage_of(Stages(Declaration((FINE, OTHER)))).branches:
        component = snapshot["components"][branch.head.name]
        component["fingerprint"] = branch.head.fingerprint.released
        del component["generation"]
    assert changes(deployed_as(snapshot), FINE, OTHER) == {}
    assert list(changes(deployed_as(snapshot), WIDER, OTHER)) == ["fine"]


def test_rules_need_a_rebuild_unless_they_are_removed_or_begin_later() -> None:
    with_rule, without_rule = deployed_as(processed(FINE, alerts=RULE)), deployed_as(processed(FINE))
    stricter, later = replace(RULE, condition=Threshold(below=9)), replace(RULE, since=datetime(1971, 1, 1, tzinfo=UTC))
    assert changes(with_rule, FINE, alerts=stricter) == {"fine": ["alert rule 'few' has changed"]}
    assert changes(without_rule, FINE, alerts=RULE) == {"fine": ["alert rule 'few' is new and applies to the past"]}
    assert changes(without_rule, FINE, alerts=later) == changes(with_rule, FINE) == {}
    assert "is removed" in rule_notes(Catalog([Declaration(FINE)]).plans(), (), with_rule)[0]
    assert "is new" in rule_notes(Catalog([Declaration(FINE, alerts=later)]).plans(), [later], without_rule)[0]


def test_a_removed_pipeline_is_reported_once() -> None:
    catalog = Catalog([Declaration(FINE)])
    snapshot = processed(FINE, OTHER)
    assert removed_pipelines(catalog, deployed_as(snapshot)) == ["other"]
    assert removed_pipelines(catalog, deployed_as(snapshot, other=PipelineRebuild("", 1, "removed"))) == []


def test_a_rebuild_that_retention_has_overtaken_starts_again() -> None:
    (planned,) = Catalog([Declaration(WIDER)]).engine.pipelines
    rebuild = replace(rebuild_from(5, 30), digest=declaration_digest(planned))
    assert changes(deployed_as(processed(FINE), Log("id", (5,), (30,)), fine=rebuild), WIDER) == {}
    assert "retention" in changes(deployed_as(processed(FINE), Log("id", (6,), (30,)), fine=rebuild), WIDER)["fine"][0]


@pytest.mark.parametrize(
    ("log", "are_events_gone"),
    [
        (Log("new", (0,), (99,)), True),
        (Log("id", (0,), (29,)), True),
        (Log(), True),
        (Log("id", (0, 0), (30, 0)), False),
    ],
)
def test_checkpoints_of_another_log_are_noticed(log: Log, are_events_gone: bool) -> None:
    snapshot = processed(FINE)
    assert lost_checkpoints("readings", deployed_as(snapshot)) is None
    assert lost_checkpoints("readings", deployed_as(snapshot, log))[1] is are_events_gone


def test_declared_rekeyed_topics_are_steps_of_their_own() -> None:
    steps = plan_steps(Catalog([DECLARATION]).engine.pipelines)
    trending = steps["trending_hour"]
    assert trending.upstream == ("fluvial.posts-by-hashtag", "hashtag_minute", "fluvial.hashtag-counts")
    assert [steps[name].input_topic for name in (*trending.upstream, "trending_hour", "hashtag_authors")] == [
        *("social.posts", "fluvial.posts-by-hashtag", "fluvial.posts-by-hashtag"),
        *("fluvial.hashtag-counts", "fluvial.posts-by-hashtag"),
    ]
    assert isinstance(steps["fluvial.hashtag-counts"].declared, Rekey)


def test_services_leave_out_what_is_paused_or_outdated_and_refuse_what_was_not_applied() -> None:
    old, new, unapplied = (
        Catalog([Declaration((fine, hours_of(fine), OTHER))]) for fine in (FINE, WIDER, replace(FINE, early_ms=5))
    )
    digests = [declaration_digest(catalog.engine.pipelines[0]) for catalog in (old, new)]
    done = PipelineRebuild(digests[1], 1, "done", earlier_digests=(digests[0],))
    applied, paused = (DeploymentRecord(0, {"fine": replace(done, status=status)}) for status in ("done", "paused"))
    assert left_out(Settings(), new, applied) == {}
    assert list(left_out(Settings(), new, paused)) == list(left_out(Settings(), old, applied)) == ["fine", "hours"]
    assert settings_without(Settings(), old, left_out(Settings(), old, applied)).worker.pipelines == "other"
    with pytest.raises(ChangeError, match="fine has changed since the last `fluvial apply`"):
        left_out(Settings(), unapplied, applied)
    assert left_out(Settings(), unapplied, replace(applied, worker_generation=1)) == {}


def test_the_record_keeps_all_values_and_adds_the_workers_generation() -> None:
    rebuild = rebuild_from(3, 9, horizon=Horizon(-5, 7), rules={"few": "d"}, earlier_digests=("e",))
    stored = encode_deployment(DeploymentRecord(2, {"fine": rebuild}, 2, 8))
    deployment = decode_deployment(stored, 4)
    assert deployment == DeploymentRecord(4, {"fine": rebuild}, 2, 8)
    assert (deployment.generation("fine"), deployment.generation("other")) == (5, 4)
    with pytest.raises(TransportError, match="format 99"):
        decode_deployment(stored.replace(b'"format":1', b'"format":99'), 0)
