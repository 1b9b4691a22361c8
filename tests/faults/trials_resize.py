"""Resizes on three brokers, under traffic, while workers and commands are killed and suspended.

The application and the checks are those of tests/simulation/test_resizes.py.
"""

import signal
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Producer

from fluvial.base.transport.admin import partition_counts
from fluvial.base.transport.connection import librdkafka_producer_config
from fluvial.base.transport.deployment import read_deployment
from fluvial.base.transport.messages import PlainRecord
from fluvial.base.transport.ranges import read_range
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes.deployed import read_deployed
from fluvial.operations.audit.views.reference import list_rows
from fluvial.operations.cluster import ClusterSpec, LocalCluster
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.testing.inputs import encode_rows
from support.forked import Process
from support.resized_shop import (
    ERASED_CUSTOMER,
    SILENCE_MS,
    VIEWS,
    Fields,
    ResizedShop,
    find_differences,
    write_sql,
)
from support.servers import own_cluster
from support.trials.report import SEED
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.timeout(900)]

PARTITIONS = 2
PATIENCE_SECONDS = 180


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Start three brokers, a node and a registry."""
    spec = ClusterSpec(brokers=3, nodes=1, broker_heap_mb=384, node_heap_mb=512, ports="any")
    with own_cluster(tmp_path_factory.mktemp("resize"), spec) as cluster:
        yield cluster


def read_topic(views: ViewDeployment, topic: str) -> list[PlainRecord]:
    kafka = views.settings.kafka
    ranges = dict.fromkeys(range(partition_counts(kafka, [topic])[topic]), (0, None))
    return [record for _, record in read_range(kafka, topic, ranges)]


@contextmanager
def sending_traffic(views: ViewDeployment, shop: ResizedShop) -> Iterator[None]:
    """Publish one record at a time, and tell the shop its broker time."""
    producer = Producer(librdkafka_producer_config(views.settings.kafka))
    has_ended = threading.Event()
    topics = {name: table.topic for name, table in views.catalog.tables.items()}
    schemas = {topic: views.catalog.schema_of(topic) for topic in topics.values()}
    with Registry(views.settings.registry) as registry:
        schema_ids = {topic: registry.schema_id(f"{topic}-value", schema) for topic, schema in schemas.items()}

    def note_delivery(table: str, fields: Fields, error, message) -> None:
        kind, broker_ms = message.timestamp()
        assert (error, kind) == (None, TIMESTAMP_LOG_APPEND_TIME)
        shop.note_arrival(table, fields, broker_ms)

    def publish(records: Iterable[tuple[str, Fields]]) -> None:
        for table, fields in records:
            topic = topics[table]
            [record] = encode_rows([fields], topic, schemas[topic], schema_ids[topic])
            partition = shop.choose_partition(record.key, len(producer.list_topics(topic, 60).topics[topic].partitions))
            on_delivery = partial(note_delivery, table, fields)
            producer.produce(topic, record.value, record.key, partition, on_delivery=on_delivery)
            assert producer.flush(PATIENCE_SECONDS) == 0
            time.sleep(0.002)

    def publish_until_end() -> None:
        while not has_ended.wait(1.0):
            publish(shop.draw_records(DEFAULT_CLIENTS.now_ms()))

    publish(shop.draw_first_records(DEFAULT_CLIENTS.now_ms() - SILENCE_MS))
    until(
        lambda: shop.have_alerts_begun(views.catalog, partial(read_topic, views)), PATIENCE_SECONDS, "alerts have begun"
    )
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(publish_until_end)
        try:
            yield
        finally:
            has_ended.set()
        sending.result()


class ResizeTrial:
    """Two workers with sinks, and their operator. The processes end with ``stack``."""

    def __init__(self, views: ViewDeployment, shop: ResizedShop, stack: ExitStack) -> None:
        self._views = views
        self._shop = shop
        self._stack = stack
        self._workers = [self._start("run"), self._start("run")]

    def add_partitions(self) -> None:
        views = self._views
        until(lambda: len(self._list_horizons()) == PARTITIONS, PATIENCE_SECONDS, "the orders have checkpoints")
        views.add_partition([table.topic for table in views.catalog.tables.values()])
        self._shop.partition_counts.append(3)
        self._apply(3)

    def undo_with_killed_worker(self) -> None:
        division = read_deployment(self._views.settings).division
        self._kill_apply(4, "resize.after-seals")
        self._workers[0].kill()
        self._workers[0] = self._start("run")
        self._apply(division.tasks)
        assert read_deployment(self._views.settings).division == division

    def finish_with_zombie(self) -> None:
        until(lambda: any(self._list_horizons()), PATIENCE_SECONDS, "orders have expired")
        self._workers[1].send_signal(signal.SIGSTOP)
        self._kill_apply(2, "resize.after-commit")
        self._apply(2)
        self._workers[1].send_signal(signal.SIGCONT)

    def erase(self) -> None:
        self._shop.is_erased = True
        assert self._start("erase", "--key", f"customer={ERASED_CUSTOMER}", "--yes").wait(PATIENCE_SECONDS) == 0

    def check(self) -> None:
        views = self._views
        expected = self._shop.compute_final_rows()

        def list_differences() -> list[str]:
            return list(find_differences(expected, {name: list_rows(views.read(name)) for name in VIEWS}))

        deadline = time.monotonic() + PATIENCE_SECONDS
        while list_differences() and time.monotonic() < deadline:
            time.sleep(2)
        assert [*list_differences(), *self._shop.check_published(views.catalog, partial(read_topic, views))] == []
        assert [worker.poll() for worker in self._workers] == [None, None]

    def _start(self, *arguments: str, **variables: str) -> Process:
        process = self._views.commands.started(*arguments, FLUVIAL_WORKER__CHECKPOINT_SECONDS="3", **variables)
        return self._stack.enter_context(process)

    def _apply(self, tasks: int) -> None:
        assert self._start("apply", FLUVIAL_WORKER__PARALLELISM=str(tasks)).wait(PATIENCE_SECONDS) == 0
        assert read_deployment(self._views.settings).division.tasks == tasks

    def _kill_apply(self, tasks: int, failpoint: str) -> None:
        process = self._start("apply", FLUVIAL_WORKER__PARALLELISM=str(tasks), FLUVIAL_FAILPOINTS=f"{failpoint}=kill")
        process.wait(PATIENCE_SECONDS)
        assert read_deployment(self._views.settings).is_sealed

    def _list_horizons(self) -> list[int]:
        manifests = read_deployed(self._views.settings, ()).manifests.values()
        tables = (manifest.values["components"].get("table:orders") for manifest in manifests)
        return [table["history"].get("horizon_ms", 0) for table in tables if table]


def test_every_published_row_was_true(cluster: LocalCluster, tmp_path: Path) -> None:
    shop = ResizedShop(SEED, PARTITIONS)
    sql = write_sql(retention="1 minute")
    with deployed_views(cluster.settings, tmp_path, sql, partitions=PARTITIONS) as views, ExitStack() as stack:
        trial = ResizeTrial(views, shop, stack)
        with sending_traffic(views, shop):
            trial.add_partitions()
            trial.undo_with_killed_worker()
            trial.finish_with_zombie()
            trial.erase()
        trial.check()
