"""When a worker marks its views: a bounded run until all rows are published, and a live one as soon as it has time."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest
from faust.types import TP

from fluvial import Declaration
from fluvial.base.transport.deployment import DeploymentRecord, Rebuild
from fluvial.base.transport.fetch import batch_of
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.publisher import LINGER_MS, MAX_IN_FLIGHT_RECORDS
from fluvial.settings import DEFAULT_CLIENTS, KafkaSettings, WorkerSettings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.views.scheduling.tasks import ViewTasks
from fluvial.stream_apps.worker.app import Worker, WorkerServices
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.partition_state import PartitionState, start_task
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.stream_apps.worker.tasks.early_checkpoints import EarlyCheckpoints
from support.stages import Stages

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL) WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW shops AS SELECT shop FROM sales;
"""


def new_worker(deployment, stage):
    """Return a worker without a connection, to which the partition of a stage is assigned."""
    settings = WorkerSettings()
    partitions = dict.fromkeys([*deployment.plans, checkpoint_topic(settings.group)], 1)
    factory = StageFactory(settings, deployment.plans, {}, partitions, DeploymentRecord(0))
    app = mock.Mock(add_async_context=mock.AsyncMock(), failure=None)
    clients = replace(DEFAULT_CLIENTS, app=mock.Mock(return_value=app), publisher=mock.Mock())
    worker = Worker(KafkaSettings().with_clients(clients), factory, deployment.writers, WorkerServices([ViewTasks]))
    worker.context.states[TP(stage.plan.topic, stage.partition)] = PartitionState(stage, "")
    return worker


def test_a_view_is_dirty_until_the_mark_of_the_timer_is_read():
    stages = Stages(Declaration.from_sql(SQL))
    stage = stages.new("sales")
    worker = new_worker(stages.deployment, stage)
    event = stages.deployment.writer("sales").write({"shop": "a", "event_time": 0})
    stage.process(columns_of("sales", 0, [PlainRecord(0, 0, b"a", event)], 1))

    [mark] = stage.flush(Flush(FlushReason.TIMER, 1.0)).marks
    assert asyncio.run(worker.extension(ViewTasks).mark_dirty_views())

    stage.process(columns_of("sales", 0, [PlainRecord(1, 0, mark.key, None, mark.headers)], 2))
    assert not asyncio.run(worker.extension(ViewTasks).mark_dirty_views())


async def test_a_bounded_run_holds_back_neither_marks_nor_many_records():
    stages = Stages(Declaration.from_sql(SQL))
    worker = new_worker(stages.deployment, stages.new("sales"))

    worker.prepare_bounded_run()
    await worker.extension(ViewTasks).mark_dirty_views()

    options = worker.context.clients.publisher.call_args.kwargs
    assert worker.app.fetch_options.min_bytes == 1
    assert options["linger_ms"] < LINGER_MS
    assert options["max_in_flight"] < MAX_IN_FLIGHT_RECORDS


@pytest.mark.parametrize(
    ("has_spare_time", "log_end", "marks"), [(True, 1, 1), (False, 1, 0), (True, 9, 0)], ids=["idle", "busy", "backlog"]
)
async def test_a_live_view_waits_for_the_timer_only_under_load(has_spare_time, log_end, marks):
    stages = Stages(Declaration.from_sql(SQL))
    worker = new_worker(stages.deployment, stages.new("sales"))
    tasks = worker.extension(ViewTasks)
    worker.context.cpu_budget = mock.Mock(has_spare_time=lambda: has_spare_time)
    tasks._early_flush = mock.Mock()
    worker.publishers._main = mock.AsyncMock()
    worker.publishers._main.publish_records.side_effect = lambda *_: asyncio.sleep(0)
    event = stages.deployment.writer("sales").write({"shop": "a", "event_time": 0})
    batch = batch_of(columns_of("sales", 0, [PlainRecord(0, 0, b"a", event)], 1), 0)
    batch.log_end = log_end
    stream = mock.MagicMock()
    stream.__aiter__.return_value = [batch]

    await worker._scheduler.consume(stream)
    await worker.finish()
    assert tasks._early_flush.fire.called == (log_end == 1)

    await tasks._flush_early()
    await worker.finish()
    assert worker.publishers._main.publish_records.await_count == marks


