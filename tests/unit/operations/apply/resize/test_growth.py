"""When producers began to use the third partition of a topic that had two."""

from unittest.mock import Mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord, RebuildInput, TableRebuild
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.other_partitioners import crc32_partition
from fluvial.deployment.changes.deployed import Deployed
from fluvial.operations.apply.resize import growth
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.log.bounds import Log


@pytest.mark.parametrize("first_count", [2, 1], ids=["first growth", "after a rebuild for an earlier one"])
def test_first_misplaced_key_dates_the_growth(monkeypatch, first_count):
    logs = [[], [], []]

    def publish(partitions, time_ms):
        for key in (b"key%d" % number for number in range(40)):
            log = logs[crc32_partition(key, partitions)]
            log.append(PlainRecord(len(log), time_ms, key, b"", ()))
        return tuple(map(len, logs))

    def read_range(kafka, topic, ranges):
        return [(number, record) for number, (begin, end) in ranges.items() for record in logs[number][begin:end]]

    rebuilt = RebuildInput("t", (), publish(first_count, 10)[:2])
    processed = publish(2, 20)[:2]
    publish(2, 30)
    log = Log(first_offsets=(0, 0, 0), end_offsets=publish(3, 40))
    rebuilds = {"table:t": TableRebuild("", 1, inputs=(rebuilt,), combines_partitions=first_count == 1)}
    manifests = {StateId("t", number, 0): Manifest(end, {"partitions": 2}, {}) for number, end in enumerate(processed)}
    deployed = Deployed(DeploymentRecord(rebuilds=rebuilds), {"t": log}, manifests)
    monkeypatch.setattr(growth, "read_range", read_range)

    assert list(growth._list_misplaced_times(Mock(), deployed, "t")) == [40, 40]
