"""Commands overlap at each failpoint, under traffic and after events have expired. In the end, the views equal DuckDB."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from fluvial.base.transport.command_lease import find_running_command
from fluvial.base.transport.deployment import deployment_topic
from fluvial.cli import change, erase, init, storage
from fluvial.deployment.provision import lease
from fluvial.errors import LeaseHeldError, LeaseLostError
from fluvial.operations.apply.planning.plan import plan_changes
from fluvial.operations.erase.deletion import EventDeletion
from fluvial.settings import merge_settings
from fluvial.testing.loop import Process, current_process
from fluvial.testing.simulation import WORKERS_GROUP
from support.simulated import blocking
from support.simulated.resizes import Resizes

pytestmark = pytest.mark.extended

REBUILD_FAILPOINTS = (
    "apply.after-seed",
    "checkpoint.amid-chunks",
    "checkpoint.between-chunks-and-manifest",
    "checkpoint.between-manifest-and-clean-up",
    "lease.before-commit",  # all seeds are stored, and no record names them yet
    "apply.after-alterations",
    "restore.amid-rows",
    "apply.after-start",
    "apply.before-release",
)
RESIZE_FAILPOINTS = ("checkpoint.amid-chunks", "lease.before-commit", "resize.after-seals", "resize.after-commit")


class OverlappingCommands(Resizes):
    """Its only faults are the commands. ``failpoints`` are those at which the first one stands still."""

    def __init__(self, step, failpoints):
        super().__init__(4, [step], partitions=2)
        self.plan = replace(self.plan, faults=(), duration=0.0, failpoint_probability=0.0)
        self.failpoints = list(failpoints)
        self._first_process = None
        self._is_suspended = False
        self._stops = asyncio.Queue()

    def find_violations(self):
        """The checks of all published rows allow no rebuild."""
        return self._list_failures() or list(self._find_differences(self._shop.compute_final_rows()))

    async def _overlap_rebuild(self):
        await self._refuse_others(partial(change.apply, rebuild=["orders"], yes=True))

    async def _overlap_resize(self):
        self._set_parallelism(3)
        await self._refuse_others(partial(change.apply, yes=True))

    async def _suspend_rebuilds(self):
        while self.failpoints:
            await self._take_over(partial(change.apply, rebuild=["orders"], yes=True))

    async def _suspend_resizes(self):
        while self.failpoints:
            self._choose_tasks()
            await self._take_over(partial(change.apply, yes=True))

    async def _refuse_others(self, command):
        """The first command is only slow, so it keeps renewing its lease."""
        other_commands = [
            partial(change.apply, yes=True),
            partial(erase.erase, key="customer=nobody", yes=True),
            partial(storage.restore, yes=True),
            partial(EventDeletion(self.settings, self.catalog, "orders").run, None),
            init.init,
        ]
        first = self._start_first(command)
        while await self._wait_for_stop():
            state = self._read_state()
            for other_command in other_commands:
                error = await self._start_command(other_command).ended
                assert isinstance(error, LeaseHeldError), error
                assert error.message.startswith("`fluvial apply` (")
            await self._run("plan", self._require_running_apply)
            assert self._read_state() == state
            first.resume()
        assert isinstance(first.ended.result(), SystemExit), first.ended.result()
        await self._run("plan", self._require_finished_change)

    async def _take_over(self, command):
        """The first command is suspended with all its threads, and wakes when a second one has ended."""
        self._is_suspended = True
        zombie = self._start_first(command)
        assert await self._wait_for_stop(), zombie.ended.result()
        self._first_process = None
        await self._run("apply", partial(change.apply, yes=True))
        state = self._read_state()
        zombie.resume()
        error = await zombie.ended
        assert isinstance(error, LeaseLostError), error
        assert self._read_state() == state
        await self._run("plan", self._require_finished_change)

    def _start_first(self, command):
        self._first_process = self._start_command(command)
        self._first_process.ended.add_done_callback(lambda _: self._first_process and self._stops.put_nowait(None))
        return self._first_process

    def _start_command(self, command):
        process = Process(self.loop, f"command#{len(self.processes)}")
        self.processes.append(process)
        process.start(partial(self._run_to_end, process, command))
        return process

    async def _wait_for_stop(self):
        """Return the failpoint at which the first command stands, once its requests have arrived. None if it has ended."""
        failpoint = await self._stops.get()
        await asyncio.sleep(1)
        return failpoint

    def _reach_failpoint(self, name):
        process = current_process()
        if process is self._first_process and name in self.failpoints and not process.paused:
            self.trace.note(f"{process.name} stands still at {name}")
            self.failpoints.remove(name)
            self._stops.put_nowait(name)
            process.pause()
            blocking.sleep(0)

    def has_running_threads(self, process):
        return not (process.paused and self._is_suspended)

    def _read_state(self):
        """Return what only commands change: the records of the deployment, the topics, the tables and the seeds."""
        [log] = self.kafka.topics[deployment_topic(WORKERS_GROUP)]
        checkpoint_logs = self.kafka.topics[f"{WORKERS_GROUP}.checkpoints"]
        return (
            [record.offset for record in log.records if record.key.startswith((b"deployment", b"operation"))],
            dict(self.brokers.topic_ids),
            dict(self.cassandra.tables),
            [record.key for one in checkpoint_logs for record in one.records if b"@archive|" in record.key],
        )

    def _require_running_apply(self):
        assert find_running_command(self.settings).command == "fluvial apply"

    def _require_finished_change(self):
        assert find_running_command(self.settings) is None
        assert plan_changes(self.settings, self.catalog).changes == ()

    def _list_replacements(self):
        return super()._list_replacements() | {merge_settings: lambda *_: self.settings}


@pytest.mark.trial
@pytest.mark.parametrize(
    ("step", "failpoints"),
    [
        ("overlap rebuild", REBUILD_FAILPOINTS),
        ("overlap resize", RESIZE_FAILPOINTS),
        ("suspend rebuilds", REBUILD_FAILPOINTS),
        ("suspend resizes", RESIZE_FAILPOINTS),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_only_one_command_changes_the_deployment(step, failpoints, monkeypatch):
    monkeypatch.setattr(lease, "WAIT_SECONDS", 0)
    deployment = OverlappingCommands(step, failpoints)
    try:
        deployment.run()
    finally:
        print(*deployment.trace.lines, sep="\n")

    assert deployment.find_violations() == []
    assert deployment.failpoints == []
