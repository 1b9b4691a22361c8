"""No error of a background task reaches its timer, where it would end the service. One that lasts is reported."""

import asyncio
import logging
import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from fluvial.base.diagnostics.housekeeping import (
    LASTING_SECONDS,
    REPEAT_WARNING_SECONDS,
    Housekeeping,
    isolated,
    optional_step,
)
from fluvial.base.transport.background import BackgroundTasks
from fluvial.errors import TransportError
from fluvial.services import lifecycle
from fluvial.settings import Settings

ROOT = Path(__file__).parents[4]


def register(work, clock=lambda: 0.0):
    """Return the tasks of an app, and the function that its timer calls."""
    timers = []
    app = Mock(timer=lambda *_, **__: timers.append, conf=Mock(id="workers"))
    tasks = BackgroundTasks(app, clock)
    tasks.repeat("saving", 1.0, work, "rows are not saved")
    return tasks, timers[0]


@pytest.mark.parametrize("error_class", [TransportError, PermissionError, IndexError])
async def test_failure_is_only_logged(error_class, caplog):
    _, timer = register(Mock(side_effect=error_class("the cause")))
    await timer()
    [record] = caplog.records
    assert re.fullmatch("rows are not saved: .*the cause", record.getMessage())
    assert bool(record.exc_info) == (error_class is IndexError)


async def test_failure_for_one_view_spares_the_others_and_is_reported_while_it_lasts():
    broken_views = {"second"}
    saved_views = []

    def save(view):
        with isolated(view):
            if view in broken_views:
                raise IndexError("no route")
            saved_views.append(view)

    async def save_all():
        for view in ("first", "second", "third"):
            await asyncio.to_thread(save, view)

    clock = Mock(return_value=0.0)
    tasks, timer = register(save_all, clock)
    await timer()
    assert saved_views == ["first", "third"]
    clock.return_value = LASTING_SECONDS
    assert tasks.list_failures() == []  # it has not been repeated
    await timer()
    assert [(one.subject, one.error) for one in tasks.list_failures()] == [("second", "IndexError: no route")]
    assert [family.samples for family in tasks.collect()] == [{("workers", "saving", "second"): LASTING_SECONDS}]
    broken_views.clear()
    await timer()
    assert tasks.list_failures() == []


def test_all_timers_and_tasks_of_apps_are_registered_with_the_guard():
    folders = ("src", "stream_apps", "sinks", "producers")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py")]
    registering = {path.name for path in paths if re.search(r"app\.(timer|task|crontab)\(", path.read_text())}
    assert registering == {"background.py", "app.py"}  # a failure of the latter's commits must stop the service


async def test_failure_to_read_certificates_is_only_logged(monkeypatch, caplog):
    monkeypatch.setattr(lifecycle, "ROTATION_SECONDS", 0)
    monkeypatch.setattr(lifecycle, "digest_files", Mock(side_effect=[b"old", OSError("the cause"), b"new", b"new"]))
    assert "has changed" in await lifecycle.watch_rotation(Settings())()
    assert "the cause" in caplog.text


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


async def test_optional_step_that_keeps_failing_is_reported_with_its_own_consequence():
    async def work():
        with optional_step(Mock(), "lists stay"):
            raise OSError("no disk")

    await work()  # as in a command
    clock = Mock(return_value=0.0)
    tasks, timer = register(work, clock)
    await timer()
    clock.return_value = LASTING_SECONDS
    await timer()
    assert [(one.consequence, one.error) for one in tasks.list_failures()] == [("lists stay", "no disk")]
