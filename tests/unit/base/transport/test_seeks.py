"""A seek that a rebalance has overtaken makes Faust repeat its recovery, and does not stop the service."""

from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.consumer.fetcher import Fetcher
from aiokafka.errors import IllegalStateError
from aiokafka.structs import TopicPartition
from faust.types import TP

from fluvial.base.transport.thread import ConsumerThread


async def test_seek_between_a_new_subscription_and_its_assignment_is_repeated():
    consumer = AIOKafkaConsumer(bootstrap_servers="127.0.0.1:1")  # never started, so it connects to nothing
    consumer._fetcher = Fetcher(consumer._client, consumer._subscription)
    thread = SimpleNamespace(_ensure_consumer=lambda: consumer, _fetch_deadline=None)
    try:
        consumer.subscribe(["sales"])
        consumer._subscription.assign_from_subscribed({TopicPartition("sales", 0)})
        await ConsumerThread._seek_all(thread, {TP("sales", 0): 7})
        assert consumer._subscription.subscription.assignment.state_value(TopicPartition("sales", 0)).position == 7

        consumer.subscribe(["sales", "shuffle"])
        with pytest.raises(IllegalStateError):
            await ConsumerThread._seek_all(thread, {TP("sales", 0): 7})
    finally:
        await consumer.stop()
