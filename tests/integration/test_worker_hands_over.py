"""A stopped worker hands over its partitions so that nothing is read twice."""

import asyncio
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.formats.durations import MINUTE_MS
from fluvial.base.transport.app import FetchOptions
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.publisher import ProducerRecord, Publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.ledger.balance import read_ledger
from fluvial.services.worker import build_worker
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.keys import checkpoint_topic
from fluvial.stream_apps.worker.app import Worker
from fluvial.stream_apps.worker.batches.path import BatchPath
from fluvial.stream_apps.worker.stage import PartitionStage
from support.deployment import Deployment, isolated_pipeline, reading
from support.messages import read_to_end
from support.transport import change_topic_setting, committed, eventually, running

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

START = 29_453_760 * MINUTE_MS
RECORDS, CHUNK = 3_000, 30


def small_fetches(isolated: Deployment, registry: Registry) -> Worker:
    """Return a worker that gets a few records at a time."""
    worker = build_worker(isolated.settings, isolated.catalog, registry)
    worker.app.fetch_options = FetchOptions(2_000)
    worker.app.conf.broker_heartbeat_interval = 0.5
    return worker


def count_events(isolated: Deployment) -> int:
    """Return how many records before the committed offset are events, and not marks."""
    kafka = isolated.settings.kafka
    [end] = committed(kafka, isolated.settings.worker.group, isolated.topic)
    return sum(one.offset() < end and one.value() is not None for one in read_to_end(kafka, isolated.topic, 1))


async def test_successor_of_a_stopped_worker_reads_nothing_again(
    kafka: KafkaSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    handled: list[tuple[int, int]] = []
    run_stage = BatchPath._run_stage

    def noted(self: BatchPath, stage: PartitionStage, batch: FetchedBatch, step: Any) -> Any:
        handled.append((batch.first_offset, batch.next_offset))
        return run_stage(self, stage, batch, step)

    monkeypatch.setattr(BatchPath, "_run_stage", noted)
    with isolated_pipeline(kafka, tmp_path) as isolated, Registry(isolated.settings.registry) as registry:

        async def publish(begin: int, end: int) -> None:
            async with Publisher(kafka) as publisher:
                for first in range(begin, end, CHUNK):
                    values = (reading("s", START + 1000 * i, 1.0, i) for i in range(first, first + CHUNK))
                    records = [ProducerRecord(b"s", value, timestamp=START) for value in values]
                    await (await publisher.publish_records(isolated.topic, records))

        await publish(0, RECORDS - CHUNK)
        successor = small_fetches(isolated, registry)
        first_worker = small_fetches(isolated, registry)
        async with running(first_worker.app):
            await eventually(lambda: len(handled) > 3)
            joining = asyncio.create_task(successor.app.start())
            await eventually(lambda: len(handled) > 8)
        stopped_at = len(handled)
        await publish(RECORDS - CHUNK, RECORDS)  # the first worker may have been quick enough for all others
        await joining
        await eventually(lambda: count_events(isolated) == RECORDS)
        await successor.app.stop()
        (line,) = await asyncio.to_thread(read_ledger, isolated.settings, isolated.catalog)
    assert 0 < stopped_at < len(handled)
    assert [(a, b) for a, b in pairwise(handled) if a[1] != b[0]] == [], "read again, or skipped"
    assert (line.records - line.marks, line.aggregated, line.skipped) == (RECORDS, RECORDS, 0)


@pytest.mark.extended
async def test_worker_that_waits_for_the_registry_can_be_stopped(kafka: KafkaSettings, tmp_path: Path) -> None:
    with isolated_pipeline(kafka, tmp_path) as isolated, Registry(isolated.settings.registry) as registry:
        worker = build_worker(isolated.settings, isolated.catalog, registry)
        async with running(worker.app):  # raises the error that stopped the app
            await worker.assigned.wait()
            isolated.registry.fail_with = 503
            records = [ProducerRecord(b"s", reading("s", START + 1000 * i, 1.0, i), timestamp=START) for i in range(20)]
            await asyncio.to_thread(isolated.publish, records)
            await eventually(lambda: worker.app.is_waiting, 60)
        isolated.registry.fail_with = None
        async with running(build_worker(isolated.settings, isolated.catalog, registry).app):
            await eventually(lambda: count_events(isolated) == 20, 60)
        (line,) = await asyncio.to_thread(read_ledger, isolated.settings, isolated.catalog)
    assert (line.records - line.marks, line.aggregated) == (20, 20)


@pytest.mark.extended
async def test_worker_continues_if_kafka_rejects_its_checkpoints(
    kafka: KafkaSettings, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def limit_checkpoints(largest: int) -> None:
        change_topic_setting(kafka, checkpoint_topic(group), "max.message.bytes", str(largest))

    monkeypatch.setattr("fluvial.base.diagnostics.housekeeping.REPEAT_WARNING_SECONDS", 0.0)
    with isolated_pipeline(kafka, tmp_path) as isolated, Registry(isolated.settings.registry) as registry:
        group = isolated.settings.worker.group
        settings = isolated.settings.worker.model_copy(update={"checkpoint_seconds": 0.2})
        frequent = isolated.settings.model_copy(update={"worker": settings})
        await asyncio.to_thread(limit_checkpoints, 100)
        worker = build_worker(frequent, isolated.catalog, registry)
        async with running(worker.app):  # raises the error that stopped the app
            for count in (20, 40):
                caplog.clear()
                records = [
                    ProducerRecord(b"s", reading("s", START + 1000 * i, 1.0, i)) for i in range(count - 20, count)
                ]
                await asyncio.to_thread(isolated.publish, records)
                await eventually(lambda end=count: count_events(isolated) == end)
                await eventually(lambda: "cannot write a checkpoint" in caplog.text)
            await asyncio.to_thread(limit_checkpoints, 1_000_000)
            # The broker's log takes a setting a moment after the broker reports it, and a stopping worker tries only once.
            await eventually(lambda: bool(read_ledger(isolated.settings, isolated.catalog)))
        (line,) = await asyncio.to_thread(read_ledger, isolated.settings, isolated.catalog)
    assert (line.records - line.marks, line.aggregated) == (40, 40)
