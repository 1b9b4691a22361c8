"""A batch that outlasts a hand-over neither ends its worker nor changes a result, unless it is stuck."""

import asyncio
import os
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import OFFSET_END, TopicPartition
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.registry import Registry
from fluvial.services.worker import build_worker
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.settings import configured
from support.transport import committed, eventually, failure_of, running
from support.view_deployments import deployed_views

pytestmark = [pytest.mark.integration, pytest.mark.extended, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

NOON = datetime(2024, 3, 30, 12, tzinfo=UTC)
STALL_SECONDS = 12
SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, pieces BIGINT)
WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW shops AS SELECT shop, count(*) AS sales, median(pieces) AS typical FROM sales GROUP BY ALL;
CREATE MATERIALIZED VIEW sizes AS SELECT pieces % 5 AS size, count(*) AS sales FROM sales GROUP BY ALL;
"""
STUCK_WORKER = """
import runpy, threading
from fluvial.services import lifecycle
from fluvial.stream_apps.worker.batches.path import BatchPath
lifecycle.EXIT_SECONDS = 1
BatchPath._run_stage = lambda *_: threading.Event().wait()
runpy.run_module("fluvial", run_name="__main__")
"""


class SlowWorker:
    """A worker whose batches of sales last until `may_finish` is set. ``while_waiting`` is called with their flow."""

    def __init__(self, views, registry, monkeypatch, while_waiting):
        settings = configured(views.settings, worker={"stall_seconds": STALL_SECONDS})
        self.worker = build_worker(settings, views.catalog, registry)
        self.app = self.worker.app
        self.app.drain_seconds = 3
        self.may_finish = threading.Event()
        self.waiting_partitions = set()
        process = ViewOperator.process

        def process_slowly(operator, flow):
            process(operator, flow)
            threads = self.worker.path.threads
            if threading.current_thread() not in threads.pool._threads | threads.own_thread._threads:
                return
            self.waiting_partitions.add(flow.records.partition)
            try:
                while not self.may_finish.wait(0.05):
                    while_waiting(flow)
            finally:
                self.waiting_partitions.discard(flow.records.partition)

        monkeypatch.setattr(ViewOperator, "process", process_slowly)


def publish_sales(views):
    numbers = range(views.published, views.published + 100)
    views.published += len(numbers)
    sales = [{"shop": "abcdefg"[n % 7], "event_time": NOON + timedelta(seconds=n), "pieces": n} for n in numbers]
    views.publish("sales", sales)


@pytest.fixture(scope="module")
def views(cluster_settings, tmp_path_factory):
    """A deployment whose first sales are only in its checkpoints."""
    with deployed_views(cluster_settings, tmp_path_factory.mktemp("views"), SQL, is_upgraded=True) as views:
        views.published = 0
        publish_sales(views)
        views.catch_up()
        admin = AdminClient(librdkafka_config(views.settings.kafka))
        ends = [TopicPartition(views.catalog.tables["sales"].topic, partition, OFFSET_END) for partition in range(2)]
        for deletion in admin.delete_records(ends).values():
            deletion.result(60)
        yield views


@pytest.fixture
def run_scenario(views, monkeypatch):
    """Run a scenario with a slow and an ordinary worker. Afterwards, all views must equal SQL."""

    async def run_workers(scenario, while_waiting):
        with Registry(views.settings.registry) as registry:
            other = build_worker(views.settings, views.catalog, registry)
            slow = SlowWorker(views, registry, monkeypatch, while_waiting)
            try:
                await scenario(slow, other)
            finally:
                slow.may_finish.set()

    def run(scenario, while_waiting=lambda flow: flow.report_progress()):
        publish_sales(views)
        asyncio.run(run_workers(scenario, while_waiting))
        views.catch_up()
        assert views.differences() == {}

    return run


def test_slow_worker_keeps_one_partition_and_drops_the_other(views, run_scenario, caplog):
    def read_committed():
        return committed(views.settings.kafka, views.settings.worker.group, views.catalog.tables["sales"].topic, 2)

    async def scenario(slow, other):
        async with running(slow.app):
            await eventually(lambda: len(slow.waiting_partitions) == 2)
            await asyncio.to_thread(publish_sales, views)
            async with running(other.app):
                await eventually(lambda: bool(other.stages))
                await eventually(lambda: len(slow.waiting_partitions) == 1)
                await asyncio.to_thread(publish_sales, views)
                # So many reports take longer than a stall may.
                await eventually(lambda: caplog.text.count("the hand-over is slow") > 9)
                slow.may_finish.set()
                await eventually(lambda: sum(read_committed()) >= views.published)

    run_scenario(scenario)
    assert "sales[1] waiting in BatchScheduler._handle > BatchPath.process" in caplog.text


def test_slow_worker_stops_without_an_error(run_scenario):
    async def scenario(slow, _):
        async with running(slow.app):
            await eventually(lambda: bool(slow.waiting_partitions))
        await eventually(lambda: not slow.waiting_partitions)

    run_scenario(scenario)


def test_stuck_worker_ends(run_scenario):
    async def scenario(stuck, other):
        failure = asyncio.create_task(failure_of(stuck.app))
        await eventually(lambda: bool(stuck.waiting_partitions))
        async with running(other.app):
            assert f"no progress for {STALL_SECONDS} s in a hand-over" in str(await failure)

    run_scenario(scenario, while_waiting=lambda flow: None)


@pytest.mark.trial
def test_stuck_thread_does_not_keep_its_process_alive(views):
    publish_sales(views)
    variables = {**os.environ, **views.commands.environment, "FLUVIAL_WORKER__STALL_SECONDS": "2"}
    command = [sys.executable, "-c", STUCK_WORKER, "worker"]
    process = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=300, check=False)
    assert process.returncode == 1
    assert "no progress for 2 s" in process.stderr
