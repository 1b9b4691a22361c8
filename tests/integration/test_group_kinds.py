"""Kafka tells the groups of all kinds, and where they continue, although librdkafka lists only consumer groups."""

from contextlib import closing

import pytest
from confluent_kafka import ShareConsumer
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from fluvial.base.transport.admin import KafkaAdmin
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.group_kinds import SHARE_PROTOCOL
from support.other_systems import source_topic
from support.waiting import until

pytestmark = pytest.mark.integration

WAIT_SECONDS = 120


def test_share_group_is_listed_with_its_first_unacknowledged_offset(cluster_settings):
    kafka = cluster_settings.kafka
    admin = KafkaAdmin.connect(kafka)
    with source_topic(kafka, 2) as topic:
        group = f"{topic.name}-billing"
        places = [(topic.name, 0), (topic.name, 1)]
        earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource("group", group, incremental_configs=[earliest])
        admin.client.incremental_alter_configs([resource])[resource].result(WAIT_SECONDS)
        options = librdkafka_config(kafka).items()
        login = {
            name: value for name, value in options if name.startswith(("bootstrap.", "security.", "sasl.", "ssl."))
        }
        records = []
        with closing(ShareConsumer(login | {"group.id": group})) as consumer:
            consumer.subscribe([topic.name])

            def has_read_all():
                records.extend(consumer.poll(1))
                return len(records) == topic.ends()[0]

            for _ in range(2):
                topic.send([b"read"] * 10, partition=0)
                until(has_read_all, WAIT_SECONDS)
                consumer.commit_sync()
        topic.send([b"unread"] * 5, partition=0)
        topic.send([b"unread"] * 5, partition=1)

        assert admin.list_group_protocols()[group] == SHARE_PROTOCOL
        offsets = admin.read_share_offsets(group, [*places, ("other", 0)])
        # Kafka stores the start as of before the last acknowledgement.
        assert offsets in ({places[0]: start, places[1]: 0} for start in (10, 20))
        assert admin.read_share_offsets(f"{group}-deleted", places) == {}
