"""Checkpoints in a real topic: recovery, clean-up and interrupted writes."""

import asyncio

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
from fluvial.stream_apps.checkpoints.store import CheckpointStats, CheckpointStore

pytestmark = pytest.mark.integration

STATE_ID = StateId("iot.readings", 0, 0)
ROWS = 20_000


def create(kafka: KafkaSettings, topic: str) -> None:
    config = {"cleanup.policy": "compact", "max.message.bytes": str(CHECKPOINT_BYTES)}
    ensure_topics(AdminClient(librdkafka_config(kafka)), [TopicSpec(topic, 1, 1, config)])


def make_rows(count: int, seed: int) -> np.ndarray:
    """Return a state of many blocks."""
    return np.random.default_rng(seed).integers(0, 1 << 20, (count, 16))


def write(kafka: KafkaSettings, store: CheckpointStore, offset: int, rows: np.ndarray) -> CheckpointStats:
    snapshot = {
        "offset": offset,
        "ledger": {"view": {"records": offset}},
        "components": {"view": {"arrays": {"rows": rows}}},
    }

    async def publish() -> CheckpointStats:
        async with Publisher(kafka) as publisher:
            return await store.write(publisher, STATE_ID, offset, snapshot)

    return asyncio.run(publish())


def open_store(kafka: KafkaSettings, topic: str) -> CheckpointStore:
    store = CheckpointStore(kafka, topic, 1)
    store.load([STATE_ID])
    return store


def recover(kafka: KafkaSettings, topic: str) -> tuple[int, bytes]:
    snapshot = CheckpointStore(kafka, topic, 1).load([STATE_ID])[STATE_ID]
    return snapshot["offset"], snapshot["components"]["view"]["arrays"]["rows"].tobytes()


def keys(kafka: KafkaSettings, topic: str) -> set[bytes]:
    latest: dict[bytes, bytes | None] = {r.key: r.value for r in read_topic(kafka, topic, {0: (0, None)})}
    return {key for key, value in latest.items() if value is not None}


def test_state_is_restored_and_old_checkpoints_are_deleted(kafka: KafkaSettings, topic: str) -> None:
    create(kafka, topic)
    store = open_store(kafka, topic)
    for offset in range(1, 5):
        rows = make_rows(ROWS, offset)
        blocks = write(kafka, store, offset, rows).blocks
        assert recover(kafka, topic) == (offset, rows.tobytes())
    assert len(keys(kafka, topic)) <= 2 * (blocks + 1) + 1  # with their manifests, and the claim
    assert CheckpointStore(kafka, topic, 1).ledgers([STATE_ID]) == {STATE_ID: (4, {"view": {"records": 4}})}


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
    store, rows = open_store(kafka, topic), make_rows(ROWS, 1)
    full = write(kafka, store, 1, rows)
    rows[:100] += 1
    partial = write(kafka, store, 2, rows)
    assert partial.bytes < full.bytes / 5


@pytest.mark.parametrize(
    "failpoint", ["amid-chunks=raise@2", "between-chunks-and-manifest=raise", "between-manifest-and-clean-up=raise"]
)
def test_interrupted_checkpoint_leaves_a_valid_one(kafka: KafkaSettings, topic: str, failpoint: str) -> None:
    """`tests/faults/test_matrix.py` and `make faults ROW=3` kill whole workers at these failpoints."""
    create(kafka, topic)
    store, before, after = open_store(kafka, topic), make_rows(ROWS, 1), make_rows(2 * ROWS, 2)
    write(kafka, store, 1, before)
    failpoints.arm({failpoints.VARIABLE: f"checkpoint.{failpoint}"})
    with pytest.raises(failpoints.FailpointError):
        write(kafka, store, 2, after)
    failpoints.arm({})
    offset, rows = (2, after) if "clean-up" in failpoint else (1, before)
    assert recover(kafka, topic) == (offset, rows.tobytes())
    store = open_store(kafka, topic)
    blocks = [write(kafka, store, offset, rows).blocks for _ in range(2)]
    assert len(keys(kafka, topic)) <= blocks[0] + 3  # with two manifests and the claim
