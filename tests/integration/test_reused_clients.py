"""Reused clients of Kafka return what new ones would, whatever they have cached or fetched ahead."""

import gc
from unittest import mock

import pytest
from confluent_kafka.admin import NewPartitions, NewTopic

from fluvial.base.transport import admin, ranges
from fluvial.base.transport.admin import KafkaAdmin, admin_client
from fluvial.base.transport.client_pool import CLIENT_POOL
from fluvial.base.transport.messages import write_records
from support.waiting import until

pytestmark = pytest.mark.integration


def test_two_clients_follow_a_topic_that_is_created_extended_and_replaced(kafka, topic, monkeypatch):
    other_admin = KafkaAdmin.connect(kafka)
    monkeypatch.setattr(CLIENT_POOL, "_reuse_seconds", 600)
    monkeypatch.setattr(admin, "admin_client", mock.Mock(wraps=admin_client))
    monkeypatch.setattr(ranges, "open_consumer", mock.Mock(wraps=ranges.open_consumer))

    def wait_for_partitions(count):
        until(lambda: other_admin.find_partition_counts([topic]).get(topic, 0) == count, 60)

    def write_and_read(partition, keys):
        wait_for_partitions(partition + 1)
        write_records(kafka, topic, dict.fromkeys(keys, b""), partition)
        ends = KafkaAdmin.connect(kafka).end_offsets({(topic, 0), (topic, partition)})
        assert ends[topic, partition] == len(keys)
        gc.collect()  # the traceback of a repeated request refers to its client
        for begin, end in ((0, 1), (0, None), (1, 2), (len(keys), None), (0, None)):
            records = ranges.read_range(kafka, topic, {partition: (begin, end)})
            assert [record.key.decode() for _, record in records] == keys[begin:end]

    with CLIENT_POOL.enabled():
        for count in (300, 5):
            assert admin.count_partitions(kafka, topic) == 0
            other_admin.client.create_topics([NewTopic(topic, 1)])[topic].result(60)
            write_and_read(0, [f"{number} of {count}" for number in range(count)])
            other_admin.client.create_partitions([NewPartitions(topic, 2)])[topic].result(60)
            write_and_read(1, ["first", "second"])
            other_admin.client.delete_topics([topic])[topic].result(60)
            wait_for_partitions(0)
    assert admin.admin_client.call_count == 1
    assert ranges.open_consumer.call_count == 1
