"""A worker with real threads and one partition in memory: views that are slow or fail leave the others alone."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest import mock

import duckdb
import pytest
from faust.types import TP
from numba.core.compiler_lock import global_compiler_lock

from fluvial import Declaration
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.fetch import batch_of
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.reading import OffsetGoneError
from fluvial.deployment.monitoring.paused_views import find_paused_views
from fluvial.deployment.monitoring.view_costs import find_view_costs
from fluvial.errors import LostFileError
from fluvial.settings import DEFAULT_CLIENTS, KafkaSettings, WorkerSettings
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.checkpoints.keys import StateId, checkpoint_topic
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.views.storage.cache import ViewResourceError
from fluvial.stream_apps.views.storage.workspace import Workspace
from fluvial.stream_apps.worker.app import Worker, WorkerServices
from fluvial.stream_apps.worker.isolation import lane, slowness, supervisor
from fluvial.stream_apps.worker.isolation import suspended as suspended
from fluvial.stream_apps.worker.isolation.stopwatch import Stopwatch
from fluvial.stream_apps.worker.isolation.suspending import suspend
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns
from fluvial.stream_apps.worker.partition_state import PartitionState
from fluvial.stream_apps.worker.stage import PartitionStage
from fluvial.stream_apps.worker.stage_factory import StageFactory
from support.stages import Stages, fetch

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, n BIGINT, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't');
CREATE MATERIALIZED VIEW roots AS SELECT shop, cbrt(n) AS root FROM sales;
CREATE MATERIALIZED VIEW reader AS SELECT shop, root + 1 AS more FROM roots;
CREATE MATERIALIZED VIEW other AS SELECT shop, n + 1 AS more FROM sales;
"""
ENDLESS = "SELECT sum(hash(range)) FROM range(100_000_000_000_000)"


class Partition:
    """``before_roots`` is called with the workspace before each statement of that view."""

    def __init__(self, stages, exits):
        deployment = stages.deployment
        settings = WorkerSettings()
        partitions = dict.fromkeys([*deployment.plans, checkpoint_topic(settings.group)], 1)
        factory = StageFactory(settings, deployment.plans, {}, partitions, DeploymentRecord(0))
        self.app = mock.Mock(add_async_context=exits.enter_async_context, failure=None, fail_stop=mock.AsyncMock())
        self.cpu_seconds = 0.0
        self.watched_seconds = 0.0
        clients = replace(
            DEFAULT_CLIENTS,
            app=mock.Mock(return_value=self.app),
            view_clock=lambda: self.cpu_seconds,
            process_clock=lambda: 0.0,
            create_thread_clock=lambda: lambda: self.watched_seconds,
            read_batch=self.read_batch,
        )
        self.worker = Worker(
            KafkaSettings().with_clients(clients), factory, deployment.writers, WorkerServices([ViewTasks])
        )
        self.worker.publishers._main = mock.Mock()
        self.state = self.worker.context.states[TP("sales", 0)] = PartitionState(stages.new("sales"), "")
        self.stages = stages
        self.log = []
        self.log_start = 0
        self.results = set()
        self.before_roots = None

    async def read_batch(self, tp, offset):
        if offset < self.log_start:
            raise OffsetGoneError(tp, offset)
        return batch_of(fetch(self.state.stage, self.log, offset), offset)

    async def publish(self, output, *_):
        self.results |= list_results(output)
        marks = [mark for part in output if part.topic == "sales" for mark in part.records]
        self.log += [PlainRecord(0, 1, mark.key, None, tuple(mark.headers)) for mark in marks]
        return []

    async def run_until(self, condition):
        state = self.state
        async with asyncio.timeout(60):
            while not condition():
                if state.stage.live_offset < len(self.log):
                    batch = await self.read_batch(state.tp, state.stage.live_offset)
                    await self.worker._scheduler._start(state, [batch], PartitionStage.process)
                await self.worker.flusher.flush_if_due(state)
                self.worker.extension(ViewTasks).write_barriers()
                await asyncio.sleep(0.01)
                self.app.fail_stop.assert_not_called()

    async def sell(self):
        """Return when the view `other` has a further row."""
        rows = self.count_rows("other")
        event = self.stages.deployment.writer("sales").write({"shop": "a", "n": len(self.log), "t": 0})
        self.log.append(PlainRecord(0, 1, b"a", event))
        await self.run_until(lambda: self.count_rows("other") > rows)

    def count_rows(self, view):
        return sum(view in topic for topic, _ in self.results)

    def list_suspended(self):
        return {branch.step.name for branch in self.state.stage.branches if branch.is_suspended}

    def list_paused(self):
        manifests = {StateId("sales", 0, 0): Manifest(0, self.state.stage.state(), {})}
        return {paused.view: paused.reason for paused in find_paused_views(manifests)}

    def list_slow(self):
        manifests = {StateId("sales", 0, 0): Manifest(0, {"usage": self.state.stage.usage.report()}, {})}
        costs = find_view_costs(manifests, ["roots", "reader", "other"])
        return {cost.view: cost.slowed_by for cost in costs if cost.slowed_by}

    async def recover(self):
        """End the fault, and check that the results are those of an undisturbed stage."""
        self.before_roots = None
        rows = self.count_rows("other")
        await self.run_until(lambda: self.count_rows("roots") == self.count_rows("reader") == rows)
        await self.run_until(lambda: all(branch.operator.shares for branch in self.state.stage.branches[1:]))
        stage = self.stages.new("sales")
        assert self.results == list_results(self.worker.path.encode(stage, stage.process(fetch(stage, self.log))))


