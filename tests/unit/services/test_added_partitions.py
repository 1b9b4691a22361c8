"""A failed service only waits for a restart if a resize has replaced its topics, or if it has missed a revision."""

from unittest.mock import Mock

import pytest

from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.services import added_partitions

FIRST = DeploymentRecord(revision=4, division=Division(1, 2))


@pytest.mark.parametrize(
    ("recorded", "has_missed_change"),
    [
        (DeploymentRecord(revision=5, division=Division(2, 3)), True),
        (DeploymentRecord(revision=5, division=FIRST.division), False),
        (DeploymentRecord(revision=6, division=FIRST.division), True),
        pytest.param(DeploymentRecord(), False, id="the topic is lost"),
    ],
)
def test_only_a_resize_or_an_unknown_revision_explains_an_error(recorded, has_missed_change, monkeypatch):
    monkeypatch.setattr(added_partitions, "read_deployment", lambda _: recorded)

    followed = Mock(deployment=DeploymentRecord(revision=5))

    assert added_partitions.has_missed_change(FIRST, followed) == has_missed_change
