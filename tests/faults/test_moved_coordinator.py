"""Commands and the API keep one admin client, which must follow the coordinator of a group."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import NewTopic

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.groups import GroupProgress
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.extended]

GROUP = "readers"


@pytest.mark.trial
def test_group_is_read_while_its_former_coordinator_is_down_and_after_its_return(three_brokers):
    kafka = three_brokers.settings.kafka
    asking_during_outage, asking_afterwards = (KafkaAdmin.connect(kafka, 120) for _ in range(2))
    client = asking_afterwards.client
    client.create_topics([NewTopic("events", 1, 3)])["events"].result(120)
    assert asking_afterwards.describe_group(GROUP).state == "missing"
    with closing(Consumer(librdkafka_config(kafka) | {"group.id": GROUP})) as consumer:
        consumer.commit(offsets=[TopicPartition("events", 0, 7)], asynchronous=False)
    progress = GroupProgress(kafka, 120)

    def read_group(admin):
        return admin.describe_group(GROUP).state, progress.positions(GROUP, ["events"])[0].committed

    assert read_group(asking_during_outage) == ("empty", 7)
    coordinator = f"kafka-{client.describe_consumer_groups([GROUP])[GROUP].result(120).coordinator.id}"
    three_brokers.kill(coordinator)
    # A new coordinator describes groups as of its high watermark, which can briefly lack the commit that created this one.
    until(lambda: read_group(asking_during_outage) == ("empty", 7), 60)
    three_brokers.start_server(coordinator)
    assert read_group(asking_afterwards) == ("empty", 7)
