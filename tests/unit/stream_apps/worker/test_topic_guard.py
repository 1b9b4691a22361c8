"""A worker confirms that its topics are unchanged before it publishes final rows, with few requests."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from fluvial.base.transport.admin import TopicShape
from fluvial.errors import CheckpointError, ProvisioningError, TransportError
from fluvial.stream_apps.worker.tasks.topic_guard import CHECK_SECONDS, MISSING_SECONDS, TopicGuard

SHAPES = {"readings": TopicShape("first", 4)}


class Kafka:
    def __init__(self):
        self.shapes, self.requests, self.now = SHAPES, 0, 0.0
        self.guard = TopicGuard(SHAPES, self.describe, lambda: self.now)
        self.may_answer = threading.Event()
        self.may_answer.set()

    def describe(self):
        self.requests += 1
        self.may_answer.wait()
        if self.shapes is None:
            raise TransportError("no answer")
        return self.shapes


def batch(next_offset, log_end, partition=0):
    return SimpleNamespace(topic="readings", partition=partition, next_offset=next_offset, log_end=log_end)


async def test_one_request_covers_a_backlog_but_no_later_record():
    kafka = Kafka()
    for next_offset in (100, 200, 1_000):
        await kafka.guard.confirm(batch(next_offset, 1_000))

    assert kafka.requests == 1
    assert not kafka.guard.covers(batch(1_001, 1_001))
    assert not kafka.guard.covers(batch(1, 1, partition=1))


async def test_partitions_that_wait_together_share_a_request():
    kafka = Kafka()
    kafka.may_answer.clear()

    confirmations = asyncio.gather(*(kafka.guard.confirm(batch(1, 1, partition)) for partition in range(4)))
    await asyncio.sleep(0)  # all of them begin
    kafka.may_answer.set()
    await confirmations

    assert kafka.requests == 2  # the first one had begun before the other batches were seen


async def test_batches_of_one_fetch_share_a_request():
    kafka = Kafka()
    batches = [batch(1, 1, partition) for partition in range(4)]
    for fetched in batches:
        kafka.guard.note_fetched(fetched)
    for fetched in batches:
        await kafka.guard.confirm(fetched)
    kafka.guard.note_fetched(batch(2, 2))

    assert kafka.requests == 1
    assert not kafka.guard.covers(batch(2, 2))


@pytest.mark.parametrize(
    ("shape", "message"), [(TopicShape("second", 4), "created again"), (TopicShape("first", 8), "has 8 partitions now")]
)
async def test_changed_topic_is_refused(shape, message):
    kafka = Kafka()
    kafka.shapes = {"readings": shape}

    with pytest.raises(CheckpointError, match=f"{message}.*fluvial apply"):
        await kafka.guard.confirm(batch(1, 1))


async def test_topic_that_stays_missing_is_refused():
    kafka = Kafka()
    kafka.shapes = {}
    await kafka.guard.check()
    kafka.now = MISSING_SECONDS + 1

    with pytest.raises(ProvisioningError, match="readings was deleted"):
        await kafka.guard.check()


async def test_rows_do_not_wait_again_for_a_kafka_that_has_just_not_answered():
    kafka = Kafka()
    kafka.shapes = None
    for offset in (1, 2, 3):
        await kafka.guard.confirm(batch(offset, offset))
    assert kafka.requests == 1

    kafka.now = CHECK_SECONDS
    await kafka.guard.check()
    assert kafka.requests == 2
