"""Records deleted before they were read: the service stops and reports them, and skips them only if configured."""

import asyncio
import signal
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from fluvial.base.diagnostics.progress import ProgressUpdate
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.gaps import AcceptedGaps, MissingOffsetsError
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.base.transport.registry import Registry
from fluvial.deployment.ledger.balance import LedgerLine, read_ledger
from fluvial.errors import CheckpointError
from fluvial.services.together import run_until_caught_up
from fluvial.services.worker import build_worker
from fluvial.settings import CassandraSettings, KafkaSettings, Settings
from support.commands import Commands, environment
from support.deployment import BASE, Deployment, deployment, isolated_pipeline, reading, reading_record, sample_records
from support.metrics_port import Scrape, free_port, get, scrape
from support.running_sink import (
    MINUTE_TARGET,
    SENSOR_MINUTE,
    encoded,
    minute_columns,
    publish,
    running_sink,
    shipped_tables,
)
from support.transport import committed, eventually, fresh_topic, group_id, running

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

START = 29_453_760 * MINUTE_MS


def delete_before(kafka: KafkaSettings, topic: str, offset: int) -> None:
    admin = AdminClient(librdkafka_config(kafka))
    for deleted in admin.delete_records([TopicPartition(topic, 0, offset)]).values():
        deleted.result(30)


def readings(first: int, count: int) -> list[ProducerRecord]:
    """Return readings at intervals of ten seconds."""
    times = [(i, START + 10_000 * i) for i in range(first, first + count)]
    return [ProducerRecord(b"s1", reading("s1", t, float(i), i), timestamp=t) for i, t in times]


def commands(isolated: Deployment, folder: Path) -> Commands:
    return Commands(
        environment(isolated.settings),
        folder,
    )


def test_recreated_topic_requires_a_higher_generation(kafka: KafkaSettings, tmp_path: Path) -> None:
    with isolated_pipeline(kafka, tmp_path) as isolated:
        isolated.publish(readings(0, 20))
        isolated.process()
        admin = AdminClient(librdkafka_config(kafka))
        admin.delete_topics([isolated.topic])[isolated.topic].result(30)
        remade = False
        while not remade:  # the deletion takes a moment
            remade = admin.create_topics([NewTopic(isolated.topic, 1, 1)])[isolated.topic].exception(30) is None
        isolated.publish(readings(20, 40))  # so that offset 20 is there again
        error = commands(isolated, tmp_path).run("worker", "--from-available", "all", code=1).err
        assert f"topic {isolated.topic} was deleted and created again since the checkpoint of its partition 0" in error
        assert "`fluvial apply`" in error


async def test_worker_stops_if_its_topic_is_recreated(kafka: KafkaSettings, tmp_path: Path) -> None:
    with isolated_pipeline(kafka, tmp_path) as isolated, Registry(isolated.settings.registry) as registry:
        group = isolated.settings.worker.group
        await asyncio.to_thread(isolated.publish, readings(0, 20))
        app = build_worker(isolated.settings, isolated.catalog, registry).app
        app.conf.consumer_metadata_max_age_ms = 1000
        with pytest.raises(CheckpointError, match=f"{isolated.topic} was deleted and created again"):
            async with running(app) as working:
                await eventually(lambda: committed(kafka, group, isolated.topic)[0] >= 20, 120)
                admin = AdminClient(librdkafka_config(kafka))
                await asyncio.to_thread(admin.delete_topics([isolated.topic])[isolated.topic].result, 30)
                await eventually(lambda: not app.consumer.assignment(), 120)
                await asyncio.to_thread(
                    admin.create_topics([NewTopic(isolated.topic, 1, 1)])[isolated.topic].result, 30
                )
                await asyncio.to_thread(isolated.publish, readings(20, 40))  # so that offset 20 is there again
                await asyncio.wait([working], timeout=120)


def test_added_partitions_require_a_higher_generation(kafka: KafkaSettings, tmp_path: Path) -> None:
    with isolated_pipeline(kafka, tmp_path) as isolated:
        isolated.publish(readings(0, 20))
        isolated.process()
        admin = AdminClient(librdkafka_config(kafka))
        admin.create_partitions([NewPartitions(isolated.topic, 2)])[isolated.topic].result(30)
        error = commands(isolated, tmp_path).run("worker", code=1).err
        assert f"topic {isolated.topic} has 2 partitions now; it had 1 at the checkpoint of its partition 0" in error
        assert "`fluvial apply`" in error


