"""All workers begin a view at the same offsets of the shuffle topic, and skip none of its records."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from fluvial.base.transport.admin import TopicShape
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.groups import GroupPosition
from fluvial.deployment.changes.compare import view_changes
from fluvial.deployment.changes.deployed import Deployed
from fluvial.errors import CheckpointError
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.plans import plan_topics
from fluvial.stream_apps.views.deployment import shuffle_starts
from fluvial.stream_apps.views.deployment.shuffle_starts import ShuffleStart, settle_shuffle_starts
from support.dataflows import plan

TOPIC = "fluvial.all-views.shuffle"
SELECT = "SELECT count(*) AS n FROM readings"


class Kafka:
    """One partition of the shuffle topic, and a deployment topic that is compacted at once."""

    def __init__(self):
        self.position = GroupPosition(TOPIC, 0, committed=15, begin=10, end=20)
        self.shape = TopicShape("id", 1)
        self.published_rows = 0
        self.records = {}
        self.before_next_write = []

    def read_all(self):
        return self.records.items()

    def write(self, records):
        while self.before_next_write:
            self.before_next_write.pop()()
        self.records |= records

    def positions(self, group, topics):
        return [self.position, GroupPosition("fluvial.v", 0, -1, 0, self.published_rows)]

    def topic_shapes(self, topics):
        return {TOPIC: self.shape}


@pytest.fixture
def kafka(monkeypatch):
    kafka = Kafka()
    monkeypatch.setattr(shuffle_starts, "open_worker_records", Mock(return_value=kafka))
    monkeypatch.setattr(shuffle_starts, "GroupProgress", Mock(return_value=kafka))
    monkeypatch.setattr(shuffle_starts.KafkaAdmin, "connect", Mock(return_value=kafka))
    return kafka


def start_worker(raised_by=0, worker_generation=0):
    deployment = DeploymentRecord(worker_generation, {"v": Rebuild("", raised_by)} if raised_by else {})
    counts = {TOPIC: shuffle_starts.KafkaAdmin.connect().shape.partitions}
    [offset] = settle_shuffle_starts(Settings(), plan_topics([], [plan(SELECT)]), counts, deployment)["v"][TOPIC]
    return offset


def test_first_proposal_counts_for_its_generation(kafka):
    def overtake():
        kafka.position = replace(kafka.position, committed=18)
        assert start_worker() == 18

    kafka.before_next_write.append(overtake)
    assert start_worker() == 18
    kafka.position = replace(kafka.position, begin=30, end=40)
    assert start_worker() == 18
    assert start_worker(raised_by=1) == 40
    kafka.position = replace(kafka.position, end=50)
    assert start_worker(raised_by=1, worker_generation=1) == 50


def test_view_whose_start_is_lost_needs_the_whole_log(kafka):
    kafka.published_rows = 1
    assert start_worker() == 0


@pytest.mark.parametrize("shape", [TopicShape("other", 1), TopicShape("id", 2)])
def test_view_without_a_checkpoint_notices_another_topic(kafka, shape):
    start_worker()
    kafka.shape = shape
    with pytest.raises(CheckpointError, match="the start of view v"):
        start_worker()


@pytest.mark.parametrize(
    ("log", "reason_count"),
    [(Log("id", (15,), (20,)), 0), (Log("id", (16,), (20,)), 1), (Log("other", (0,), (20,)), 1), (Log(), 1)],
)
def test_view_is_rebuilt_only_if_its_own_records_may_be_gone(log, reason_count):
    view = plan(SELECT)
    deployment = DeploymentRecord(rebuilds={"v": Rebuild(view.digest, 1, "done")})
    deployed = Deployed(deployment, {TOPIC: log}, shuffle_starts={"v": ShuffleStart(TOPIC, "id", [15])})
    assert len(view_changes(view, deployed)) == reason_count
