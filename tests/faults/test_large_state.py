"""Duration of checkpoints and of recovery with a million open windows in one partition."""

import asyncio
import time

import pytest
from confluent_kafka.admin import AdminClient

from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.publisher import Publisher
from fluvial.deployment.provision.topics import CHECKPOINT_BYTES, TopicSpec, ensure_topics
from fluvial.pipelines.operators.windows.in_stage import aggregations_of
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.keys import StateId
from fluvial.stream_apps.checkpoints.store import CheckpointStore
from support import large_stages

pytestmark = [pytest.mark.integration, pytest.mark.faults, pytest.mark.trial]

WINDOWS = 1_000_000
STALL_SECONDS, RECOVERY_SECONDS = 0.2, 5.0
STATE = StateId("iot.readings", 0, 0)


async def test_checkpoint_and_recovery_of_a_million_windows_are_fast(kafka: KafkaSettings, topic: str) -> None:
    config = {"cleanup.policy": "compact", "max.message.bytes": str(CHECKPOINT_BYTES), "segment.bytes": str(64 << 20)}
    ensure_topics(AdminClient(librdkafka_config(kafka)), [TopicSpec(topic, 1, 1, config)])
    stage, store, stalls, waited = large_stages.stage(), CheckpointStore(kafka, topic, 1), list[float](), list[float]()
    stage.state()
    for batch in large_stages.batches(WINDOWS):
        large_stages.fold(stage, batch)
    assert aggregations_of(stage)["sensor_minute"].windows.open_windows == WINDOWS
    async with Publisher(kafka) as publisher:
        for i in range(3):
            # Every tenth window changes, and therefore every block of the checkpoint.
            large_stages.fold(
                stage, large_stages.readings(WINDOWS * (i + 1), range(0, WINDOWS, 10), per_second=WINDOWS)
            )
            room = stage.snapshot_buffer()
            started, cpu = time.perf_counter(), time.thread_time()
            snapshot = stage.state(room)
            stalls.append(time.thread_time() - cpu)
            waited.append(time.perf_counter() - started)
            await store.write(publisher, STATE, stage.next_offset, snapshot)
            del room, snapshot
    print(f"checkpoints: CPU seconds {[round(s, 3) for s in stalls]}, seconds {[round(s, 3) for s in waited]}")
    recoveries = []
    for _ in range(2):  # the first may compile kernels
        started, cpu = time.perf_counter(), time.process_time()
        other = large_stages.stage()
        found = await asyncio.to_thread(CheckpointStore(kafka, topic, 1).load, [STATE])
        other.restore(found.pop(STATE))
        recoveries.append(time.process_time() - cpu)
        print(f"recovered with {recoveries[-1]:.1f} CPU seconds in {time.perf_counter() - started:.1f} s")
        assert other.next_offset == stage.next_offset
        assert other.ledger() == stage.ledger()
        del other, found
    # CPU time does not depend on other processes.
    assert min(stalls) <= STALL_SECONDS, stalls
    assert min(recoveries) <= RECOVERY_SECONDS, recoveries