def list_results(output):
    return {
        (part.topic, value) for part in output if isinstance(part, EncodedColumns) for value in part.values.tolist()
    }


@pytest.fixture(scope="module")
def stages():
    return Stages(Declaration.from_sql(SQL))


@pytest.fixture
async def partition(stages, monkeypatch):
    run = Workspace._run_within_memory

    def run_with_fault(workspace, query, *arguments):
        if "cbrt" in query and (fault := partition.before_roots):
            fault(workspace)
        return run(workspace, query, *arguments)

    monkeypatch.setattr(Workspace, "_run_within_memory", run_with_fault)
    monkeypatch.setattr(suspended, "FIRST_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(lane, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(supervisor, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(supervisor, "MAX_LAP_SECONDS", 0.05)
    async with AsyncExitStack() as exits:
        partition = Partition(stages, exits)
        monkeypatch.setattr("fluvial.stream_apps.worker.publishing.publish_output", partition.publish)
        await partition.sell()
        yield partition


@pytest.mark.parametrize(
    "error",
    [duckdb.OutOfMemoryException("no memory"), MemoryError(), ViewResourceError("no room"), LostFileError("no file")],
)
async def test_a_failing_view_is_paused_with_its_reader_and_resumes(partition, error):
    partition.before_roots = mock.Mock(side_effect=error)
    await partition.sell()
    await partition.run_until(lambda: partition.list_suspended() == {"roots", "reader"})
    await partition.sell()
    assert str(error) in partition.list_paused()["roots"]
    await partition.recover()
    assert not partition.list_paused()


async def test_a_paused_view_whose_records_are_deleted_asks_for_a_rebuild(partition):
    partition.log_start = 1
    partition.before_roots = mock.Mock(side_effect=MemoryError)
    await partition.sell()
    # Listing the paused views takes a snapshot. A view that still runs then would not need the deleted record any more.
    await partition.run_until(lambda: partition.list_suspended() == {"roots", "reader"})
    await partition.run_until(lambda: "apply --rebuild" in partition.list_paused().get("roots", ""))
    await partition.sell()


async def test_an_endless_statement_holds_back_neither_views_nor_checkpoints_nor_the_next_stage(partition, monkeypatch):
    def run_for_ever(workspace):
        partition.watched_seconds += 10
        workspace.run(ENDLESS, [], {})

    partition.before_roots = run_for_ever
    await partition.sell()
    await partition.run_until(lambda: partition.list_suspended() == {"roots", "reader"})
    await partition.sell()
    assert not partition.list_paused()

    partition.before_roots = None
    monkeypatch.setattr(slowness.SlowViews, "_is_slow", lambda *_: False)
    async with partition.state.lock:
        partition.state.stage = partition.stages.restart(partition.state.stage)
        await partition.worker._isolation.review(partition.state)
    await partition.recover()


async def test_a_slow_view_publishes_from_its_lane_and_returns(partition, monkeypatch):
    def take_long(_):
        # The reader has a copy of the statement, and may be refreshed first.
        if partition.state.stage.stopwatch._lap.view == "roots":
            partition.cpu_seconds += 1.5
            partition.before_roots = None

    partition.before_roots = take_long
    await partition.sell()
    await partition.run_until(partition.list_suspended)
    await partition.sell()
    await partition.run_until(lambda: partition.count_rows("reader") == 3)
    assert "other" not in partition.list_suspended()
    assert partition.list_slow() == {"roots": "roots", "reader": "roots"}
    monkeypatch.setattr(slowness.SlowViews, "_is_slow", lambda *_: False)
    await partition.recover()
    await partition.run_until(lambda: not partition.list_slow())


async def test_views_stay_together_in_a_backlog(partition):
    def take_long(_):
        partition.cpu_seconds += 1.5

    await partition.worker._isolation.before_batch(partition.state, mock.Mock(size_bytes=4 << 20))
    partition.before_roots = take_long
    await partition.sell()
    await partition.run_until(lambda: partition.count_rows("reader") == 2)
    assert not partition.list_suspended()


def test_a_stage_whose_views_are_all_suspended_keeps_its_offset():
    stages = Stages(Declaration.from_sql(SQL + "CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM sales"))
    stage = stages.new(stages.deployment.catalog.views[-1].shuffle_topic)
    stage.stopwatch = Stopwatch(DEFAULT_CLIENTS)
    suspend(stage, stage.branches)
    stage.process(replace(fetch(stage, []), next_offset=7))
    restarted = stages.restart(stage)
    assert (restarted.next_offset, restarted.live_offset) == (0, 7)


def test_compiling_a_kernel_is_not_slow():
    clock = mock.Mock(return_value=0)
    stopwatch = Stopwatch(replace(DEFAULT_CLIENTS, view_clock=clock, create_thread_clock=lambda: clock, clock=clock))
    with stopwatch.measuring("view"), global_compiler_lock:
        clock.return_value = 60
        stopwatch.interrupt_after(1)
        stopwatch.set_interrupt(None)
    assert not stopwatch.long_laps


async def test_a_view_that_was_suspended_in_the_checkpoint_shares_its_table_again_without_a_batch(partition):
    state = partition.state
    suspend(state.stage, state.stage.branches[1:])
    with mock.patch(
        "fluvial.stream_apps.worker.stage_state.are_equal", return_value=False
    ):  # a lane writes other files
        state.stage = partition.stages.restart(state.stage)
    assert not any(branch.operator.shares for branch in state.stage.branches)
    await partition.worker.flusher.flush_if_due(state)
    assert all(branch.operator.shares for branch in state.stage.branches[1:])


def test_loading_a_kernel_does_not_advance_a_simulated_clock():
    clock = mock.Mock(return_value=0.0)
    stopwatch = Stopwatch(replace(DEFAULT_CLIENTS, view_clock=clock, measures_costs=False))
    with stopwatch.measuring("view"):
        stopwatch.restart_lap()
        assert clock.call_count == 1


async def test_batches_of_a_backlog_are_decoded_once_and_ahead_of_their_turn(partition):
    stage = partition.state.stage
    write = partition.stages.deployment.writer("sales").write
    first = stage.live_offset
    aggregated = stage.ledger()["other"]["aggregated"]
    values = [b"bad" if n == 2 else write({"shop": "a", "n": n, "t": 0}) for n in range(4)]
    log = partition.log[:first] + [PlainRecord(0, 1, b"a", value) for value in values]
    batches = [batch_of(fetch(stage, log, offset, offset + 1), offset) for offset in range(first, len(log))]
    for batch in batches:
        batch.log_end = len(log)
    stage.validate = mock.Mock(wraps=stage.validate)
    stage.validate_ahead = mock.Mock(wraps=stage.validate_ahead)
    await asyncio.gather(
        *(partition.worker._scheduler._start(partition.state, [one], PartitionStage.process) for one in batches)
    )
    partition.app.fail_stop.assert_not_called()
    assert (stage.validate.call_count, stage.validate_ahead.call_count) == (4, 3)
    assert (stage.dead_lettered, stage.ledger()["other"]["aggregated"]) == (1, aggregated + 3)
    assert not stage._validated_ahead
