"""A worker waits for files and for room in its cache, but never holds up a rebalance."""

import asyncio
from unittest import mock

import pyarrow as pa
import pytest

from fluvial.base.transport import background
from fluvial.errors import LostFileError, StorageUnavailableError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.views.scheduling import cache_tasks
from fluvial.stream_apps.views.storage.segments import Segment, serialize_rows
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.hand_over import PartitionDroppedError
from fluvial.stream_apps.worker.tasks import file_retries

OUTAGE = StorageUnavailableError("no answer")


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(file_retries, "RETRY_SECONDS", 0)
    return mock.MagicMock(failure=None, should_stop=False)


def fetch(app, answers):
    return file_retries.BatchFileWaiter(app, mock.Mock(), mock.Mock()).fetch(
        mock.Mock(fetch=mock.Mock(side_effect=answers))
    )


def test_miss_outlasts_an_outage_but_not_a_loss(app):
    assert fetch(app, [OUTAGE] * 10 + [b"rows"]) == b"rows"
    app.expected_wait.assert_called_once()
    with pytest.raises(LostFileError):
        fetch(app, LostFileError("missing"))


@pytest.mark.parametrize("error", [OUTAGE, LostFileError("missing")])
def test_rebalance_ends_the_wait_for_a_file(app, error):
    app.flow_control.is_active.side_effect = [True, False]
    with pytest.raises(PartitionDroppedError):
        fetch(app, error)


@pytest.mark.parametrize("is_rebalancing", [False, True])
async def test_batches_wait_for_one_checkpoint_even_if_it_frees_nothing(app, monkeypatch, tmp_path, is_rebalancing):
    workspace = Workspace(tmp_path, 0, 1)
    monkeypatch.setattr(cache_tasks, "open_workspace", lambda *_: workspace)
    worker = mock.MagicMock(app=app, context=mock.MagicMock(app=app))
    worker.checkpoints.write_each = mock.AsyncMock(side_effect=[OUTAGE, None])
    worker.context.factory.settings = WorkerSettings()
    app.flow_control.is_active.return_value = not is_rebalancing
    monkeypatch.setattr(background, "TRIGGER_RETRY_SECONDS", 0)
    worker.context.tasks = background.BackgroundTasks(app, lambda: 0.0)
    tasks = cache_tasks.CacheTasks(worker)
    serving = asyncio.create_task(app.task.call_args_list[0].args[0]())
    segment = Segment(workspace, serialize_rows(pa.table({"n": [1]})))

    await asyncio.wait_for(tasks.wait_for_room(), 60)

    serving.cancel()
    assert worker.checkpoints.write_each.await_count == (0 if is_rebalancing else 2)
    assert segment.open().to_pydict() == {"n": [1]}
