"""A rebuild has caught up when the workers have read its records and published all of their rows."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fluvial.base.transport.deployment import Rebuild
from fluvial.deployment.changes import UnfinishedError, progress
from fluvial.deployment.changes.progress import RebuildProgress
from fluvial.operations.running import waiting
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.views.planned import PlannedView
from fluvial.stream_apps.worker.usage import USAGE, PartitionUsage, Usage, ViewMeter


def test_rebuild_waits_until_each_partition_has_published_its_dirty_rows_once(monkeypatch):
    log, deployed = SimpleNamespace(first_offsets=(0, 0), end_offsets=(10, 10)), Mock(manifests={})
    deployed.current.return_value = [
        SimpleNamespace(topic="iot.readings", partition=p, is_left_out=False, next_offset=12) for p in (0, 1)
    ]
    monkeypatch.setattr(progress, "partition_counts", lambda kafka, topics: dict.fromkeys(topics, 2))
    monkeypatch.setattr(progress, "read_logs", lambda settings, topics: dict.fromkeys(topics, log))
    monkeypatch.setattr(progress, "CheckpointFollower", Mock())
    monkeypatch.setattr(progress, "Deployed", lambda *_: deployed)
    step = Mock(PlannedView, declared=View("v", ""), tables={}, route=["iot.readings"])
    step.name = "sensor_latest"
    rebuild = RebuildProgress(Settings(), Mock(rebuilds={step.name: Rebuild("", 1)}), [step])

    def poll(*holds_rows):
        deployed.checkpoints_of.return_value = {
            partition: SimpleNamespace(values={}, ledger={step.name: {"holds_rows": holds}})
            for partition, holds in enumerate(holds_rows)
        }
        return rebuild.poll()

    assert [poll(1, 1).done, poll(0, 1).done] == [18, 19]
    assert poll(1, 0) is None


def test_views_under_traffic_need_one_checkpoint_for_each_topic_of_their_longest_route(monkeypatch):
    checkpoints = 0

    def read_growing_logs(settings, topics):
        return dict.fromkeys(topics, SimpleNamespace(first_offsets=(0,), end_offsets=(checkpoints + 1,)))

    deployed = Mock(manifests={})
    deployed.checkpoints_of.return_value = {0: SimpleNamespace(values={}, ledger={})}
    deployed.current = lambda *_: [
        SimpleNamespace(topic=topic, partition=0, is_left_out=False, next_offset=checkpoints)
        for topic in ("readings", "shuffle")
    ]
    monkeypatch.setattr(progress, "partition_counts", lambda kafka, topics: dict.fromkeys(topics, 1))
    monkeypatch.setattr(progress, "read_logs", read_growing_logs)
    monkeypatch.setattr(progress, "CheckpointFollower", Mock())
    monkeypatch.setattr(progress, "Deployed", lambda *_: deployed)
    routes = [["readings", *["shuffle"] * (number % 3)] for number in range(20)]
    views = [Mock(PlannedView, declared=View("v", ""), tables={}, route=route) for route in routes]
    rebuild = RebuildProgress(Settings(), Mock(rebuilds={}), views)

    while rebuild.poll() is not None:
        checkpoints += 1

    assert checkpoints == 3


def test_view_that_has_read_its_log_is_only_stuck_when_its_steps_change_no_rows(monkeypatch):
    log = SimpleNamespace(first_offsets=(0,), end_offsets=(10,))
    step = Usage()
    usage = PartitionUsage({"totals": ViewMeter("digest", 0, {1: step})})
    ledger = {"totals": {"holds_rows": 1}}
    deployed = Mock(manifests={})
    deployed.checkpoints_of = lambda topic: {0: SimpleNamespace(values={USAGE: usage.report()}, ledger=ledger)}
    deployed.current.return_value = [SimpleNamespace(topic="readings", partition=0, is_left_out=False, next_offset=10)]
    monkeypatch.setattr(progress, "partition_counts", lambda kafka, topics: dict.fromkeys(topics, 1))
    monkeypatch.setattr(progress, "read_logs", lambda settings, topics: dict.fromkeys(topics, log))
    monkeypatch.setattr(progress, "CheckpointFollower", Mock())
    monkeypatch.setattr(progress, "Deployed", lambda *_: deployed)
    clock = Mock(return_value=0.0)
    view = Mock(PlannedView, declared=View("v", ""), tables={}, route=["readings"])
    view.name = "totals"
    rebuild = RebuildProgress(Settings(), Mock(rebuilds={}), [view])
    stall = waiting._Stall(clock)

    for _ in range(3):
        step.changed_rows += 1_000
        assert waiting.Services._poll(Mock(), rebuild, stall).done == 9
        clock.return_value += waiting.STUCK_SECONDS + 1
    with pytest.raises(UnfinishedError, match="no progress with totals"):
        waiting.Services._poll(Mock(), rebuild, stall)
