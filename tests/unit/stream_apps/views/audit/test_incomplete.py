"""What earlier versions have stored about incomplete views, and what they can read."""

import json
from types import SimpleNamespace

from fluvial.stream_apps.checkpoints.store import StateId
from fluvial.stream_apps.views.audit.incomplete import describe_losses, describe_worker_gaps
from fluvial.transport.deployment import (
    AcceptedLoss,
    DeploymentRecord,
    Rebuild,
    RebuildInput,
    pack_deployment,
    unpack_deployment,
)


def test_losses_are_stored_where_earlier_versions_ignore_them():
    deployment = DeploymentRecord(0, {"v": Rebuild("digest", 1, losses=(AcceptedLoss("lost", "sales", "records"),))})
    value = pack_deployment(deployment)
    assert unpack_deployment(value, 0) == deployment
    assert "losses" not in json.loads(value)["rebuilds"]["v"]


def test_a_rebuild_of_version_0_3_is_incomplete_if_it_began_after_the_first_record():
    tables = (RebuildInput("sales", (0, 3), (9, 9)), RebuildInput("buyers", (0, 0), (9, 9)))
    assert describe_losses(Rebuild("digest", 1, "done", tables=tables)) == [
        "up to 3 records of sales that Kafka has deleted"
    ]


def test_a_gap_that_version_0_3_has_accepted_in_a_shuffle_counts_until_the_next_generation():
    manifest = SimpleNamespace(values={"skipped": 4, "components": {"v": {"generation": 1}}})
    manifests = {StateId("v.shuffle", partition, 0): manifest for partition in range(2)}
    assert list(describe_worker_gaps("v", 1, manifests)) == ["up to 8 records of v.shuffle that a worker has skipped"]
    assert list(describe_worker_gaps("v", 2, manifests)) == []
