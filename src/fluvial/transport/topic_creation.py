"""Keep aiokafka from creating topics. librdkafka has an option for that, which `librdkafka_config` sets.

With Kafka's default ``auto.create.topics.enable=true``, a request for the metadata of a missing topic creates it, unless the
request forbids that. A reader would bring back a deleted topic, with the wrong partitions and settings.
"""

from functools import partial
from types import FunctionType, MethodType

from aiokafka import AIOKafkaClient, AIOKafkaConsumer
from aiokafka.protocol.metadata import MetadataRequest


def forbid_topic_creation(consumer: AIOKafkaConsumer) -> None:
    """Change the metadata requests of a consumer that has no topics yet. Other clients of the process stay as they are."""
    method = AIOKafkaClient._metadata_update
    names = {**method.__globals__, "MetadataRequest": partial(MetadataRequest, allow_auto_topic_creation=False)}
    consumer._client._metadata_update = MethodType(FunctionType(method.__code__, names), consumer._client)
