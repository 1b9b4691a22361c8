"""No failure ends the following of declarations."""

import asyncio

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.services import following
from fluvial.settings import Settings, WorkerSettings
from fluvial.stream_apps.declare.declaration import Declaration, SqlSource
from fluvial.stream_apps.plan.applied import AppliedDeclarations
from fluvial.stream_apps.plan.graph import Catalog


async def test_failed_switches_are_logged_once_and_repeated(monkeypatch, caplog):
    async def watch_deployment(_):
        source = SqlSource("views.sql", "CREATE TABLE after_edit (id BIGINT PRIMARY KEY)")
        yield DeploymentRecord(), AppliedDeclarations((source,))
        await asyncio.Event().wait()

    monkeypatch.setattr(following, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(following, "watch_deployment", watch_deployment)
    settings = Settings(worker=WorkerSettings(shipped=False))
    catalog = Catalog([Declaration.from_sql("CREATE TABLE before_edit (id BIGINT PRIMARY KEY)")])
    errors = [RuntimeError("a bug")] * 3
    switches = asyncio.Queue()

    async def switch(current, edited):
        if errors:
            raise errors.pop()
        switches.put_nowait((*current.tables, *edited.tables))

    async with following.following_declarations(settings, catalog, lambda _, one: one, switch), asyncio.timeout(120):
        assert await switches.get() == ("before_edit", "after_edit")

    assert sum("a bug" in message for message in caplog.messages) == 1
