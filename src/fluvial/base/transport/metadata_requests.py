"""Corrects two ways in which aiokafka's consumer asks for metadata.

- With Kafka's default ``auto.create.topics.enable=true``, a request for a missing topic creates it, unless the request forbids
  that. A reader would bring back a deleted topic, with the wrong partitions and settings. librdkafka has an option for that,
  which `librdkafka_config` sets.
- While an assigned partition has no leader, or its topic is gone, it asks again as soon as it has an answer. That takes a core,
  and sends the brokers thousands of requests per second.
"""

import asyncio
import math
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from aiokafka import AIOKafkaClient, AIOKafkaConsumer
from aiokafka.protocol.metadata import MetadataRequest

PAUSE_SECONDS = 0.25
# This many requests in a row have no pause, because a start and a rebalance need several.
BURST_REQUESTS = 8


def correct_metadata_requests(consumer: AIOKafkaConsumer) -> None:
    """Change the metadata requests of a consumer that has no topics yet. Other clients of the process stay as they are."""
    method = AIOKafkaClient._metadata_update
    names = {**method.__globals__, "MetadataRequest": partial(MetadataRequest, allow_auto_topic_creation=False)}
    update = MethodType(FunctionType(method.__code__, names), consumer._client)
    # When the requests so far would have ended, if each had had its pause.
    paced_until = -math.inf

    async def update_at_limited_rate(cluster: Any, topics: Any) -> Any:
        nonlocal paced_until
        now = asyncio.get_running_loop().time()
        paced_until = max(paced_until, now) + PAUSE_SECONDS
        if (delay_seconds := paced_until - now - BURST_REQUESTS * PAUSE_SECONDS) > 0:
            await asyncio.sleep(delay_seconds)
        return await update(cluster, topics)

    consumer._client._metadata_update = update_at_limited_rate
