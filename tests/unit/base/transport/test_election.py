"""The progress of a copier becomes known although Kafka refuses commits, and its source is quiet afterwards."""

import asyncio
from contextlib import closing

import pytest
from confluent_kafka import KafkaError

from fluvial.base.transport.election import Election
from fluvial.base.transport.groups import CommittedOffsets
from support.mock_kafka import mock_kafka
from support.transport import eventually

pytestmark = pytest.mark.slow

OFFSET_COMMIT = 8
SOURCE = ("source", 0)


async def test_refused_commits_are_repeated_also_at_a_stop(monkeypatch):
    monkeypatch.setattr("fluvial.base.transport.election.COMMIT_RETRY_SECONDS", 0.1)
    monkeypatch.setattr("fluvial.base.transport.election.LAST_COMMIT_SECONDS", 60)
    with mock_kafka() as kafka:
        kafka.create_topic("source")
        kafka.coordinate("copier")
        with closing(CommittedOffsets(kafka.settings, "copier")) as offsets:
            async with Election(kafka.settings, "copier", "source") as election:
                await election.wait_for_change()
                membership = asyncio.create_task(election.wait_for_change())
                kafka.answer_with_errors(OFFSET_COMMIT, KafkaError.REBALANCE_IN_PROGRESS, KafkaError.UNKNOWN)
                election.report({0: 10})
                await eventually(lambda: offsets.read([SOURCE], 30) == {SOURCE: 10}, 60)
                membership.cancel()

                kafka.answer_with_errors(OFFSET_COMMIT, KafkaError.REBALANCE_IN_PROGRESS)
                election.report({0: 11})
            assert offsets.read([SOURCE], 30) == {SOURCE: 11}