@pytest.mark.parametrize("has_spare_time", [True, False])
def test_a_mark_that_comes_with_its_records_refreshes_only_views_without_a_lag(has_spare_time):
    stages = Stages(Declaration.from_sql(SQL + "CREATE MATERIALIZED VIEW later WITH (lag = '1 hour') AS FROM sales;"))
    stage = stages.new("sales")
    worker = new_worker(stages.deployment, stage)
    worker.context.cpu_budget = mock.Mock(has_spare_time=lambda: has_spare_time)
    event = stages.deployment.writer("sales").write({"shop": "a", "event_time": 0})

    marks = worker.extension(ViewTasks).list_marks_for_packs("sales", {0, 1})
    records = [PlainRecord(0, 1, b"a", event), *(PlainRecord(1, 1, mark.key, None, mark.headers) for mark in marks)]
    output = stage.process(columns_of("sales", 0, records, len(records)))

    assert [changes.view.name for changes in output.changes] == (["shops"] if has_spare_time else [])


@pytest.mark.parametrize("ending", ["mark", "hand-over"])
async def test_the_events_of_a_dirty_view_wait_for_its_mark(ending, monkeypatch):
    monkeypatch.setattr("fluvial.stream_apps.views.scheduling.tasks.MARK_DELAY_SECONDS", 3600)
    stages = Stages(Declaration.from_sql(SQL))
    stage = stages.new("sales")
    worker = new_worker(stages.deployment, stage)
    worker.publishers._main = mock.AsyncMock()
    worker.publishers._main.publish.side_effect = lambda *_, **__: asyncio.sleep(0)
    monkeypatch.setattr(type(worker.metrics), "batch", mock.Mock())
    event = stages.deployment.writer("sales").write({"shop": "a", "event_time": 0})

    async def deliver(record):
        stream = mock.MagicMock()
        stream.__aiter__.return_value = [batch_of(columns_of("sales", 0, [record], record.offset + 1), record.offset)]
        await worker._scheduler.consume(stream)
        await asyncio.sleep(0)

    await deliver(PlainRecord(0, 0, b"a", event))
    await worker.finish()
    await deliver(PlainRecord(1, 0, b"a", event))
    await deliver(PlainRecord(2, 0, b"a", event))
    assert not worker.context.list_states()[0].waiting_is_due.is_set()
    if ending == "mark":
        [mark] = stage.flush(Flush(FlushReason.TIMER, 1.0)).marks
        await deliver(PlainRecord(3, 0, mark.key, None, mark.headers))
    else:
        worker.app.drain_seconds = 30
        worker._hand_over._write_group = mock.AsyncMock()
        await worker._on_revoked(frozenset(worker.stages))
    await worker.finish()

    sizes = [call.args[1].records for call in worker.metrics.batch.call_args_list]
    assert sizes == ([1, 3] if ending == "mark" else [1])


def start_dirty_worker():
    """Return a worker with an unpublished row, its partition, and a function that reads the mark for that row."""
    stages = Stages(Declaration.from_sql(SQL))
    stage = stages.new("sales")
    worker = new_worker(stages.deployment, stage)
    event = stages.deployment.writer("sales").write({"shop": "a", "event_time": 0})
    stage.process(columns_of("sales", 0, [PlainRecord(0, 0, b"a", event)], 1))
    [mark] = stage.flush(Flush(FlushReason.TIMER, 1.0)).marks
    records = columns_of("sales", 0, [PlainRecord(1, 0, mark.key, None, mark.headers)], 2)
    return worker, worker.context.list_states()[0], lambda: stage.process(records)


async def test_a_worker_commits_as_soon_as_kafka_has_all_rows():
    worker, state, read_mark = start_dirty_worker()
    for commits, process in enumerate([lambda: None, read_mark]):
        process()
        delivery = start_task(asyncio.sleep(0), state.unfinished)
        worker.extension(ViewTasks).on_batch(state)
        assert not worker.app.early_commit.fire.called
        await delivery
        assert worker.app.early_commit.fire.call_count == commits


@pytest.mark.parametrize(("former_status", "checkpoints"), [("paused", 1), ("log", 0)])
async def test_a_new_rebuild_gets_a_checkpoint_as_soon_as_it_has_caught_up(former_status, checkpoints):
    worker, _, read_mark = start_dirty_worker()
    former, present = (
        DeploymentRecord(rebuilds={"shops": Rebuild("", 1, status=status)}) for status in (former_status, "log")
    )
    worker.context.factory = replace(worker.context.factory, deployment=present)
    writer = mock.AsyncMock()
    early = EarlyCheckpoints(worker.context, writer)
    early.follow_revision(former)

    await early._write_if_idle()
    assert not writer.write_if_due.called
    read_mark()
    await early._write_if_idle()
    assert writer.write_if_due.call_count == checkpoints
