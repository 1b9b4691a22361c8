"""Read a topic with Kafka's stock client, so that a check does not depend on the readers under test."""

from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition

from fluvial.base.transport.connection import librdkafka_config
from fluvial.settings import KafkaSettings


def read_to_end(
    kafka: KafkaSettings, topic: str, partitions: int, first_offset: int = OFFSET_BEGINNING
) -> list[Message]:
    """Return the committed records of the first partitions of a topic.

    Without ``first_offset``, or if that is deleted, the client takes half a second to look up where they begin.
    """
    options = {"enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 20}
    options["auto.offset.reset"] = "earliest"
    messages = []
    unfinished = set(range(partitions))
    with closing(Consumer(librdkafka_config(kafka) | options | {"group.id": kafka.id("fluvial-reader")})) as consumer:
        consumer.assign([TopicPartition(topic, partition, first_offset) for partition in unfinished])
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
