"""A service goes on if the brokers allow less metadata in a commit than it has assumed."""

from contextlib import closing

import pytest

from fluvial.base.transport.groups import MAX_METADATA_BYTES, CommittedOffsets
from support.transport import app_for, eventually, fresh_topic, group_id, produce, running

pytestmark = [
    pytest.mark.integration,
    # Faust passes its loop to aiokafka, which warns about that.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]


async def test_metadata_shrinks_to_the_limit_of_the_brokers(kafka, monkeypatch):
    monkeypatch.setattr("fluvial.base.transport.consumer.MAX_METADATA_BYTES", 4 * MAX_METADATA_BYTES)
    group = group_id()
    with fresh_topic(kafka, 2) as topic, closing(CommittedOffsets(kafka, group)) as committed:
        produce(kafka, topic, [b"1", b"2"])
        app = app_for(kafka, topic, group)
        app.describe_commit = lambda tp, max_bytes: "short\0" if tp.partition else "x" * (max_bytes - 1) + "\0"

        @app.agent(app.batch_topic(topic))
        async def consume(stream):
            async for _ in stream:
                pass

        expected = {(topic, 0): (2, "x" * (MAX_METADATA_BYTES - 1)), (topic, 1): (0, "short")}
        async with running(app) as service:
            await eventually(lambda: service.done() or committed.read_commits(expected, 60) == expected)
            assert not service.done()
