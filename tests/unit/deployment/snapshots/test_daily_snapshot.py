"""When a worker takes the daily snapshot."""

import math
from unittest.mock import Mock

import pytest

from fluvial.services import snapshot_tasks
from fluvial.services.snapshot_tasks import MAX_POSTPONED_SECONDS, POLL_SECONDS, SnapshotTasks


@pytest.mark.parametrize("backlog_seconds", [2 * POLL_SECONDS, math.inf])
async def test_backlog_postpones_the_snapshot_for_a_while_but_not_the_links(monkeypatch, backlog_seconds):
    keeper = Mock(take_if_due=Mock(return_value=math.inf))
    monkeypatch.setattr(snapshot_tasks, "open_keeper", Mock(return_value=keeper))
    monkeypatch.setattr(snapshot_tasks, "read_last_backup", Mock())
    monkeypatch.setattr(snapshot_tasks, "record_schemas", Mock())
    stage = Mock(plan=Mock(topic="orders"), partition=0)
    context = Mock(stages={0: stage}, factory=Mock(plans={"orders": stage.plan}))
    context.list_unpaused_states.return_value = [Mock(stage=stage, postponed_since=None)]
    tasks = SnapshotTasks(Mock(context=context), Mock())

    async def poll(now):
        context.clients.wall_clock.return_value = now
        stage.is_backlog = now < backlog_seconds
        await tasks._poll()

    await poll(0)
    await poll(POLL_SECONDS)
    keeper.tend.assert_called_once()
    keeper.take_if_due.assert_not_called()
    await poll(min(backlog_seconds, MAX_POSTPONED_SECONDS))
    keeper.take_if_due.assert_called_once()
