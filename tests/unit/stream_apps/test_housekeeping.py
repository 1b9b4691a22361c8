"""No error of a housekeeping task reaches its timer, where it would end the service."""

import asyncio
import logging
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from fluvial.diagnostics.housekeeping import REPEAT_WARNING_SECONDS, Housekeeping
from fluvial.errors import TransportError
from fluvial.operations.stores.watch import StoreWatch
from fluvial.run import lifecycle
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.tasks.checkpoint_writer import CheckpointWriter
from fluvial.stream_apps.views.scheduling import cache_tasks, copier_watch, trimming


async def trim(fail, monkeypatch):
    monkeypatch.setattr(trimming, "trim_topics", fail)
    await trimming.TopicTrimmer(MagicMock(), Settings())._trim()


async def poll_copiers(fail, monkeypatch):
    monkeypatch.setattr(copier_watch, "GroupProgress", fail)
    copier_watch.CopierWatch(KafkaSettings(), lambda: 0.0).poll({"copy": "source"})


async def clean_cache(fail, monkeypatch):
    monkeypatch.setattr(cache_tasks, "open_workspace", lambda *_: Mock(cache=Mock(evict=fail)))
    await cache_tasks.CacheTasks(Mock()).clean()


async def tend_files(fail, monkeypatch):
    store = Mock(find_unlinked=fail)
    context = Mock(app=Mock(failure=None), list_states=lambda: [Mock()])
    await CheckpointWriter(context, store, AsyncMock()).tend_files()


async def check_stores(fail, monkeypatch):
    timers = []
    StoreWatch(Mock(list_names=fail)).repeat_in(Mock(timer=lambda *_, **__: timers.append))
    await timers[0]()


async def watch_certificates(fail, monkeypatch):
    monkeypatch.setattr(lifecycle, "ROTATION_SECONDS", 0)
    monkeypatch.setattr(lifecycle, "digest_files", Mock(side_effect=[b"old", fail.side_effect, b"new", b"new"]))
    assert "has changed" in await lifecycle.watch_rotation(Settings())()


@pytest.mark.parametrize("error_class", [TransportError, PermissionError, ValueError])
@pytest.mark.parametrize("task", [trim, poll_copiers, clean_cache, tend_files, check_stores, watch_certificates])
async def test_failure_is_only_logged(task, error_class, monkeypatch, caplog):
    await task(Mock(side_effect=error_class("the cause")), monkeypatch)
    [record] = caplog.records
    assert "the cause" in record.getMessage()
    assert bool(record.exc_info) == (error_class is ValueError)


def test_lasting_failure_is_logged_again_after_a_while(caplog):
    times = [0, 1, REPEAT_WARNING_SECONDS, REPEAT_WARNING_SECONDS + 1]
    housekeeping = Housekeeping(logging.getLogger(__name__), "files stay", Mock(side_effect=times))
    for _ in times:
        with housekeeping.attempt():
            raise OSError("no disk")
    assert caplog.messages == ["files stay: no disk"] * 2


def test_task_can_be_cancelled():
    with pytest.raises(asyncio.CancelledError), Housekeeping(Mock(), "files stay").attempt():
        raise asyncio.CancelledError
