"""A worker's records wait for others only where that saves requests."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from fluvial.base.transport.publisher import LINGER_MS, ProducerRecord
from fluvial.stream_apps.worker import publishing
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords


@pytest.fixture
def open_publisher(monkeypatch):
    monkeypatch.setattr(publishing, "open_publisher", Mock())
    return publishing.open_publisher


def create_publishers(tasks):
    context = Mock(extensions=[], partitions={"tasks": tasks, "checkpoints": 64})
    context.factory = SimpleNamespace(plans={"tasks": None})
    context.app.add_async_context = AsyncMock(return_value=Mock())
    return publishing.Publishers(context)


@pytest.mark.parametrize(("tasks", "linger_ms"), [(1, LINGER_MS), (16, 48)])
async def test_linger_follows_the_tasks_and_not_the_checkpoint_topic(open_publisher, tasks, linger_ms):
    await create_publishers(tasks).ensure_main()

    assert open_publisher.call_args.kwargs["linger_ms"] == linger_ms


@pytest.mark.usefixtures("open_publisher")
async def test_records_that_are_waited_for_do_not_linger(monkeypatch):
    monkeypatch.setattr(publishing, "publish_output", AsyncMock(return_value=[AsyncMock()()]))
    publishers = create_publishers(tasks=1)

    await publishers.publish_and_wait([EncodedRecords("tasks", [ProducerRecord(None, None)])])

    (await publishers.ensure_main()).hurry.assert_called_once_with()
