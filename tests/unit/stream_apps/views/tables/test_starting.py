"""Workers finish a long conversion, and keep storing the tables that they can."""

import asyncio
import threading
from unittest import mock

import pytest
from faust.types import TP

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.gaps import MissingOffsetsError
from fluvial.deployment.changes.services import settings_without
from fluvial.services.overtaken import run_without_overtaken
from fluvial.settings import KafkaSettings, Settings, WorkerSettings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from fluvial.stream_apps.worker.assignment import Assignment
from fluvial.stream_apps.worker.first_offsets import TableLogs
from fluvial.stream_apps.worker.stage_factory import StageFactory
from support.view_recordings import ViewWorker, deploy

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't');
CREATE TABLE visits (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 't');
CREATE MATERIALIZED VIEW shops AS SELECT shop FROM sales;
"""


@pytest.mark.parametrize(("owner", "remaining"), [("shops", "sales,visits"), ("table:sales", "visits")])
def test_views_depend_on_tables_but_not_the_reverse(owner, remaining):
    assert settings_without(Settings(), deploy(SQL).catalog, [owner]).worker.pipelines == remaining


async def test_an_overtaken_table_gets_one_chance_to_continue_from_its_views():
    service = mock.AsyncMock(side_effect=MissingOffsetsError((), "", ["table:sales"]))
    with pytest.raises(MissingOffsetsError):
        await run_without_overtaken(Settings(), deploy(SQL).catalog, service)
    assert [call.args[0].worker.pipelines for call in service.call_args_list] == ["", "", "visits"]


def test_an_accepted_gap_is_part_of_the_history():
    stage = ViewWorker(SQL).stages["sales", 0]
    stage.skip(7, 7)
    assert stage.state()["components"]["table:sales"]["history"]["missing_records"] == 7


async def test_a_restore_outlasts_the_time_limit_of_a_rebalance():
    barrier = threading.Barrier(2, timeout=60)

    def read_start_slowly(topic, partition):
        barrier.wait()
        barrier.wait()
        return 0

    store = CheckpointStore(KafkaSettings(), "checkpoints", 1, lambda spans: iter(()))
    writer = mock.Mock(store=store, publisher=mock.AsyncMock(), id_of=lambda tp: StateId(*tp, 0))
    logs = TableLogs(mock.Mock(side_effect=read_start_slowly))
    factory = StageFactory(
        WorkerSettings(), deploy(SQL).plans, {"sales": mock.Mock()}, {"sales": 1}, DeploymentRecord(), table_logs=logs
    )
    app = mock.Mock(should_stop=False)
    context = mock.Mock(states={}, stages={}, app=app, factory=factory, clients=writer.clients)
    assignment = Assignment(context, writer, None, None)
    partitions = frozenset([TP("sales", 0)])

    update = asyncio.create_task(assignment.update(partitions))
    await asyncio.to_thread(barrier.wait)
    update.cancel()
    await asyncio.gather(assignment.update(partitions), asyncio.to_thread(barrier.wait))
    assert assignment.context.states.keys() == partitions
    assert logs.read_start.call_count == 1
