"""A failed service only waits for a restart if a resize has replaced its topics."""

from unittest.mock import Mock

import pytest

from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.services import added_partitions

FIRST = DeploymentRecord(revision=4, division=Division(1, 2))


@pytest.mark.parametrize(
    ("recorded", "was_resized"),
    [
        (DeploymentRecord(revision=5, division=Division(2, 3)), True),
        (DeploymentRecord(revision=5, division=FIRST.division), False),
        pytest.param(DeploymentRecord(), False, id="the topic is lost"),
    ],
)
def test_only_a_later_record_with_another_division_is_a_resize(recorded, was_resized, monkeypatch):
    monkeypatch.setattr(added_partitions, "_count_partitions", lambda _: {})
    monkeypatch.setattr(added_partitions, "read_deployment", lambda _: recorded)

    assert added_partitions.PartitionWatch(Mock(deployment=FIRST)).was_resized() == was_resized
