"""No failure ends the following of declarations."""

import asyncio

from fluvial.services import following
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.plan.loading import load_catalog
from support.waiting import until


async def test_invalid_edits_and_failed_switches_are_logged_once_and_outlived(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(following, "POLL_SECONDS", 0.01)
    file = tmp_path / "views.sql"
    file.write_text("CREATE TABLE before_edit (id BIGINT PRIMARY KEY)")
    settings = Settings(worker=WorkerSettings(declarations=str(file)))
    errors = [RuntimeError("a bug")] * 3
    switches = asyncio.Queue()

    async def switch(current, edited):
        if errors:
            raise errors.pop()
        switches.put_nowait((*current.tables, *edited.tables))

    def edit(text):
        (tmp_path / "next.sql").write_text(text)
        (tmp_path / "next.sql").replace(file)

    async with following.following_declarations(settings, load_catalog(settings), switch), asyncio.timeout(120):
        edit("CREATE TABLE")
        await asyncio.to_thread(until, lambda: "views.sql" in caplog.text, 120)
        edit("CREATE TABLE after_edit (id BIGINT PRIMARY KEY)")
        assert await switches.get() == ("before_edit", "after_edit")

    assert sum("a bug" in message for message in caplog.messages) == 1


async def test_an_edit_during_the_start_is_followed(tmp_path, monkeypatch):
    monkeypatch.setattr(following, "POLL_SECONDS", 0.01)
    file = tmp_path / "views.sql"
    file.write_text("CREATE TABLE before_edit (id BIGINT PRIMARY KEY)")
    settings = Settings(worker=WorkerSettings(declarations=str(file), shipped=False))
    catalog = load_catalog(settings)
    file.write_text("CREATE TABLE after_edit (id BIGINT PRIMARY KEY)")
    switches = asyncio.Queue()

    async def switch(current, edited):
        switches.put_nowait(list(edited.tables))

    async with following.following_declarations(settings, catalog, switch), asyncio.timeout(120):
        assert await switches.get() == ["after_edit"]
