"""Services notice when Kafka or Cassandra has lost data, write no wrong rows, and name the command that recovers."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from io import BytesIO
from pathlib import Path

import numpy as np
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewPartitions
from fastavro import parse_schema, schemaless_reader

from fluvial.base.cassandra import connected
from fluvial.base.transport.admin import admin_client
from fluvial.base.transport.erased import store_erased
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.registry import Registry
from fluvial.deployment.stores import losses, watch
from fluvial.deployment.stores.losses import StoreLostError, find_losses
from fluvial.deployment.stores.sink_progress import read_sink_progress, write_sink_progress
from fluvial.errors import CheckpointError, ProvisioningError
from fluvial.services.sink import build_sink
from fluvial.services.worker import build_worker
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from support.deployment import BASE, MINUTE, Deployment, create_topics, deployment, reading
from support.messages import read_to_end
from support.settings import configured
from support.transport import committed, eventually, running
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def readings(first: int, end: int) -> list[ProducerRecord]:
    """Return a reading per minute of one sensor."""
    return [ProducerRecord(b"s", reading("s", BASE + i * MINUTE, 1.0, i), partition=0) for i in range(first, end)]


@pytest.fixture
def deployed(cluster_settings: Settings, tmp_path: Path) -> Iterator[Deployment]:
    """Provide a view whose sink has written 30 rows."""
    with deployment(cluster_settings, tmp_path) as both:
        one = replace(both, settings=configured(both.settings, worker={"pipelines": both.minute.name}))
        one.publish(readings(0, 30))
        one.run()
        yield one


def kinds(deployed: Deployment) -> list[tuple[str, str, bool]]:
    return [(loss.kind, loss.topic, loss.stops_services) for loss in find_losses(deployed.settings, deployed.catalog)]


def start_sink(deployed: Deployment) -> None:
    with Registry(deployed.settings.registry) as registry:
        build_sink(deployed.settings, deployed.catalog, registry).close()


def recreate(deployed: Deployment, *topics: str) -> None:
    admin = admin_client(deployed.settings.kafka)
    for deleted in admin.delete_topics(list(topics)).values():
        deleted.result(60)
    until(lambda: not admin.list_topics(timeout=30).topics.keys() & set(topics), 60, "the topics are deleted")
    create_topics(deployed.settings, deployed.catalog)


async def test_lost_kafka_stops_sinks_and_workers_until_the_generation_is_higher(
    deployed: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "CHECK_SECONDS", 0.2)
    checkpoints = checkpoint_topic(deployed.settings.worker.group)
    message = f"topic {deployed.topic} was lost or created again .*affects {deployed.minute.name}.*`fluvial apply`"
    with Registry(deployed.settings.registry) as registry:
        sink = build_sink(deployed.settings, deployed.catalog, registry)
        with pytest.raises(StoreLostError, match=message):
            async with running(sink.app) as writing:
                await asyncio.to_thread(recreate, deployed, deployed.topic, checkpoints)
                await asyncio.wait([writing], timeout=120)
        sink.close()

    await asyncio.to_thread(deployed.publish, readings(28, 40))
    with pytest.raises(StoreLostError, match=message):
        start_sink(deployed)
    with Registry(deployed.settings.registry) as registry, pytest.raises(StoreLostError, match=message):
        async with running(build_worker(deployed.settings, deployed.catalog, registry).app) as working:
            await asyncio.wait([working], timeout=120)
    assert kinds(deployed) == [("topic recreated", deployed.topic, True)]
    assert kinds(replace(deployed, settings=configured(deployed.settings, worker={"generation": 1}))) == []


def test_each_loss_in_kafka_is_told_from_harmless_changes(
    deployed: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "CONFIRM_SECONDS", 0.0)
    keyspace, name, topic = deployed.settings.cassandra.keyspace, deployed.minute.name, deployed.topic
    admin, checkpoints = admin_client(deployed.settings.kafka), checkpoint_topic(deployed.settings.worker.group)
    deployed.publish(readings(30, 40))
    assert kinds(deployed) == []

    # A topic cannot be shortened, so the marks of a longer log stand for a restore from a backup.
    with connected(deployed.settings.cassandra, "write") as session:
        marks = read_sink_progress(session, keyspace, name)
        assert marks.topics[topic].ends == (30, 0)
        for end in (35, 50):  # the log has grown beyond the lost records, or not yet
            longer = {topic: replace(marks.topics[topic], ends=(end, 0))}
            write_sink_progress(session, keyspace, name, replace(marks, topics=marks.topics | longer))
            assert kinds(deployed) == [("log truncated", topic, True)]
        write_sink_progress(session, keyspace, name, marks)

    recreate(deployed, checkpoints)
    assert kinds(deployed) == []
    admin.delete_records([TopicPartition(topic, 0, 5)])[TopicPartition(topic, 0)].result(60)
    assert kinds(deployed) == [("topic recreated", checkpoints, True)]

    deployed.execute("TRUNCATE store_marks")
    start_sink(deployed)
    recreate(deployed, deployed.minute.result_topic)
    start_sink(deployed)
    assert kinds(deployed) == [("topic recreated", deployed.minute.result_topic, False)]

    admin.create_partitions([NewPartitions(topic, 3)])[topic].result(60)
    until(lambda: kinds(deployed) == [("partitions added", topic, True)], 60)


def test_missing_rows_are_reported_until_they_are_back(deployed: Deployment, caplog: pytest.LogCaptureFixture) -> None:
    table, results, lost = deployed.minute.name, deployed.minute.result_topic, [("table lost", "", False)]
    keyspace = deployed.settings.cassandra.keyspace
    with connected(deployed.settings.cassandra, "write", keyspace=keyspace) as session:
        versions = (row[0] for row in session.execute(f"SELECT WRITETIME(count) FROM {table}"))
        rows = list(zip((row.json for row in session.execute(f"SELECT JSON * FROM {table}")), versions, strict=True))

        def insert(backup: list[tuple[str, int]]) -> None:
            for row in backup:
                session.execute(f"INSERT INTO {table} JSON %s USING TIMESTAMP %s", row)

        def restore(backup: list[tuple[str, int]]) -> None:
            session.execute(f"TRUNCATE {table}", timeout=60)
            insert(backup)

        assert kinds(deployed) == []
        restore(rows[:3])
        assert kinds(deployed) == lost

        # The newest rows do not hide the loss of the earlier ones.
        restore([])
        deployed.publish(readings(30, 60))
        deployed.run()
        assert f"table {keyspace}.{table} lacks rows that were written to it" in caplog.text
        assert "`fluvial apply`" in caplog.text
        assert kinds(deployed) == lost

        for part, expected in ((rows[::2], lost), (rows[1::2], [])):
            insert(part)
            start_sink(deployed)
            assert kinds(deployed) == expected

        offsets = {(results, m.partition()): range(100) for m in read_to_end(deployed.settings.kafka, results, 2)}
        store_erased(deployed.settings.kafka, {place: np.array(erased) for place, erased in offsets.items()}, 0)
        restore([])
        assert kinds(deployed) == []


@pytest.mark.extended
async def test_running_worker_publishes_no_final_row_after_partitions_were_added(deployed: Deployment) -> None:
    kafka, results = deployed.settings.kafka, deployed.minute.result_topic
    # The check of a batch and that of a rebalance both stop the worker, and either can come first.
    stopped = pytest.raises((CheckpointError, ProvisioningError), match="has 3 partitions")
    with Registry(deployed.settings.registry) as registry, stopped:
        async with running(build_worker(deployed.settings, deployed.catalog, registry).app) as working:
            await asyncio.to_thread(deployed.publish, readings(30, 31))
            await eventually(lambda: committed(kafka, deployed.settings.worker.group, deployed.topic)[0] == 31, 120)
            admin = admin_client(kafka)
            await asyncio.to_thread(admin.create_partitions([NewPartitions(deployed.topic, 3)])[deployed.topic].result)
            await eventually(lambda: len(admin.list_topics(timeout=30).topics[deployed.topic].partitions) == 3)
            await asyncio.to_thread(deployed.publish, readings(31, 40))
            await asyncio.wait([working], timeout=120)

    schema = parse_schema(dict(deployed.catalog.schema_of(results)))
    rows = [schemaless_reader(BytesIO(message.value()[5:]), schema, None) for message in read_to_end(kafka, results, 2)]
    assert max(row["source_offset"] for row in rows if row["final"]) == 30
