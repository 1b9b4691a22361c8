"""Read a topic with Kafka's stock client, so that a check does not depend on the readers under test."""

from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition

from fluvial.settings import KafkaSettings
from fluvial.transport.connection import librdkafka_config


def read_to_end(kafka: KafkaSettings, topic: str, partitions: int) -> list[Message]:
    """Return the committed records of the first partitions of a topic."""
    options = {"enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 20}
    messages = []
    unfinished = set(range(partitions))
    with closing(Consumer(librdkafka_config(kafka) | options | {"group.id": kafka.id("fluvial-reader")})) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])
        while unfinished:
            message = consumer.poll(60)
            assert message is not None, f"no answer for {topic}"
            if (error := message.error()) is None:
                messages.append(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                unfinished.discard(message.partition())
            else:
                assert error.retriable(), error
    return messages
