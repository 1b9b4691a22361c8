"""Checkpoints in a real topic: recovery, clean-up and interrupted writes."""

import asyncio
from typing import Any

import numpy as np
import pytest
from confluent_kafka.admin import AdminClient

from fluvial.base.diagnostics import failpoints
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import Publisher
from fluvial.deployment.provision.topics import CHECKPOINT_BYTES, TopicSpec, ensure_topics
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.checkpoints.store import CheckpointStats, CheckpointStore
from fluvial.stream_apps.worker.stage import PartitionStage
from support import large_stages

pytestmark = pytest.mark.integration

STATE_ID = StateId("iot.readings", 0, 0)
SENSORS = 20_000


def create(kafka: KafkaSettings, topic: str) -> None:
    config = {"cleanup.policy": "compact", "max.message.bytes": str(CHECKPOINT_BYTES)}
    ensure_topics(AdminClient(librdkafka_config(kafka)), [TopicSpec(topic, 1, 1, config)])


async def write(kafka: KafkaSettings, store: CheckpointStore, stage: PartitionStage) -> CheckpointStats:
    async with Publisher(kafka) as publisher:
        return await store.write(publisher, STATE_ID, stage.next_offset, stage.state(stage.snapshot_buffer()))


def recover(kafka: KafkaSettings, topic: str) -> tuple[PartitionStage, CheckpointStore]:
    store, stage = CheckpointStore(kafka, topic, 1), large_stages.stage()
    found = store.load([STATE_ID])
    if STATE_ID in found:
        assert stage.restore(found[STATE_ID]) == []
    return stage, store


def arrays(stage: PartitionStage) -> dict[str, bytes]:
    parts: dict[str, Any] = stage.state()["components"]
    return {f"{c}.{n}": a.tobytes() for c, part in parts.items() for n, a in arrays_of(part["arrays"]).items()}


def keys(kafka: KafkaSettings, topic: str) -> set[bytes]:
    latest: dict[bytes, bytes | None] = {r.key: r.value for r in read_topic(kafka, topic, {0: (0, None)})}
    return {key for key, value in latest.items() if value is not None}


def test_stage_is_restored_and_old_checkpoints_are_deleted(kafka: KafkaSettings, topic: str) -> None:
    create(kafka, topic)
    stage, store = recover(kafka, topic)
    assert stage.next_offset == 0
    blocks = 0
    for round_number in range(4):
        for batch in large_stages.batches(SENSORS * (1 + (round_number == 0)), stage.next_offset):
            large_stages.fold(stage, batch)
        blocks = max(blocks, asyncio.run(write(kafka, store, stage)).blocks)
        restored, _ = recover(kafka, topic)
        assert restored.next_offset == stage.next_offset
        assert arrays(restored) == arrays(stage)
    assert len(keys(kafka, topic)) <= 2 * (blocks + 1) + 1  # with their manifests, and the claim
    assert CheckpointStore(kafka, topic, 1).ledgers([STATE_ID]) == {STATE_ID: (stage.next_offset, stage.ledger())}


def test_late_zombie_does_not_spoil_the_checkpoints_of_its_successor(kafka: KafkaSettings, topic: str) -> None:
    async def write_at(store: CheckpointStore, *offsets: int) -> None:
        async with Publisher(kafka) as publisher:
            for offset in offsets:
                components = {"view": {"arrays": {"unchanged": np.arange(9)}}}
                await store.write(publisher, STATE_ID, offset, {"offset": offset, "components": components})

    create(kafka, topic)
    successor, zombie, reader = (CheckpointStore(kafka, topic, 1) for _ in range(3))
    asyncio.run(write_at(successor, 10))
    zombie.load([STATE_ID])
    asyncio.run(write_at(zombie, 11, 12))
    asyncio.run(write_at(successor, 20))
    asyncio.run(write_at(zombie, 13, 14))
    assert reader.load([STATE_ID])[STATE_ID]["offset"] == 20


def test_small_changes_write_small_checkpoints(kafka: KafkaSettings, topic: str) -> None:
    create(kafka, topic)
    stage, store = recover(kafka, topic)
    for batch in large_stages.batches(SENSORS):
        large_stages.fold(stage, batch)
    full = asyncio.run(write(kafka, store, stage))
    large_stages.fold(stage, large_stages.readings(SENSORS, range(100), per_second=SENSORS))
    partial = asyncio.run(write(kafka, store, stage))
    assert partial.bytes < full.bytes / 5


@pytest.mark.parametrize(
    "failpoint", ["amid-chunks=raise@2", "between-chunks-and-manifest=raise", "between-manifest-and-clean-up=raise"]
)
def test_interrupted_checkpoint_leaves_a_valid_one(kafka: KafkaSettings, topic: str, failpoint: str) -> None:
    """`tests/faults/test_matrix.py` and `make faults ROW=3` kill whole workers at these failpoints."""
    create(kafka, topic)
    stage, store = recover(kafka, topic)
    for batch in large_stages.batches(SENSORS):
        large_stages.fold(stage, batch)
    asyncio.run(write(kafka, store, stage))
    before = arrays(stage), stage.next_offset
    for batch in large_stages.batches(2 * SENSORS, stage.next_offset):
        large_stages.fold(stage, batch)
    failpoints.arm({failpoints.VARIABLE: f"checkpoint.{failpoint}"})
    with pytest.raises(failpoints.FailpointError):
        asyncio.run(write(kafka, store, stage))
    failpoints.arm({})
    after = arrays(stage), stage.next_offset
    restored, store = recover(kafka, topic)
    assert (arrays(restored), restored.next_offset) == (after if "clean-up" in failpoint else before)
    blocks = [asyncio.run(write(kafka, store, restored)).blocks for _ in range(2)]
    assert len(keys(kafka, topic)) <= blocks[0] + 3  # with two manifests and the claim
