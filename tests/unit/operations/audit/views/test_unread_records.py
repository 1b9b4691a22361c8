"""A view is reported when Kafka has deleted records that it needs, also if nothing else reads its table."""

from unittest import mock

import pytest

from fluvial.base.transport.groups import GroupPosition
from fluvial.deployment.monitoring import incomplete
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.worker.left_out import IS_LEFT_OUT


@pytest.mark.parametrize(
    ("is_left_out", "is_assigned", "committed", "is_reported"),
    [(False, True, 5, True), (False, True, 10, False), (True, True, 10, True), (False, False, 10, True)],
    ids=[
        "nothing reads the table",
        "it is ahead of its checkpoint",
        "only other views read the table",
        "after a crash",
    ],
)
def test_a_checkpoint_before_the_first_record(is_left_out, is_assigned, committed, is_reported, monkeypatch):
    view = mock.Mock(topics={"sales": "sales"})
    component = {"next_offset": 5, IS_LEFT_OUT: is_left_out}
    manifests = {StateId("sales", 0, 0): Manifest(5, {"components": {view.name: component}}, {})}
    progress = mock.Mock(positions=lambda group, topics: [GroupPosition("sales", 0, committed, begin=10, end=20)])
    monkeypatch.setattr(incomplete, "GroupProgress", lambda kafka: progress)
    members = mock.Mock(assignments={"worker": {("sales", 0)} if is_assigned else set()})
    monkeypatch.setattr(incomplete.KafkaAdmin, "connect", lambda kafka: mock.Mock(describe_group=lambda group: members))

    lacks = list(incomplete._describe_unread_records(Settings(), view, {}, manifests, {("sales", 0): 10}))

    assert bool(lacks) == is_reported