async def test_sink_reports_deleted_records_and_skips_them_if_configured(
    kafka: KafkaSettings, cassandra: CassandraSettings
) -> None:
    declared, target = SENSOR_MINUTE.result_topic, MINUTE_TARGET
    rows = encoded(declared, minute_columns([("s", START + i * MINUTE_MS, 1.0, 0, i) for i in range(30)]))
    group = group_id()
    with shipped_tables(cassandra) as keyspace, fresh_topic(kafka) as topic:
        publish(kafka, topic, rows[:10])
        async with running_sink(kafka, keyspace, topic, declared, target, group=group) as sink:
            await sink.catch_up()
        publish(kafka, topic, rows[10:])
        delete_before(kafka, topic, 15)
        with pytest.raises(MissingOffsetsError, match=r"offset 10: .* 5 offsets were deleted unread") as stopped:
            async with running_sink(kafka, keyspace, topic, declared, target, group=group) as sink:
                await eventually(lambda: sink.sink.app.failure is not None)
        assert "`fluvial plan`" in stopped.value.hint
        assert committed(kafka, group, topic) == [10]
        chosen = AcceptedGaps([f"{topic}:0"])
        async with running_sink(kafka, keyspace, topic, declared, target, group=group, from_available=chosen) as sink:
            await sink.catch_up()
            assert sink.sink.counts.read == 15


@pytest.mark.extended
def test_bounded_run_skips_configured_gaps_and_serves_metrics(cluster_settings: Settings, tmp_path: Path) -> None:
    port = free_port()
    watch = cluster_settings.watch.model_copy(update={"port": port})
    scrapes: list[Scrape] = []

    def look(step: ProgressUpdate) -> None:
        if step.subject == "sink":
            assert get(port, "/healthz")[0] == 200
            scrapes.append(scrape(port))

    def interrupt(step: ProgressUpdate) -> None:
        if step.subject == "sink":
            signal.raise_signal(signal.SIGINT)

    def read_first_partition() -> list[LedgerLine]:
        return [line for line in read_ledger(settings, d.catalog) if (line.topic, line.partition) == (topic, 0)]

    with deployment(cluster_settings, tmp_path) as d:
        settings, topic = d.settings.model_copy(update={"watch": watch}), d.topic
        d.publish(sample_records())
        assert not asyncio.run(run_until_caught_up(d.settings, d.catalog, interrupt))
        d.publish([reading_record("s0", BASE + number, 1.0, 2_000 + number, 0) for number in range(30)])
        [(covered, end)] = {(line.covered, line.end) for line in read_first_partition()}
        delete_before(settings.kafka, topic, end - 10)
        with pytest.raises(MissingOffsetsError, match="offsets were deleted unread"):
            asyncio.run(run_until_caught_up(settings, d.catalog))
        assert asyncio.run(run_until_caught_up(settings, d.catalog, look, AcceptedGaps([f"{topic}:0"])))
        lines = read_first_partition()
    assert [line.covered >= end for line in lines] == [True, True]  # the workers add marks
    assert {line.skipped for line in lines} == {end - 10 - covered}
    assert scrapes[-1].value("fluvial_worker_records_total", topic=topic) > 0
    assert scrapes[-1].value("fluvial_sink_rows_total") > 0
    assert get(port, "/healthz")[0] == 0


async def test_new_sink_stops_at_deleted_rows_and_detects_later_gaps(
    kafka: KafkaSettings, cassandra: CassandraSettings
) -> None:
    declared, target = SENSOR_MINUTE.result_topic, MINUTE_TARGET
    rows = encoded(declared, minute_columns([("s", START + i * MINUTE_MS, 1.0, 0, i) for i in range(30)]))
    group = group_id()
    with shipped_tables(cassandra) as keyspace, fresh_topic(kafka, partitions=2) as topic:
        publish(kafka, topic, rows[:10])
        async with running_sink(kafka, keyspace, topic, declared, target, group=group, partitions=2) as sink:
            await sink.catch_up()
        delete_before(kafka, topic, 5)
        with pytest.raises(MissingOffsetsError, match=r"\[0\] from offset 0: .* 5 offsets were deleted"):
            async with running_sink(kafka, keyspace, topic, declared, target, group=group_id()) as sink:
                await eventually(lambda: sink.sink.app.failure is not None)
        # The partition that was empty has a committed offset as well.
        publish(kafka, topic, rows[10:20], partition=1)
        admin = AdminClient(librdkafka_config(kafka))
        admin.delete_records([TopicPartition(topic, 1, 4)])[TopicPartition(topic, 1)].result(30)
        with pytest.raises(MissingOffsetsError, match=r"\[1\] from offset 0: .* 4 offsets were deleted"):
            async with running_sink(kafka, keyspace, topic, declared, target, group=group) as sink:
                await eventually(lambda: sink.sink.app.failure is not None)
