"""A simulated deployment whose operator runs the functions of the command line, stops services, and loses whole systems."""

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import typer

from fluvial.base.diagnostics.progress import no_report
from fluvial.cli.console import progress
from fluvial.cli.settings import settings_for
from fluvial.errors import FluvialError
from fluvial.operations.backups import backup
from fluvial.operations.backups.restore import open_own_storage
from fluvial.stream_apps.plan.applied_loading import load_proposed_catalog
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.deployment.other_groups import list_unmarked_groups
from fluvial.stream_apps.views.saved import task
from fluvial.stream_apps.views.saved.folder import ViewFolder
from fluvial.testing.simulation import Plan
from support.simulated.sql_deployments import SqlDeployment, ViolationError

SYSTEMS = ("kafka", "registry", "cassandra", "storage")


class CommandLineDeployment(SqlDeployment):
    """After `_stop_services`, services may refuse to start until a subclass resets ``_has_lost_system``."""

    def __init__(self, plan: Plan, catalog: Catalog, start_ms: int) -> None:
        super().__init__(plan, catalog, start_ms)
        self._output: list[str] = []
        self._has_lost_system = False
        self._may_start = asyncio.Event()
        self._may_start.set()

    def run(self) -> None:
        with pytest.MonkeyPatch.context() as self._patch:
            self._patch.setattr(task, "SAVE_SECONDS", 30.0)
            self._patch.setattr(typer, "echo", self._print)
            self._patch.setattr(typer, "secho", self._print)
            # Real threads would draw the delays of the store in any order.
            self._patch.setattr(backup, "ThreadPoolExecutor", lambda *_: nullcontext(mock.Mock(map=map)))
            super().run()

    async def _run(self, command: Callable[[], Any]) -> str:
        """Return the output of all attempts."""

        def run() -> None:
            try:
                command()
            except typer.Exit:
                raise FluvialError("the command is unfinished") from None

        self._output = []
        await self.run_command("command", run)
        if failures := self._list_failures():
            raise ViolationError(failures[0])
        return "\n".join(self._output)

    def _print(self, line: str = "", **_: Any) -> None:
        self._output.append(line)
        self.trace.note(f"> {line}")

    async def _stop_services(self) -> None:
        await self._wait_until_none(lambda: [] if self.faults_ended else ["faults may start services"])
        self._has_lost_system = True
        self._may_start.clear()
        for service in self.services:
            if service.kind != "gateway" and service.process is not None:
                service.process.kill()
        await self._wait_until_none(lambda: [name for name, group in self._groups.items() if group.members])

    async def _start_services(self) -> None:
        """Return when a worker has refused to start, or runs."""
        process_count = len(self.processes)
        worker_count = len(self._workers)
        self._may_start.set()
        await self._wait_until_none(
            lambda: [] if self.processes[process_count:] or self._workers[worker_count:] else ["no worker has started"]
        )

    async def _serve(self, service: Any, build_apps: Any) -> None:
        await self._may_start.wait()
        await super()._serve(service, build_apps)

    def is_justified(self, error: FluvialError) -> bool:
        return self._has_lost_system or super().is_justified(error)

    def _list_replacements(self) -> dict[Any, Any]:
        return super()._list_replacements() | {
            list_unmarked_groups: lambda *_: [],  # there is one worker group
            settings_for: lambda *_: self.settings,
            load_proposed_catalog: lambda *_: self.catalog,
            progress: lambda: nullcontext(no_report),
        }

    def _empty(self, systems: Collection[str]) -> None:
        if "kafka" in systems:
            for topic in list(self.brokers.topic_ids):
                self.brokers.delete(topic)
                self.kafka.create(topic, len(self.kafka.topics[topic]))  # simulated sinks would read the old logs
        if "registry" in systems:
            self.registry.clear()
        if "cassandra" in systems:
            for table in list(self.cassandra.tables):
                self.cassandra.execute(f"DROP TABLE {table}")
        if "storage" in systems:
            self._delete_files(self.settings.worker.group)

    def _delete_files(self, folder: str) -> None:
        self.store.files = {path: file for path, file in self.store.files.items() if not path.startswith(folder)}

    async def read_tables(self) -> None:
        """Do nothing: rows go back to older versions here."""

    def _find_unsaved(self) -> Iterator[str]:
        for view in self.catalog.views:
            saved = ViewFolder(open_own_storage(self.settings), view.name).saved
            if saved is None or saved.next_offsets != tuple(log.end for log in self.kafka.topics[view.result_topic]):
                yield f"{view.name} is not saved"
