"""Other worker groups that store a table, which an erasure or a DELETE must name."""

from types import SimpleNamespace
from unittest import mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.views.deployment import other_groups


@pytest.mark.parametrize("group_prefix", ["", "shop."])
def test_only_visible_groups_are_asked_by_their_own_names(monkeypatch, group_prefix):
    defaults = Settings()
    worker = defaults.worker.model_copy(update={"group": f"{group_prefix}own"})
    settings = defaults.model_copy(update={"kafka": KafkaSettings(topic_prefix="shop."), "worker": worker})
    topics = ["shop.orders", "shop.orders.fluvial-tasks.1"]
    topics += [f"shop.{group}.checkpoints.segments" for group in ("own", "other", "hidden")]
    admin = mock.Mock()
    admin.metadata().topics = dict.fromkeys(topics, SimpleNamespace(partitions={0: None}))
    admin.list_group_protocols.return_value = {group_prefix + group: "consumer" for group in ("own", "other", "sink")}
    monkeypatch.setattr(other_groups.KafkaAdmin, "connect", lambda _: admin)
    monkeypatch.setattr(other_groups, "read_deployment", lambda _: DeploymentRecord())
    monkeypatch.setattr(other_groups, "CommittedOffsets", mock.Mock())

    assert other_groups.list_unmarked_groups(settings, "shop.orders") == [f"{group_prefix}other"]
