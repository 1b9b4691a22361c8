"""What `fluvial plan` and the services conclude from checkpoints and from the record of rebuilds."""

from dataclasses import replace

import pytest

from fluvial import Declaration
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild, RebuildInput, ViewRebuild
from fluvial.deployment.changes.compare import find_state_failures, list_removed_views, lost_checkpoints
from fluvial.deployment.changes.deployed import Deployed
from fluvial.deployment.changes.services import left_out, settings_without
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog

SQL = """
CREATE TABLE readings (sensor VARCHAR NOT NULL) WITH (key = 'sensor');
CREATE MATERIALIZED VIEW counts AS SELECT sensor, count(*) AS n FROM readings GROUP BY ALL;
"""
CATALOG = Catalog([Declaration.from_sql(SQL)])
(COUNTS,) = CATALOG.views
LOG = Log("id", (0,), (30,))


def deployed_as(log: Log = LOG, **rebuilds: Rebuild) -> Deployed:
    """Return a deployment whose only checkpoint has the states of `counts` and `other`."""
    components = {name: {"owner": name, "fingerprint": "f", "next_offset": 30} for name in ("counts", "other")}
    values = {"topic_id": "id", "partitions": 1, "components": components}
    manifests = {StateId("readings", 0, 0): Manifest(30, values, {})}
    return Deployed(DeploymentRecord(0, rebuilds), {"readings": log}, manifests)


def test_a_removed_view_is_reported_once() -> None:
    assert list_removed_views(CATALOG, deployed_as()) == ["other"]
    assert list_removed_views(CATALOG, deployed_as(other=Rebuild("", 1, "removed"))) == []


def test_a_rebuild_that_retention_has_overtaken_starts_again() -> None:
    rebuild = ViewRebuild(COUNTS.digest, 1, inputs=(RebuildInput("readings", (5,), (30,)),))
    assert find_state_failures(COUNTS, deployed_as(Log("id", (5,), (30,)), counts=rebuild)) == []
    assert "retention" in find_state_failures(COUNTS, deployed_as(Log("id", (6,), (30,)), counts=rebuild))[0]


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
    assert lost_checkpoints("readings", deployed_as()) is None
    assert lost_checkpoints("readings", deployed_as(log))[1] is are_events_gone


def test_services_leave_out_what_is_paused_or_outdated() -> None:
    done = ViewRebuild(COUNTS.digest, 1, "done")
    applied, paused, edited = (
        DeploymentRecord(0, {"counts": one})
        for one in (done, replace(done, status="paused"), replace(done, digest="x"))
    )
    assert left_out(Settings(), CATALOG, applied) == {}
    assert list(left_out(Settings(), CATALOG, paused)) == list(left_out(Settings(), CATALOG, edited)) == ["counts"]
    assert settings_without(Settings(), CATALOG, ["counts"]).worker.pipelines == "readings"
    assert left_out(Settings(), CATALOG, replace(edited, worker_generation=1)) == {}
